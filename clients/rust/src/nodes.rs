//! The nodes of a cluster: one for each address of the configured endpoints. The rules are in
//! `docs/contributing/client-failover.md`.

use crate::health::{CallKind, NodeHealth};
use crate::{ClientConfig, EndpointError, Error, tls_channel};
use prefixd_api::engine::engine_reports_client::EngineReportsClient;
use prefixd_api::gateway::gateway_client::GatewayClient;
use prefixd_api::inferencecache::inference_cache_client::InferenceCacheClient;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

/// Shortest time between two resolutions of a name while calls succeed.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
const RESOLVE_INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Maximum number of nodes of one name.
const MAX_ADDRESSES: usize = 16;

pub(crate) type Stub = InferenceCacheClient<Channel>;

/// Returns the addresses of a host and a port. It may block.
type Resolve = dyn Fn(&str, u16) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Current nodes and their health.
pub(crate) struct NodeSet {
    pub(crate) config: ClientConfig,
    /// Each kind of call has its own health, because a node that can't commit still answers lookups.
    pub(crate) reads: NodeHealth,
    pub(crate) writes: NodeHealth,
    pub(crate) engine_reports: NodeHealth,
    pub(crate) resolve: Box<Resolve>,
    state: Mutex<State>,
}

struct State {
    groups: Vec<EndpointNodes>,
    /// Id of the next node. Ids are never reused.
    next_id: usize,
}

/// The nodes of one configured endpoint.
struct EndpointNodes {
    name: ParsedEndpoint,
    /// The name itself is a node until it has been resolved.
    nodes: Vec<Arc<Node>>,
    /// The latest DNS lookup of the name.
    resolution: Option<Resolution>,
}

struct Resolution {
    started: Instant,
    task: JoinHandle<()>,
}

/// A parsed element of [`ClientConfig::endpoints`].
#[derive(Clone)]
struct ParsedEndpoint {
    endpoint: Arc<str>,
    uri: Uri,
    /// Host without the brackets of an IPv6 address.
    host: String,
    port: u16,
}

/// Connection to one node. Calls and streams that have started outlive it.
pub(crate) struct Node {
    pub(crate) id: usize,
    /// Element of [`ClientConfig::endpoints`].
    pub(crate) endpoint: Arc<str>,
    /// The endpoint, followed by the address if there is one.
    pub(crate) description: Arc<str>,
    /// `None` if the connector resolves the name.
    address: Option<SocketAddr>,
    pub(crate) stub: Stub,
    pub(crate) engine_stub: EngineReportsClient<Channel>,
    pub(crate) gateway_stub: GatewayClient<Channel>,
}

impl NodeSet {
    pub(crate) fn new(config: ClientConfig) -> Result<Self, Error> {
        let mut names = Vec::new();
        for endpoint in &config.endpoints {
            let invalid = |source| Error::BadEndpoint { endpoint: endpoint.clone(), source };
            names.push(ParsedEndpoint::parse(endpoint, &config).map_err(invalid)?);
        }
        if names.is_empty() {
            return Err(Error::NoEndpoints);
        }
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }
        let mut groups = Vec::new();
        for (id, name) in names.into_iter().enumerate() {
            let node = Node::new(id, &name, None, Endpoint::from(name.uri.clone()), &config);
            groups.push(EndpointNodes { name, nodes: vec![Arc::new(node)], resolution: None });
        }
        let count = groups.len();
        let first = rand::random_range(0..count);
        Ok(Self {
            config,
            reads: NodeHealth::new(CallKind::Read, count, first),
            writes: NodeHealth::new(CallKind::Write, count, first),
            engine_reports: NodeHealth::new(CallKind::EngineReport, count, first),
            resolve: Box::new(resolve_with_system),
            state: Mutex::new(State { groups, next_id: count }),
        })
    }

    pub(crate) fn health(&self, kind: CallKind) -> &NodeHealth {
        match kind {
            CallKind::Read => &self.reads,
            CallKind::Write => &self.writes,
            CallKind::EngineReport => &self.engine_reports,
        }
    }

    /// Returns a node, unless its address has been removed.
    pub(crate) fn get(&self, id: usize) -> Option<Arc<Node>> {
        self.lock().nodes().find(|node| node.id == id).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Node>> {
        self.lock().nodes().cloned().collect()
    }

    /// Starts to resolve the names that are due, without waiting. They are due sooner if the current call has already
    /// made `attempts` without success.
    pub(crate) fn refresh(self: &Arc<Self>, now: Instant, attempts: u32) {
        let interval = if attempts > 0 { RESOLVE_INTERVAL_AFTER_FAILURE } else { RESOLVE_INTERVAL };
        let mut state = self.lock();
        for group in &mut state.groups {
            let is_due = match &group.resolution {
                Some(Resolution { started, task }) => now >= *started + interval && task.is_finished(),
                None => self.config.expands_names && !group.name.is_one_node(),
            };
            if is_due {
                let nodes = Arc::clone(self);
                let name = group.name.clone();
                let task = tokio::task::spawn_blocking(move || match (nodes.resolve)(&name.host, name.port) {
                    Ok(addresses) => nodes.set_addresses(&name.endpoint, addresses),
                    Err(error) => tracing::debug!(endpoint = %name.endpoint, %error, "can't resolve a name"),
                });
                group.resolution = Some(Resolution { started: now, task });
            }
        }
    }

    /// Takes over the addresses that another set has resolved for the same endpoints.
    pub(crate) fn copy_addresses(&self, other: &Self) {
        let nodes = other.all();
        for endpoint in &self.config.endpoints {
            let of_endpoint = nodes.iter().filter(|node| *node.endpoint == **endpoint);
            self.set_addresses(endpoint, of_endpoint.filter_map(|node| node.address).collect());
        }
    }

    /// Replaces the nodes of an endpoint. Without addresses, the endpoint keeps its nodes.
    pub(crate) fn set_addresses(&self, endpoint: &str, mut addresses: Vec<SocketAddr>) {
        addresses.sort();
        addresses.dedup();
        addresses.truncate(MAX_ADDRESSES);
        let mut state = self.lock();
        let State { groups, next_id } = &mut *state;
        for group in groups.iter_mut().filter(|group| &*group.name.endpoint == endpoint) {
            let mut nodes = Vec::new();
            for &address in &addresses {
                if let Some(known) = group.nodes.iter().find(|node| node.address == Some(address)) {
                    nodes.push(Arc::clone(known));
                } else if let Ok(target) = Endpoint::from_shared(format!("http://{address}")) {
                    nodes.push(Arc::new(Node::new(*next_id, &group.name, Some(address), target, &self.config)));
                    *next_id += 1;
                }
            }
            if !nodes.is_empty() {
                group.nodes = nodes;
            }
        }
        let ids: Vec<usize> = state.nodes().map(|node| node.id).collect();
        let first = ids[rand::random_range(0..ids.len())];
        for health in [&self.reads, &self.writes, &self.engine_reports] {
            health.set_nodes(&ids, first);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.groups.iter().flat_map(|group| &group.nodes)
    }
}

impl ParsedEndpoint {
    fn parse(endpoint: &str, config: &ClientConfig) -> Result<Self, EndpointError> {
        let address = match endpoint.split_once("://") {
            None => format!("http://{endpoint}"),
            Some(("http", _)) if config.tls.is_none() => endpoint.to_owned(),
            // TLS is part of the connector, so the URI has the scheme http in either case.
            Some(("https", address)) if config.tls.is_some() => format!("http://{address}"),
            Some(("https", _)) => return Err(EndpointError::HttpsWithoutTls),
            Some(("http", _)) => return Err(EndpointError::HttpWithTls),
            Some(_) => return Err(EndpointError::UnknownScheme),
        };
        let uri = Endpoint::from_shared(address)?.uri().clone();
        let port = uri.port_u16().ok_or(EndpointError::MissingPort)?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        Ok(Self { endpoint: endpoint.into(), uri, host, port })
    }

    /// Returns true for an IP address, and for `localhost`, whose addresses belong to one machine.
    fn is_one_node(&self) -> bool {
        self.host.parse::<IpAddr>().is_ok() || self.host.eq_ignore_ascii_case("localhost")
    }
}

impl Node {
    /// Creates a node that connects to `target` when it is first used. Requests and TLS use the name.
    fn new(
        id: usize,
        name: &ParsedEndpoint,
        address: Option<SocketAddr>,
        target: Endpoint,
        config: &ClientConfig,
    ) -> Self {
        let target = target
            .origin(name.uri.clone())
            .connect_timeout(config.connect_timeout)
            .http2_keep_alive_interval(config.keepalive)
            .keep_alive_timeout(config.keepalive)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        let channel = match &config.tls {
            Some(tls) => tls_channel::connect_lazy(&target, name.host.clone(), tls.clone()),
            None => target.connect_lazy(),
        };
        let engine_stub = EngineReportsClient::new(channel.clone())
            .max_decoding_message_size(config.message_bytes_max)
            .max_encoding_message_size(config.message_bytes_max);
        let gateway_stub = GatewayClient::new(channel.clone())
            .max_decoding_message_size(config.message_bytes_max)
            .max_encoding_message_size(config.message_bytes_max);
        let stub = InferenceCacheClient::new(channel)
            .max_decoding_message_size(config.message_bytes_max)
            .max_encoding_message_size(config.message_bytes_max);
        let endpoint = Arc::clone(&name.endpoint);
        let description: Arc<str> = match address {
            Some(address) => format!("{endpoint} ({address})").into(),
            None => Arc::clone(&endpoint),
        };
        Self { id, endpoint, description, address, stub, engine_stub, gateway_stub }
    }
}

fn resolve_with_system(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok((host, port).to_socket_addrs()?.collect())
}

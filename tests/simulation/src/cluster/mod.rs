//! The production code of the proxy and the router, in front of simulated engines. It runs within
//! [`simulation::run`]; see docs/contributing/reliability.md.
//!
//! The nodes exchange their live state as they do in production (`links`). They read one index (`index`), since Raft
//! has a simulation of its own. `holds` checks the queue of every node.

mod holds;
mod index;
mod links;

use crate::balancer::{self, Balancing};
use crate::engine::{self, Behavior, Control};
use crate::simulation;
use holds::Endpoint;
use index::SharedIndex;
use links::{Connections, Member};
use parking_lot::Mutex;
use prefixd_net::failures::Failures;
use prefixd_net::keys::{ClientId, Key, Right};
use prefixd_routing::MemoryLimits;
use prefixd_routing::admin::{AskPeers, EngineAdmin};
use prefixd_routing::api::choose::ChooseApi;
use prefixd_routing::api::proxy::{InferencePaths, Proxy, ProxyConfig};
use prefixd_routing::engines::config::{DefinedPools, EngineConfig};
use prefixd_routing::engines::networks::Networks;
use prefixd_routing::journal::JournalConfig;
use prefixd_routing::pick::Tuning;
use prefixd_routing::router::{AdmissionConfig, Router, RouterConfig};
use prefixd_simulator::engine::Config;
use prefixd_simulator::model::Profile;
use prefixd_tokenizer::{LocalModels, TokenLimits, Tokenizers};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Time from the crash of an engine to its next start.
pub const RESTART_DELAY: Duration = Duration::from_secs(6);
/// The defaults of `prefixd serve`.
const TOKEN_LIMITS: TokenLimits = TokenLimits {
    max_bytes: 1 << 20,
    max_concurrent: 64,
    timeout: Duration::from_secs(5),
    request_wait: Duration::from_millis(250),
};
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(30);
const MAX_CONNECTIONS: usize = 8_192;

/// Starts engines and nodes, which run until the simulation ends.
#[derive(Default)]
pub struct Cluster {
    index: Arc<SharedIndex>,
    tuning: Tuning,
    endpoints: Mutex<Vec<Endpoint>>,
}

/// A node with a proxy.
pub struct Node {
    /// Address of the proxy.
    pub addr: SocketAddr,
    /// The proxy.
    pub proxy: Proxy,
    /// Answers gateways.
    pub choose: Arc<ChooseApi>,
    /// Its router.
    pub router: Arc<Router>,
    /// Adds, drains and removes engines on all nodes.
    pub admin: Arc<EngineAdmin>,
    /// Cancel it to break the node's connections to its clients and peers for good.
    pub stop: CancellationToken,
    /// While it is true, the node has no connections to its peers. The frames on their way are lost.
    pub is_isolated: watch::Sender<bool>,
}

impl Cluster {
    /// Creates a cluster whose nodes choose engines in another way than by default.
    pub fn with_tuning(tuning: Tuning) -> Self {
        Self { tuning, ..Self::default() }
    }

    /// Starts an engine that restarts after each crash, and whose events reach the index. Its ports must not be 0.
    pub fn start_engine(&self, config: Config, behavior: Behavior) -> Arc<Control> {
        let control = self.spawn_engine(config.clone(), behavior.clone());
        self.endpoints.lock().push(Endpoint { config, behavior, engines: vec![Arc::clone(&control)] });
        control
    }

    /// Starts an engine for each profile, and a round-robin balancer at the address of `config`. The engines get
    /// addresses in `10.0.1.0` and the next subnets, and publish no events.
    pub fn start_engines_behind_balancer(
        &self,
        config: Config,
        profiles: &[Profile],
        behavior: Behavior,
    ) -> Vec<Arc<Control>> {
        let behavior = Behavior { has_events: false, ..behavior };
        let host = self.endpoints.lock().len() as u8;
        let mut addresses = Vec::new();
        let mut engines = Vec::new();
        for (profile, subnet) in profiles.iter().zip(1..) {
            let addr = SocketAddr::from(([10, 0, subnet, host], config.addr.port()));
            engines.push(self.spawn_engine(Config { addr, profile: *profile, ..config.clone() }, behavior.clone()));
            addresses.push(addr);
        }
        balancer::start(config.addr, addresses, Balancing::RoundRobin);
        self.endpoints.lock().push(Endpoint { config, behavior, engines: engines.clone() });
        engines
    }

    fn spawn_engine(&self, config: Config, behavior: Behavior) -> Arc<Control> {
        let control = Arc::<Control>::default();
        tokio::spawn(supervise(config, behavior, Arc::clone(&control), Arc::clone(&self.index)));
        control
    }

    /// Starts all nodes, and waits until they are ready. `pools` is the value of `--engines`.
    pub async fn start_nodes(&self, count: u8, pools: &DefinedPools, admission: &AdmissionConfig) -> Vec<Node> {
        let nodes: Vec<Node> = (0..count).map(|number| self.node(number, pools, admission)).collect();
        let member = |node: &Node| Member {
            router: Arc::clone(&node.router),
            links: Arc::default(),
            stop: node.stop.clone(),
            is_isolated: node.is_isolated.clone(),
        };
        let members: Arc<[Member]> = nodes.iter().map(member).collect();
        for (own, node) in nodes.iter().enumerate() {
            let connections = Connections { own, members: Arc::clone(&members) };
            let links =
                Arc::clone(&members[own].links).run(connections, node.router.live().clone(), Failures::default());
            let server = simulation::serve(node.addr, node.proxy.handler());
            let holds = holds::watch(node_name(own), Arc::clone(&node.router), self.endpoints.lock().clone());
            let run = async move { tokio::join!(server, links, holds) };
            tokio::spawn(node.stop.clone().run_until_cancelled_owned(run));
        }
        for node in &nodes {
            node.router.live().synced().cancelled().await;
            node.router.pools().wait_for_engines(READ_TIMEOUT).await;
        }
        nodes
    }

    fn node(&self, number: u8, pools: &DefinedPools, admission: &AdmissionConfig) -> Node {
        let config = RouterConfig {
            engines: EngineConfig {
                default_tenant: index::TENANT.into(),
                pools: pools.clone(),
                has_proxy: true,
                tuning: self.tuning,
                pods: Arc::default(),
                may_contact_engines: true,
                block_tokens: None,
                networks: Networks::default(),
                own_ports: Vec::new(),
                separates_tenants: false,
                trusts_clients: false,
                memory: MemoryLimits::new(u64::MAX),
                key: Arc::new(|| None),
                replica_timeout: Duration::ZERO,
            },
            admission: admission.clone(),
            journal: JournalConfig { node: node_name(number.into()), ..JournalConfig::default() },
        };
        let tokenizers = Arc::new(Tokenizers::new(LocalModels::default(), TOKEN_LIMITS));
        let router = Router::new(self.index.reader(), tokenizers, config, Handle::current());
        router.pools().watch_default_tenant();
        // All simulated nodes have the same engines, so no peer refuses a change.
        let ask_peers: AskPeers = Box::new(|_| Box::pin(std::future::ready(None)));
        let admin = Arc::new(EngineAdmin::new(Arc::clone(&router), Arc::clone(&self.index).proposer(), ask_peers));
        let config = ProxyConfig {
            tenant: index::TENANT.into(),
            find_key: Some(Arc::new(|token| Some(Arc::new(key(token))))),
            requires_key: false,
            paths: InferencePaths::default(),
            admin: Arc::clone(&admin),
            pages: axum::Router::new(),
            max_connections: MAX_CONNECTIONS,
            read_timeout: READ_TIMEOUT,
            response_timeout: RESPONSE_TIMEOUT,
            keep_alive_delay: Duration::from_secs(45),
            idle_timeout: RESPONSE_TIMEOUT,
            closing: CancellationToken::new(),
            stopping: CancellationToken::new(),
        };
        let proxy = Proxy::new(Arc::clone(&router), config);
        Node {
            addr: SocketAddr::from(([10, 255, 0, number], 8000)),
            proxy,
            choose: Arc::new(ChooseApi::new(Arc::clone(&router))),
            router,
            admin,
            stop: CancellationToken::new(),
            is_isolated: watch::Sender::new(false),
        }
    }
}

fn node_name(number: usize) -> Arc<str> {
    format!("n{number}").into()
}

/// Every token is a valid key. A token that is a number has that weight.
fn key(token: &str) -> Key {
    Key {
        name: token.into(),
        client: ClientId::of_token(token),
        tenants: [(Right::Infer, [index::TENANT.into()].into())].into(),
        weight: std::num::NonZeroU16::new(token.parse().unwrap_or(1)),
        has_rivals: true,
        ..Key::default()
    }
}

async fn supervise(config: Config, behavior: Behavior, control: Arc<Control>, index: Arc<SharedIndex>) {
    loop {
        let (events, received) = mpsc::unbounded_channel();
        if behavior.has_events {
            tokio::spawn(Arc::clone(&index).subscribe(
                config.clone(),
                behavior.clone(),
                Arc::clone(&control),
                received,
            ));
        }
        engine::simulate(&config, behavior.clone(), Arc::clone(&control), events).await;
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

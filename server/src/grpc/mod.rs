//! The server of the public gRPC port: InferenceCache, EngineReports, Gateway, health and reflection.
//!
//! Every call passes through [`load_shedding`], and then reaches [`service`], [`engine_reports`] or [`gateway`]. These
//! modules apply deadlines and limits, and map errors to status codes. `prefixd-proto` validates the messages, and
//! `prefixd-index` holds the state.

mod ack_warning;
pub mod ancestors;
mod answers;
mod budget;
mod call_record;
mod caller;
mod deadline;
mod drain;
mod early_acks;
pub mod engine_reports;
mod event_stream;
mod gateway;
mod health;
mod ingest;
mod lfu_access_counts;
mod load_shedding;
mod lookup;
mod method;
mod metric_stream;
mod other_names;
pub mod pd_route;
mod prompt_text;
mod rebalance;
mod request_body;
mod response_body;
mod service;
mod streams;
mod templates;

use crate::auth::TenantTokens;
use crate::config::settings::DefaultAck;
use crate::config::{Config, FixedLimits};
use crate::extension::{Chooser, Extension};
use crate::health::HealthSampler;
use crate::metrics::Metrics;
use crate::metrics::samples::MetricSamples;
use answers::SharedAnswers;
use budget::CallBudget;
use drain::{ConnectionGroup, Drains};
use early_acks::LatestAcks;
use engine_reports::EngineReporting;
use futures::{StreamExt, TryStreamExt};
use lfu_access_counts::AccessCounts;
use prefixd_index::RankConfig;
use prefixd_net::listener::Listener;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_net::tls::{self, Connection, ConnectionLimiter, Incoming, PortTls};
use prefixd_proto::engine::engine_reports_server::EngineReportsServer;
use prefixd_proto::engines::MAX_REPORT_BYTES;
use prefixd_proto::gateway::gateway_server::GatewayServer;
use prefixd_proto::server::inference_cache_server::InferenceCacheServer;
use prefixd_raft::Node;
use prefixd_tokenizer::Tokenizers;
use prometheus_client::registry::Registry;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::pb::health_server::{Health, HealthServer};
use tower::layer::layer_fn;

/// Maximum number of calls of a connection that may be cancelled before the node has read them.
pub(crate) const MAX_PENDING_RESETS: usize = 1_024;

/// Longest message for the health and reflection services, which need no token.
pub const MAX_ANONYMOUS_MESSAGE_BYTES: usize = 1 << 10;
/// HTTP/2 flow-control window of a stream.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 flow-control window of a connection: the maximum of unread bytes that the node buffers.
const CONNECTION_WINDOW_BYTES: u32 = 2 << 20;

/// Response header of GetCacheState with the addresses of all ports of the node.
pub const ADDRESSES_HEADER: &str = "x-prefixd-addresses";
/// Response header with the cluster id in hexadecimal. It is empty if the node belongs to no cluster yet.
pub const CLUSTER_HEADER: &str = "x-prefixd-cluster";

/// Status of a call that needs the cluster id before the node has one.
fn no_cluster_status(node: &Node) -> Status {
    Status::unavailable(node.no_raft_reason())
}

/// State shared by all calls.
pub struct GrpcContext {
    node: Node,
    chooser: Option<Arc<dyn Chooser>>,
    extension: Option<Arc<dyn Extension>>,
    tokenizers: Arc<Tokenizers>,
    reporting: Arc<EngineReporting>,
    health: Arc<HealthSampler>,
    metrics: Arc<Metrics>,
    tenants: Arc<TenantTokens>,
    access_counts: AccessCounts,
    budget: Arc<CallBudget>,
    shared_answers: SharedAnswers,
    drains: Drains,
    /// True if a *stub*, a client that uses a library of the gRPC project, has called since the last [`rebalance`].
    has_stubs: AtomicBool,
    default_ack: DefaultAck,
    latest_acks: LatestAcks,
    samples: MetricSamples,
    /// Value of [`ADDRESSES_HEADER`].
    addresses: String,
    rank: RankConfig,
    limits: FixedLimits,
    max_message_bytes: usize,
    /// Cancelled when the node accepts no more reports. Lookups are answered until the port closes.
    ingest_ended: CancellationToken,
}

/// Parts of a node that the gRPC server uses.
pub struct GrpcParts {
    /// Answers Choose; `None` if the binary has no extension.
    pub chooser: Option<Arc<dyn Chooser>>,
    /// The [extension](crate::extension) of the node, such as the router.
    pub extension: Option<Arc<dyn Extension>>,
    /// Tokenizes the texts of lookups, and has the threads that render templates.
    pub tokenizers: Arc<Tokenizers>,
    /// Takes the registrations and reports of engines. Also provides the Raft node, its health and the metrics.
    pub reporting: Arc<EngineReporting>,
    /// Metrics to stream to callers.
    pub registry: Registry,
    /// Tokens of the tenants.
    pub tenants: Arc<TenantTokens>,
    /// Addresses of all ports of the node, as in `--addr-file`.
    pub addresses: String,
}

impl GrpcContext {
    /// Creates the state from the configuration of a node.
    pub fn new(config: &Config, parts: GrpcParts) -> Arc<Self> {
        let GrpcParts { chooser, extension, tokenizers, reporting, registry, tenants, addresses } = parts;
        let metrics = Arc::clone(&reporting.metrics);
        let settings = &config.settings;
        Arc::new(Self {
            budget: Arc::new(CallBudget::new(&config.limits, config.max_call_bytes(), metrics.clone())),
            shared_answers: SharedAnswers::default(),
            drains: Drains::default(),
            has_stubs: AtomicBool::default(),
            default_ack: settings.default_ack,
            latest_acks: LatestAcks::new(),
            samples: MetricSamples::new(registry),
            addresses,
            node: reporting.node.clone(),
            health: Arc::clone(&reporting.health),
            ingest_ended: reporting.stopping.clone(),
            chooser,
            extension,
            tokenizers,
            reporting,
            metrics,
            tenants,
            access_counts: AccessCounts::default(),
            rank: config.rank(),
            limits: config.limits,
            max_message_bytes: settings.max_message_bytes,
        })
    }

    /// Adds the headers by which the CLI finds and recognizes the node's other ports. GetCacheState sends them also
    /// when it refuses a token, because operators have no tenant, and each port checks its own credentials.
    fn add_discovery_headers(&self, headers: &mut MetadataMap) {
        // Both values are printable ASCII, so the conversions succeed.
        if let Ok(addresses) = self.addresses.parse() {
            headers.insert(ADDRESSES_HEADER, addresses);
        }
        if let Ok(cluster) = self.health.sample().cluster_header.to_str().unwrap_or_default().parse() {
            headers.insert(CLUSTER_HEADER, cluster);
        }
    }
}

/// Serves the port until `closing` is cancelled, then waits for the running calls.
///
/// # Errors
/// The port or its threads can't be started, or one of them failed.
pub async fn serve(
    context: Arc<GrpcContext>,
    listener: Listener,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
    closing: CancellationToken,
) -> Result<(), ServeError> {
    let (health, update_health) = health::service(context.health.readiness()).await;
    let anonymous_routes = anonymous_routes(health)?;
    let threads = PortRuntime::start_per_core("grpc")?;
    let runtimes: Vec<_> = threads.iter().map(PortRuntime::handle).cloned().collect();
    let incoming = tls::incoming_balanced(listener, tls, limiter, &runtimes)?;
    let mut servers = JoinSet::new();
    for (incoming, runtime) in incoming.into_iter().zip(&runtimes) {
        servers.spawn_on(serve_runtime(context.clone(), anonymous_routes.clone(), incoming, closing.clone()), runtime);
    }
    tokio::select! {
        served = join_servers(&mut servers) => served,
        () = run_background_tasks(&context, update_health) => Ok(()),
    }
}

/// Builds the services that need no token: health and reflection. All servers share them, because the decoded
/// descriptors take about 1 MiB.
fn anonymous_routes(health: HealthServer<impl Health>) -> Result<Routes, ServeError> {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(prefixd_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name("inferencecache.v1alpha1.InferenceCache")
            .with_service_name("prefixd.engine.v1.EngineReports")
            .with_service_name("prefixd.gateway.v1.Gateway")
            .with_service_name("grpc.health.v1.Health")
    };
    let health = health.accept_compressed(CompressionEncoding::Gzip);
    let routes = Routes::new(health.max_decoding_message_size(MAX_ANONYMOUS_MESSAGE_BYTES))
        .add_service(reflection().build_v1()?.max_decoding_message_size(MAX_ANONYMOUS_MESSAGE_BYTES))
        .add_service(reflection().build_v1alpha()?.max_decoding_message_size(MAX_ANONYMOUS_MESSAGE_BYTES));
    Ok(routes)
}

/// Runs the tasks that all servers share. Never returns, because `rebalance` doesn't.
async fn run_background_tasks(context: &GrpcContext, update_health: impl Future<Output = ()>) {
    let count_accesses = context.access_counts.run(context.node.clone(), context.ingest_ended.clone());
    let drain_while_unready = context.drains.run(context.health.readiness());
    tokio::join!(
        update_health,
        count_accesses,
        drain_while_unready,
        context.rebalance(),
        context.reconnect_while_refusing()
    );
}

/// Serves the connections of one runtime. tonic can send GOAWAY only on all connections of a server, so each
/// [`drain`] ends one server and starts the next.
async fn serve_runtime(
    context: Arc<GrpcContext>,
    anonymous_routes: Routes,
    mut incoming: Incoming,
    closing: CancellationToken,
) -> Result<(), ServeError> {
    let mut groups = context.drains.subscribe();
    let mut servers = JoinSet::new();
    loop {
        let (to_server, from_port) = mpsc::channel(1);
        let group = *groups.borrow_and_update();
        let connections = Incoming::new(from_port);
        servers.spawn(serve_connections(
            context.clone(),
            group,
            anonymous_routes.clone(),
            connections,
            closing.clone(),
        ));
        tokio::select! {
            () = pass_connections(&mut incoming, &to_server) => break,
            () = to_server.closed() => break,
            // Dropping `to_server` makes the old server close its connections.
            Ok(()) = groups.changed() => {}
        }
        while let Some(ended) = servers.try_join_next() {
            ended??;
        }
    }
    // Take no more connections while the running calls finish.
    drop(incoming);
    join_servers(&mut servers).await
}

/// Waits until all servers have ended, or one has failed.
async fn join_servers(servers: &mut JoinSet<Result<(), ServeError>>) -> Result<(), ServeError> {
    while let Some(ended) = servers.join_next().await {
        ended??;
    }
    Ok(())
}

/// Passes connections to a server until the port or the server has ended. Dropping the future loses no connection.
async fn pass_connections(incoming: &mut Incoming, server: &mpsc::Sender<io::Result<Connection>>) {
    while let Ok(permit) = server.reserve().await {
        let Some(connection) = incoming.next().await else { return };
        permit.send(connection);
    }
}

/// Serves connections until `incoming` ends or `closing` is cancelled, and then closes them gracefully.
async fn serve_connections(
    context: Arc<GrpcContext>,
    group: ConnectionGroup,
    anonymous_routes: Routes,
    incoming: Incoming,
    closing: CancellationToken,
) -> Result<(), ServeError> {
    let service = InferenceCacheServer::new(service::InferenceCacheService(context.clone()))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(context.max_message_bytes)
        .max_encoding_message_size(usize::MAX);
    let engine_reports = EngineReportsServer::new(engine_reports::EngineReportsService(context.clone()))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MAX_REPORT_BYTES);
    let gateway = GatewayServer::new(gateway::GatewayService(context.clone()))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(context.max_message_bytes);
    let server = Server::builder()
        .http2_keepalive_interval(Some(context.limits.grpc_keepalive_interval))
        .http2_keepalive_timeout(Some(context.limits.grpc_keepalive_timeout()))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(context.limits.max_calls_per_connection)
        // By default, 20 calls that time out before the node reads them would close the connection with all its calls.
        .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
        .layer(layer_fn(move |inner| load_shedding::LoadShedding { inner, context: Arc::clone(&context), group }))
        .add_routes(anonymous_routes)
        .add_service(service)
        .add_service(engine_reports)
        .add_service(gateway);
    let incoming = incoming.map_ok(|connection| connection.with_preface_timeout().closing_when_evicted());
    Ok(server.serve_with_incoming_shutdown(incoming, closing.cancelled_owned()).await?)
}

/// Failure of the gRPC server.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The transport failed.
    #[error("gRPC: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// The threads or the listener could not be created.
    #[error("gRPC: {0}")]
    Setup(#[from] io::Error),
    /// A server task panicked.
    #[error("gRPC: a server task failed: {0}")]
    Panicked(#[from] JoinError),
    /// The embedded protobuf descriptors are invalid.
    #[error("gRPC reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}

//! Ports on which gateways ask for the engine of a request. Each is off unless its address is set. See
//! docs/use-a-gateway.md.

use crate::auth::TenantTokens;
use crate::auth::tenants::Right;
use crate::config::credentials::Credentials;
use crate::config::memory::{self, node_bytes};
use crate::config::validate::missing_frontend;
use crate::config::{Config, Settings};
use crate::grpc::MAX_OPEN_MESSAGE_BYTES;
use crate::health::{HealthSampler, Readiness};
use crate::http::overview::ExplainedRequest;
use crate::kubernetes::Kubernetes;
use crate::live::Restore;
use crate::metrics::settings::SettingsStatus;
use crate::startup::affinity_file::AffinityFile;
use crate::startup::listeners::FrontendListeners;
use crate::trace_context::Traced;
use futures::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use prefixd_net::Identity;
use prefixd_net::authority::LenientAuthority;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::http_server::{self, Timeouts};
use prefixd_net::listener::AcceptPeriod;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_net::tls::{self, AcceptConfig, AnyNameConfig, Connection, ConnectionLimiter, PortTls};
use prefixd_proto::admin::{ListedReplica, TenantModel};
use prefixd_proto::ext_proc::external_processor_server::ExternalProcessorServer;
use prefixd_raft::Node;
use prefixd_routing::admin::EngineAdmin;
use prefixd_routing::api::authorize::{Authorize, Credential};
use prefixd_routing::api::ext_proc::EndpointPicker;
use prefixd_routing::api::proxy::{Proxy, ProxyConfig};
use prefixd_routing::api::route;
use prefixd_routing::engines::config::EngineConfig;
use prefixd_routing::journal::{AccessLog, JournalConfig, RECENT, TraceRecorder};
use prefixd_routing::router::{AdmissionConfig, Router, RouterConfig, UnregisteredReplica};
use prefixd_routing::{Freshness, IndexView, MemoryLimits};
use prefixd_tokenizer::Tokenizers;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus::{NotServing, Serving};
use tonic_health::pb::health_server::{Health, HealthServer};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Longest message from Envoy, which may have a whole request body.
const MAX_PROCESSING_BYTES: usize = 64 << 20;

/// HTTP/2 flow-control windows of the endpoint picker. A gateway sends all its responses over a few connections, and
/// the stream of a client that doesn't read fills its window. It takes 1,024 such streams to stall a connection.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1_024 * STREAM_WINDOW_BYTES;

/// Maximum number of streams of a gateway's connection that may be cancelled before the picker has read them. One more
/// closes the connection, and fails all its responses.
const MAX_PENDING_RESETS: usize = 16_384;

/// Time for which a client of the proxy may not read, as a multiple of `--http-timeout`.
const STALL_TIMEOUTS: u32 = 6;

/// Time for which an idle connection stays open. A load balancer fails a request if the connection closes just as it is
/// reused. Most reuse one for 60 s, and Google Cloud's for 600 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(620);

/// Maximum time for which a starting node leaves the connections to its proxy waiting. An election takes about half of
/// it.
const MAX_PROXY_DELAY: Duration = Duration::from_secs(4);

/// Names under which gateways ask for the health of the endpoint picker. The first one tells only whether the process runs.
const HEALTH_SERVICES: [&str; 5] =
    ["liveness", "", "readiness", "envoy.service.ext_proc.v3.ExternalProcessor", "inference-extension"];

/// What the router needs of the process that it runs in.
pub(crate) struct Process<'a> {
    /// Where the engines are watched.
    pub(crate) runtime: &'a PortRuntime,
    /// Once this is cancelled, no request is held.
    pub(crate) stopping: &'a CancellationToken,
    pub(crate) own_ports: Vec<SocketAddr>,
    pub(crate) settings_status: Arc<Mutex<SettingsStatus>>,
}

/// Creates the router that all frontends share. It fails if the trace or the access log can't be opened.
pub(crate) fn router(
    config: &Config,
    node: &Node,
    health: Arc<HealthSampler>,
    tokenizers: Arc<Tokenizers>,
    kubernetes: Kubernetes,
    credentials: &Arc<Credentials>,
    process: Process<'_>,
) -> Result<Arc<Router>, String> {
    let Process { runtime, stopping, own_ports, settings_status } = process;
    let open_log = |path| AccessLog::open(path).map_err(|error| format!("--access-log: {error}"));
    let record = |path| TraceRecorder::start(path).map_err(|error| format!("--record-trace: {error}"));
    let settings = &config.settings;
    let router = RouterConfig {
        engines: EngineConfig {
            tuning: Default::default(),
            default_tenant: settings.default_tenant.as_str().into(),
            pools: settings.engines.clone(),
            pods: Arc::clone(&kubernetes.pods),
            networks: settings.engine_networks.clone(),
            own_ports,
            separates_tenants: settings.tenant_token_file.is_some(),
            trusts_clients: settings.trust_clients,
            has_proxy: settings.proxy_addr.is_some(),
            memory: MemoryLimits::new(node_bytes()),
            key: credentials.engine_key(),
            replica_timeout: settings.replica_timeout,
        },
        admission: admission(settings, stopping),
        journal: JournalConfig {
            node: config.node_name.as_str().into(),
            access_log: settings.access_log.as_deref().map(open_log).transpose()?,
            trace: settings.record_trace.as_deref().map(record).transpose()?,
        },
    };
    let (index, max_staleness) = (node.clone(), settings.max_staleness);
    let is_standalone = config.is_standalone();
    let read_index = move || {
        let sample = health.sample();
        let freshness = match Duration::from_millis(sample.stale_ms()) {
            _ if sample.has_event_backlog => Freshness::ReadOnly,
            _ if !sample.has_been_ready => Freshness::Starting,
            _ if sample.has_disk_problem && is_standalone => Freshness::ReadOnly,
            staleness if staleness > max_staleness => Freshness::Stale,
            _ if sample.has_disk_problem => Freshness::ReadOnly,
            _ => Freshness::Current,
        };
        IndexView {
            view: index.view(),
            now_us: index.now_us(),
            freshness,
            stale_us: sample.stale_ms().saturating_mul(1_000),
        }
    };
    let router = Router::new(Arc::new(read_index), tokenizers, router, runtime.handle().clone());
    let weak = Arc::downgrade(&router);
    let credentials = Arc::clone(credentials);
    let missing_frontend = missing_frontend(settings);
    node.set_findings(move || {
        let Some(router) = weak.upgrade() else { return Vec::new() };
        let mut of_router = router.findings();
        of_router.extend(missing_frontend.clone().filter(|_| !router.may_serve_lookups()));
        let of_settings = settings_status.lock().findings();
        [of_settings, credentials.findings(), kubernetes.findings(), of_router].concat()
    });
    let weak = Arc::downgrade(&router);
    node.set_listed_replicas(move || {
        let replicas = weak.upgrade().map(|router| router.unregistered_replicas()).unwrap_or_default();
        replicas.into_iter().map(listed_replica).collect()
    });
    let weak = Arc::downgrade(&router);
    node.set_journal(move |id| {
        let router = weak.upgrade()?;
        match id {
            Some(id) => serde_json::to_string(&ExplainedRequest::from(router.journal().find(id)?)).ok(),
            None => serde_json::to_string(&router.journal().summary(RECENT)).ok(),
        }
    });
    Ok(router)
}

/// The settings of admission control.
pub(super) fn admission(settings: &Settings, stopping: &CancellationToken) -> AdmissionConfig {
    AdmissionConfig {
        policies: settings.routing.clone(),
        is_enabled: settings.queue,
        timeout: settings.admission_timeout,
        priority_header: settings.priority_header.clone(),
        max_waiting_requests: u32::try_from(settings.max_waiting_requests).unwrap_or(u32::MAX),
        stopping: stopping.clone(),
    }
}

fn listed_replica(replica: UnregisteredReplica) -> ListedReplica {
    ListedReplica {
        of: Some(TenantModel { tenant: replica.tenant.to_string(), model: replica.model }),
        name: replica.id.to_string(),
        condition: replica.condition.as_str().to_owned(),
        hit_rate: replica.load.hit_rate,
        supports_events: replica.kind.events_flag().is_some(),
        running_requests: replica.load.running,
        waiting_requests: replica.load.waiting,
        kv_usage: replica.load.kv_usage,
        kv_capacity_tokens: replica.load.capacity_tokens,
    }
}

/// Gives the router the state of the node's previous process if that still runs, and otherwise that of the file.
pub(super) async fn restore_live_state(router: Arc<Router>, file: AffinityFile, restore: Restore) {
    let Restore { caught_up, predecessor, restored } = restore;
    if tokio::time::timeout(MAX_PROXY_DELAY / 2, caught_up.cancelled()).await.is_err() {
        // The proxy doesn't wait for a quorum. The file is read again below, since setting the clock ages its entries.
        file.clone().restore().await;
        caught_up.cancelled().await;
    }
    match predecessor {
        Some(frames) => router.live().inherit(frames, &restored).await,
        None => file.restore().await,
    }
    restored.cancel();
}

/// What the ports know of the node's start and stop.
pub(crate) struct Lifecycle<'a> {
    pub(crate) readiness: watch::Receiver<Readiness>,
    /// The pages for health and metrics.
    pub(crate) pages: axum::Router,
    /// Cancelled when the node is about to stop.
    pub(crate) stopping: &'a CancellationToken,
    /// Cancelled when the ports are to close, after the calls in progress.
    pub(crate) draining: &'a CancellationToken,
    /// Cancelled when the time for responses is over.
    pub(crate) closing: &'a CancellationToken,
    /// The time during which the ports accept connections.
    pub(crate) accepting: AcceptPeriod,
    /// Dropped when the proxy and the endpoint picker have sent their last responses.
    pub(crate) proxying: Arc<DropGuard>,
}

/// Starts the ports.
///
/// # Errors
/// A thread or a certificate can't be created.
pub(crate) async fn start(
    config: &Config,
    listeners: FrontendListeners,
    router: &Arc<Router>,
    admin: &Arc<EngineAdmin>,
    credentials: &Credentials,
    servers: &mut JoinSet<Result<(), BoxError>>,
    lifecycle: Lifecycle<'_>,
) -> Result<Vec<PortRuntime>, BoxError> {
    let FrontendListeners { endpoint_pickers, endpoint_picker_health, route, proxy } = listeners;
    let Lifecycle { readiness, pages, stopping, draining, closing, accepting, proxying } = lifecycle;
    if endpoint_pickers.is_empty() && [&endpoint_picker_health, &route, &proxy].iter().all(|port| port.is_none()) {
        return Ok(Vec::new());
    }
    let settings = &config.settings;
    let tenant = settings.default_tenant.as_str();
    let tls = credentials.grpc.as_ref().map(PortCertificates::any_name_tls);
    router.pools().watch_default_tenant();
    let runtimes = PortRuntime::start_per_core("gateway")?;
    let max_connections = config.max_connections();
    let handles: Vec<_> = runtimes.iter().map(PortRuntime::handle).cloned().collect();
    let mut serve_grpc = |listener: TcpListener, tls: Option<PortTls>, routes: Routes| {
        let incoming = tls::incoming_balanced(
            accepting.listener(listener),
            tls,
            ConnectionLimiter::new(max_connections).with_memory_guard(memory::is_exhausted),
            &handles,
        )?;
        for (incoming, runtime) in incoming.into_iter().zip(&handles) {
            let server = Server::builder()
                .http2_keepalive_interval(Some(config.limits.grpc_keepalive_interval))
                .http2_keepalive_timeout(Some(config.limits.grpc_keepalive_timeout()))
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
                .add_routes(routes.clone());
            let incoming = incoming.map_ok(Connection::with_preface_timeout).map_ok(LenientAuthority::new);
            let closing = draining.clone().cancelled_owned();
            let proxying = Arc::clone(&proxying);
            let serve = async move {
                server.serve_with_incoming_shutdown(incoming, closing).await?;
                drop(proxying);
                Ok(())
            };
            servers.spawn_on(serve, runtime);
        }
        Ok::<_, BoxError>(())
    };
    if !endpoint_pickers.is_empty() || endpoint_picker_health.is_some() {
        let health = health(readiness.clone(), draining.clone()).await;
        let health = health.max_decoding_message_size(MAX_OPEN_MESSAGE_BYTES);
        let is_insecure = settings.insecure_anonymous_clients || settings.insecure_endpoint_picker;
        let authorize = authorize(&credentials.tenants, is_insecure);
        for (pool, listener) in endpoint_pickers {
            let picker = EndpointPicker::new(Arc::clone(router), tenant, Arc::clone(&authorize), draining.clone());
            let picker = ExternalProcessorServer::new(picker.with_pool(pool))
                .max_decoding_message_size(MAX_PROCESSING_BYTES)
                .max_encoding_message_size(usize::MAX);
            let tls = match settings.endpoint_picker_tls {
                true => Some(tls.clone().map_or_else(self_signed, Ok)?),
                false => None,
            };
            serve_grpc(listener, tls, Routes::new(picker).add_service(health.clone()))?;
        }
        if let Some(listener) = endpoint_picker_health {
            serve_grpc(listener, None, Routes::new(health))?;
        }
    }
    let (timeout, tls) = (settings.http_timeout, credentials.grpc.as_ref().map(PortCertificates::http_tls));
    if let Some(listener) = proxy {
        let config = ProxyConfig {
            tenant: tenant.into(),
            find_key: credentials.tenants.keys(),
            requires_key: settings.tenant_token_file.is_some() && !settings.insecure_anonymous_clients,
            paths: settings.proxy_paths.clone(),
            admin: Arc::clone(admin),
            pages,
            max_connections,
            read_timeout: timeout,
            response_timeout: settings.proxy_timeout,
            idle_timeout: IDLE_TIMEOUT,
            closing: closing.clone(),
            stopping: stopping.clone(),
        };
        let proxy = Proxy::new(Arc::clone(router), config);
        let timeouts = Timeouts { read: timeout, idle: IDLE_TIMEOUT, write: STALL_TIMEOUTS * timeout };
        let incoming = tls::incoming_balanced(
            accepting.listener(listener),
            credentials.grpc.as_ref().map(PortCertificates::http2_tls),
            ConnectionLimiter::evicting_unauthorized(max_connections).with_memory_guard(memory::is_exhausted),
            &handles,
        )?;
        for (incoming, runtime) in incoming.into_iter().zip(&handles) {
            let routes = Traced(proxy.handler());
            let started = wait_for_start(readiness.clone());
            let server = http_server::serve_incoming(incoming, routes, timeouts, draining.clone());
            let proxying = Arc::clone(&proxying);
            let serve = async move {
                started.await;
                server.await;
                drop(proxying);
                Ok(())
            };
            servers.spawn_on(serve, runtime);
        }
    }
    if let Some(listener) = route {
        let authorize = authorize(&credentials.tenants, settings.insecure_anonymous_clients);
        let routes = route::routes(Arc::clone(router), tenant, authorize, timeout);
        let incoming = tls::incoming_balanced(
            accepting.listener(listener),
            tls,
            ConnectionLimiter::evicting_unauthorized(max_connections).with_memory_guard(memory::is_exhausted),
            &handles,
        )?;
        for (incoming, runtime) in incoming.into_iter().zip(&handles) {
            let timeouts = Timeouts { read: timeout, idle: IDLE_TIMEOUT, write: timeout };
            servers.spawn_on(
                http_server::serve_incoming(incoming, routes.clone(), timeouts, draining.clone()).map(Ok),
                runtime,
            );
        }
    }
    Ok(runtimes)
}

/// Waits until the node is ready or stops, but at most for [`MAX_PROXY_DELAY`]: requests must flow without a quorum too.
///
/// Clients that ask no `/readyz` would otherwise be routed by load, away from the engines that have their conversations.
pub(super) async fn wait_for_start(mut readiness: watch::Receiver<Readiness>) {
    let has_started = |now: &Readiness| matches!(now, Readiness::Ready | Readiness::Stopping);
    _ = tokio::time::timeout(MAX_PROXY_DELAY, readiness.wait_for(has_started)).await;
}

/// Check of the callers' tenant tokens. With `is_insecure`, everybody may use these ports.
fn authorize(tokens: &Arc<TenantTokens>, is_insecure: bool) -> Authorize {
    let tokens = Arc::clone(tokens);
    Arc::new(move |headers, tenant| {
        if !is_insecure {
            tokens.authorize(&tokens.authenticate(headers)?, tenant, Right::Lookup)?;
        }
        Ok(if tokens.has_token(headers) { Credential::TenantToken } else { Credential::Other })
    })
}

/// Health service of the endpoint picker. It says SERVING once the node has been ready, and from then on until it stops: without a quorum
/// the picker still knows the engines, and it must not be away on all nodes at once.
///
/// `Watch` calls end when `draining` is cancelled, so that they don't delay the stop.
async fn health(mut readiness: watch::Receiver<Readiness>, draining: CancellationToken) -> HealthServer<impl Health> {
    let (mut reporter, service) = tonic_health::server::health_reporter();
    let [liveness, others @ ..] = HEALTH_SERVICES;
    reporter.set_service_status(liveness, Serving).await;
    for name in others {
        reporter.set_service_status(name, NotServing).await;
    }
    tokio::spawn(async move {
        for (awaited, status) in [(Readiness::Ready, Serving), (Readiness::Stopping, NotServing)] {
            let change = async { readiness.wait_for(|now| *now == awaited).await.is_ok() };
            if draining.run_until_cancelled(change).await != Some(true) {
                break;
            }
            for name in others {
                reporter.set_service_status(name, status).await;
            }
        }
        draining.cancelled().await;
        for name in HEALTH_SERVICES {
            reporter.clear_service_status(name).await;
        }
    });
    service
}

/// TLS with a new certificate that nobody has signed. Gateways don't verify it, but some insist on TLS.
fn self_signed() -> Result<PortTls, BoxError> {
    let config = AnyNameConfig::new(Identity::self_signed("prefixd")?, None)?;
    Ok(PortTls { server: Arc::new(move || AcceptConfig::AnyName(config.clone())), handshakes: Arc::default() })
}

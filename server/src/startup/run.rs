//! Starts the parts of a node in order, waits for a signal or a failure, and stops them in order.

use crate::config::credentials::Credentials;
use crate::config::{Config, NODE_STOP_TIMEOUT, ServeArgs};
use crate::follow::Followers;
use crate::grpc;
use crate::health::HealthSampler;
use crate::http::overview::Overviews;
use crate::http::{self, LoadedNode};
use crate::kubernetes::Kubernetes;
use crate::metrics::{self, Metrics};
use crate::startup::listeners::{BoundAddrs, Listeners};
use crate::startup::local_models;
use crate::startup::routing::{self, Lifecycle};
use crate::startup::warm_up;
use futures::future::LocalBoxFuture;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::http_server::{self, HttpLimits};
use prefixd_net::port_runtime::PortRuntime;
use prefixd_net::tls::{ConnectionLimiter, PortTls};
use prefixd_raft::{Node, NodeConfig};
use rustix::fs::{Access, access};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

/// Time limit for ending open connections after the node has stopped, and then again for sending the last traces.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a stopping node checks whether reports are still in progress.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for which the endpoint picker and the proxy still take requests after the node has said that it stops. Gateways
/// and load balancers poll its health, and in full duplex Envoy fails a request that it sends to a closed port.
const NOTICE: Duration = Duration::from_secs(2);
/// Exit code after a second signal: that of a process killed by SIGINT.
const EXIT_SECOND_SIGNAL: i32 = 130;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type OnBound = fn(&Config, &BoundAddrs);

/// Result of a run without an error.
pub enum Ended {
    /// A signal stopped the node.
    Stopped,
    /// The data directory was rejected and moved aside: the node must start again and join the cluster as an empty one.
    MustRejoin,
}

/// Reads and validates everything that doesn't need a port.
///
/// # Errors
/// An invalid setting, or a file or directory that it names, by its flag.
pub fn open_config(args: &ServeArgs) -> Result<(Config, Credentials), BoxError> {
    let config = Config::resolve(args, host_name().as_deref())?;
    let credentials = Credentials::open(&config)?;
    if args.check || !config.is_standalone() {
        let mut ancestors = config.settings.data_dir.ancestors();
        check_directory("--data-dir", ancestors.find(|path| path.as_os_str().is_empty() || path.exists()))?;
    }
    check_directory("--addr-file", config.settings.addr_file.as_deref().and_then(Path::parent))?;
    Ok((config, credentials))
}

/// Runs a node until SIGTERM or SIGINT. `on_bound` is called once the ports are bound.
///
/// # Errors
/// The node can't start, fails, or doesn't stop in time.
#[inline(never)]
pub fn serve(
    config: &Config,
    credentials: Credentials,
    on_bound: OnBound,
) -> LocalBoxFuture<'_, Result<Ended, BoxError>> {
    Box::pin(run(config, credentials, on_bound))
}

async fn run(config: &Config, credentials: Credentials, on_bound: OnBound) -> Result<Ended, BoxError> {
    credentials.log_warnings(config);
    raise_file_limit();
    let mut signals = Signals::new()?;
    let listeners = Listeners::bind(config)?;
    let bound = listeners.bound;
    if let Some(path) = &config.settings.addr_file {
        bound.write_to(path)?;
    }
    on_bound(config, &bound);
    let mut running = tokio::select! {
        started = RunningNode::start_with(config, listeners, credentials) => started?,
        () = signals.next() => return Ok(Ended::Stopped),
    };
    let node = running.node.clone();
    let ended = tokio::select! {
        () = signals.next() => Ok(()),
        message = must_exit(&node) => Err(message.into()),
        error = running.server_ended() => Err(error),
    };
    if ended.is_ok() {
        tracing::info!("stopping");
        tokio::spawn(signals.exit_on_next());
    }
    let stopped = running.stop(config.stop_timeout()).await;
    if let Err(error) = &ended
        && node.is_disk_rejected()
        && config.can_rejoin()
    {
        tracing::error!("{error}");
        match prefixd_storage::move_aside(&config.settings.data_dir) {
            Ok(kept) => {
                tracing::warn!(kept = %kept.display(), "moved the rejected data directory aside; restarting to rejoin with an empty one");
                return Ok(Ended::MustRejoin);
            }
            Err(error) => tracing::error!(%error, "could not move the rejected data directory aside"),
        }
    }
    ended.and(stopped).map(|()| Ended::Stopped)
}

/// Waits for a failure of the node that ends the process. A standalone node continues to route without its disk.
async fn must_exit(node: &Node) -> String {
    let message = node.failed().await;
    if !node.is_standalone() {
        return message;
    }
    node.give_up_disk_if_failed();
    std::future::pending().await
}

/// A running node with its servers.
pub struct RunningNode {
    /// The Raft node.
    pub node: Node,
    servers: JoinSet<Result<(), BoxError>>,
    /// Cancelled first: the node becomes unready.
    stopping: CancellationToken,
    /// Cancelled when another node leads: clients are told to use another connection, and calls in progress go on.
    draining: CancellationToken,
    /// Cancelled when the node stops: it accepts no more reports.
    ingest_ended: CancellationToken,
    metrics: Arc<Metrics>,
    /// True if callers must learn that the node stops before its ports close.
    needs_notice: bool,
    /// Cancelled when the proxy has sent its last response, or if there is none.
    proxy_ended: CancellationToken,
    /// The task that follows engines, and the token that stops it.
    followers: Option<(JoinHandle<()>, CancellationToken)>,
    /// Cancelled when the node has stopped: the servers end.
    closing: CancellationToken,
    /// Threads of the HTTP ports and of the ports for gateways.
    _runtimes: (PortRuntime, Vec<PortRuntime>),
}

impl RunningNode {
    /// Starts a node on ports that are already bound.
    ///
    /// # Errors
    /// Credentials that can't be read, and a node that can't start.
    pub async fn start(config: &Config, listeners: Listeners) -> Result<Self, BoxError> {
        Self::start_with(config, listeners, Credentials::open(config)?).await
    }

    /// Starts the HTTP servers, then the Raft node, which loads its state, then the gRPC server. /healthz answers from
    /// the start; lookups are answered as soon as the state is loaded, even while the node isn't ready.
    async fn start_with(config: &Config, listeners: Listeners, credentials: Credentials) -> Result<Self, BoxError> {
        let credentials = Arc::new(credentials);
        let (settings, stopping, proxy_ended) = (&config.settings, CancellationToken::new(), CancellationToken::new());
        let has_picker = !listeners.fronts.endpoint_pickers.is_empty();
        let needs_notice = has_picker || settings.proxy_addr.is_some() && settings.peers.len() > 1;
        let (draining, ingest_ended) = (CancellationToken::new(), CancellationToken::new());
        let closing = CancellationToken::new();
        credentials.watch(closing.clone());
        let metrics = Arc::new(Metrics::default());
        let mut servers = JoinSet::new();
        let http_runtime = PortRuntime::start("http")?;
        let own_ports = listeners.addresses();
        let ports = (listeners.http, listeners.internal);
        let http = HttpServers::start(config, ports, &credentials, &metrics, &http_runtime, &mut servers, &closing);

        let models = local_models::load(config.settings.tokenizer_models_dir.clone()).await?;

        let tls = credentials.node.as_ref().and_then(PortCertificates::node_tls);
        let node = Node::start(NodeConfig { tls, ..config.node() }, listeners.node).await?;
        let health = HealthSampler::new(&node, stopping.clone());
        let registry = metrics::registry(metrics.clone(), node.clone(), credentials.clone());
        http.set_node(&node, LoadedNode { health: health.clone(), registry });
        if let Some(file) = config.policy_file.clone() {
            let (node, metrics, stopping) = (node.clone(), metrics.clone(), stopping.clone());
            tokio::spawn(
                async move { file.run(node, |is_valid| metrics.policies.record_file(is_valid), stopping).await },
            );
        }

        let connections = ConnectionLimiter::new(config.max_connections());
        let _ = metrics.connections.grpc.set(connections.clone());
        let tenants = credentials.tenants.clone();
        let engines_runtime = PortRuntime::start("engines")?;
        let kubernetes = Kubernetes::start(config, &node, engines_runtime.handle()).await?;
        let router = routing::router(
            config,
            &node,
            health.clone(),
            models,
            kubernetes,
            &credentials,
            routing::Process { runtime: &engines_runtime, stopping: &stopping, own_ports },
        )?;
        let _ = metrics.router.set(Arc::clone(&router));
        tokio::spawn(routing::share_live_state(Arc::clone(&router), node.clone(), closing.clone()));
        let warm_up = warm_up::run(Arc::clone(&router), node.clone(), settings.gateway_tenant.as_str().to_owned());
        let warm_up = engines_runtime.handle().spawn(warm_up);
        tokio::spawn(health.clone().run(node.clone(), router.live().synced(), warm_up));
        let (traffic, ended) = (metrics.clone(), closing.clone());
        tokio::spawn(async move { ended.run_until_cancelled(traffic.record_traffic()).await });
        let proxying = Arc::new(proxy_ended.clone().drop_guard());
        let pages = http::health_and_metrics(Arc::clone(&http.public));
        let state =
            Lifecycle { readiness: health.readiness(), pages, stopping: &stopping, draining: &draining, proxying };
        let mut gateway_runtimes =
            routing::start(config, listeners.fronts, &router, &credentials, &mut servers, state).await?;
        let registry = metrics::registry(metrics.clone(), node.clone(), credentials.clone());
        let parts = grpc::GrpcParts {
            node: node.clone(),
            router: Arc::clone(&router),
            health,
            metrics: metrics.clone(),
            registry,
            tenants,
            addresses: serde_json::to_string(&listeners.bound)?,
            stopping: ingest_ended.clone(),
        };
        let context = grpc::GrpcContext::new(config, parts);
        let mut followers = None;
        if !settings.engines.is_empty() {
            let (runtime, counters) = (PortRuntime::start("follow")?, Arc::clone(&metrics.followed));
            let engines = Followers::new(Arc::clone(&context), node.clone(), router, &settings.data_dir, counters);
            let stop = CancellationToken::new();
            followers = Some((runtime.handle().spawn(engines.run(stop.clone())), stop));
            gateway_runtimes.push(runtime);
        }
        let (tls, grpc_closing) = (credentials.grpc.as_ref().map(PortCertificates::server_tls), draining.clone());
        servers.spawn(async move { Ok(grpc::serve(context, listeners.grpc, tls, connections, grpc_closing).await?) });
        gateway_runtimes.push(engines_runtime);
        let runtimes = (http_runtime, gateway_runtimes);
        Ok(Self {
            node,
            servers,
            stopping,
            draining,
            ingest_ended,
            metrics,
            needs_notice,
            proxy_ended,
            followers,
            closing,
            _runtimes: runtimes,
        })
    }

    /// Waits until one of the servers ends, which happens only after a failure.
    async fn server_ended(&mut self) -> BoxError {
        match self.servers.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Err(panicked)) => panicked.into(),
            Some(Ok(Ok(()))) | None => "a server ended unexpectedly".into(),
        }
    }

    /// Stops in order: readiness, leadership, the proxy, ingest, then the Raft node, then the servers. Reports that arrive until then are
    /// forwarded to the next leader, and calls in progress are answered.
    ///
    /// # Errors
    /// A node that doesn't stop in time.
    pub async fn stop(mut self, timeout: Duration) -> Result<(), BoxError> {
        let started = Instant::now();
        self.stopping.cancel();
        // What `timeout` has beyond this is for the responses of the proxy.
        let own = timeout.min(NODE_STOP_TIMEOUT);
        let _ = tokio::time::timeout(own * 3 / 10, self.node.transfer_leadership()).await;
        let waits_for_clients = self.needs_notice || !self.proxy_ended.is_cancelled();
        if waits_for_clients {
            // A failed node must not vote or acknowledge log entries in the meantime.
            self.node.give_up_disk_if_failed();
        }
        if self.needs_notice {
            tokio::time::sleep(NOTICE.min(own / 5).saturating_sub(started.elapsed())).await;
        }
        self.draining.cancel();
        if tokio::time::timeout_at((started + timeout - own * 3 / 10).into(), self.proxy_ended.cancelled())
            .await
            .is_err()
        {
            tracing::warn!("responses of the proxy will be cut off: raise --stop-timeout to let them end");
        }
        let blocks_saved = async {
            if let Some((task, stop)) = self.followers.take() {
                stop.cancel();
                _ = task.await;
            }
        };
        let reports_answered = async {
            while self.metrics.ingest.open_streams() > 0 {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(own / 10, async { tokio::join!(reports_answered, blocks_saved) }).await;
        self.ingest_ended.cancel();
        let left = timeout.saturating_sub(started.elapsed());
        let stopped = tokio::time::timeout(left, self.node.stop_within(left)).await;
        self.closing.cancel();
        let close = async { while self.servers.join_next().await.is_some() {} };
        if tokio::time::timeout(CLOSE_TIMEOUT, close).await.is_err() {
            tracing::info!("closing connections that are still open");
            self.servers.abort_all();
        }
        if let Some(router) = self.metrics.router.get().cloned() {
            _ = tokio::task::spawn_blocking(move || router.journal().flush()).await;
        }
        stopped.map_err(|_| format!("the node did not stop within --stop-timeout ({timeout:?})"))?;
        Ok(())
    }
}

/// The public and the internal HTTP server. They start before the node, and get it once its state is loaded.
struct HttpServers {
    public: Arc<OnceLock<LoadedNode>>,
    internal: Arc<OnceLock<Node>>,
}

impl HttpServers {
    fn start(
        config: &Config,
        (public_port, internal_port): (TcpListener, TcpListener),
        credentials: &Credentials,
        metrics: &Arc<Metrics>,
        runtime: &PortRuntime,
        servers: &mut JoinSet<Result<(), BoxError>>,
        closing: &CancellationToken,
    ) -> Self {
        let (public, internal) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
        let (limits, internal_limits) = (config.http_limits(), config.http_limits());
        let connections = [("http", limits.connections.clone()), ("internal", internal_limits.connections.clone())];
        let _ = metrics.connections.http.set(connections);

        let overviews = Overviews::new(internal.clone(), metrics.clone());
        let recording = Arc::clone(&overviews).record_events();
        runtime.handle().spawn(closing.clone().run_until_cancelled_owned(recording));
        let routes = http::public(public.clone(), overviews.clone());
        servers.spawn_on(serve_http(public_port, None, routes, limits, closing.clone()), runtime.handle());

        let (tokens, timeout) = (credentials.http_tokens.clone(), internal_limits.timeout);
        let routes = http::internal::routes(internal.clone(), overviews, metrics.clone(), tokens, timeout);
        let tls = credentials.internal.as_ref().map(PortCertificates::server_tls);
        servers.spawn_on(serve_http(internal_port, tls, routes, internal_limits, closing.clone()), runtime.handle());
        Self { public, internal }
    }

    fn set_node(&self, node: &Node, loaded: LoadedNode) {
        // Both are set here only, so that this can't fail.
        let _ = self.public.set(loaded);
        let _ = self.internal.set(node.clone());
    }
}

async fn serve_http(
    listener: TcpListener,
    tls: Option<PortTls>,
    routes: axum::Router,
    limits: HttpLimits,
    closing: CancellationToken,
) -> Result<(), BoxError> {
    Ok(http_server::serve(listener, tls, routes, limits, closing).await?)
}

/// SIGTERM and SIGINT.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    async fn exit_on_next(mut self) {
        self.next().await;
        tracing::warn!("second signal, exiting immediately");
        prefixd_net::log_writer::flush_standard_streams();
        std::process::exit(EXIT_SECOND_SIGNAL);
    }
}

/// Checks that the directory of a flag is writable, without creating anything.
fn check_directory(flag: &str, dir: Option<&Path>) -> Result<(), String> {
    let Some(dir) = dir else { return Ok(()) };
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    if !dir.is_dir() {
        return Err(format!("{flag}: {} is not a directory", dir.display()));
    }
    access(dir, Access::WRITE_OK | Access::EXEC_OK).map_err(|e| format!("{flag}: {}: {e}", dir.display()))
}

/// Raises the limit of open files as far as it may be. The usual 1,024 are enough for 500 proxied requests only.
fn raise_file_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::debug!(%error, "can't raise the limit of open files");
    }
}

fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok().or_else(|| std::env::var("HOSTNAME").ok())?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}

//! Starts the parts of a node in order, and stops them in order.

use crate::config::credentials::Credentials;
use crate::config::paths::{check_data_dir, check_paths};
use crate::config::{Config, NODE_STOP_TIMEOUT, ServeArgs, memory};
use crate::grpc;
use crate::health::HealthSampler;
use crate::http::overview::Overviews;
use crate::http::{self, LoadedNode};
use crate::kubernetes::Kubernetes;
use crate::live::{Heartbeats, LiveState, Restore};
use crate::metrics::{self, Metrics};
use crate::startup::affinity_file::AffinityFile;
use crate::startup::engine_admin;
use crate::startup::handover::ProcessExit;
use crate::startup::listeners::Listeners;
use crate::startup::local_models;
use crate::startup::reload::Reloader;
use crate::startup::routing::{self, Lifecycle};
use crate::startup::warm_up;
use crate::subscribe::Subscribers;
use arc_swap::ArcSwap;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::http_server::{self, HttpLimits};
use prefixd_net::links::Frames;
use prefixd_net::listener::{AcceptPeriod, Listener};
use prefixd_net::port_runtime::PortRuntime;
use prefixd_net::tls::{ConnectionLimiter, PortTls};
use prefixd_raft::{Node, NodeConfig};
use prefixd_routing::admin::EngineAdmin;
use prefixd_routing::router::Router;
use prefixd_tokenizer::Tokenizers;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Time limit for ending open connections after the node has stopped, and then again for sending the last traces.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a stopping node checks whether reports are still in progress.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for which the endpoint picker and the proxy still take requests after the node has said that it stops. Gateways
/// and load balancers poll its health, and in full duplex Envoy fails a request that it sends to a closed port.
const NOTICE: Duration = Duration::from_secs(2);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Reads and validates everything that doesn't need a port.
///
/// # Errors
/// An invalid setting, or a file or directory that it names, by its flag.
pub fn open_config(args: &ServeArgs) -> Result<(Config, Credentials), BoxError> {
    let config = Config::resolve(args, host_name().as_deref())?;
    let credentials = Credentials::open(&config)?;
    if args.check || !config.is_standalone() {
        check_data_dir(&config.settings)?;
    }
    check_paths(&config.settings)?;
    Ok((config, credentials))
}

/// A running node with its servers.
pub struct RunningNode {
    /// The Raft node.
    pub node: Node,
    /// The configuration with the settings that were reloaded.
    pub(super) current_config: Arc<ArcSwap<Config>>,
    pub(super) router: Arc<Router>,
    live: Arc<LiveState>,
    pub(super) health: Arc<HealthSampler>,
    /// The time during which all ports but the node port accept connections.
    pub(super) accepting: AcceptPeriod,
    servers: JoinSet<Result<(), BoxError>>,
    stopping_since: OnceLock<Instant>,
    /// Cancelled first: the node becomes unready.
    stopping: CancellationToken,
    /// Cancelled when another node leads: clients are told to use another connection, and calls in progress go on.
    draining: CancellationToken,
    /// Cancelled when the node stops: it accepts no more reports.
    ingest_ended: CancellationToken,
    metrics: Arc<Metrics>,
    /// True if callers must learn that the node stops before its ports close.
    needs_notice: bool,
    /// Cancelled when no response passes through the proxy or the endpoint picker any more.
    responses_ended: CancellationToken,
    /// The tasks that write to the data directory besides the node: they subscribe to engines, and save session affinity.
    writers: JoinSet<()>,
    /// Cancelled when the writers are to save their state and end.
    writers_stopping: CancellationToken,
    /// Cancelled when the node has stopped: the servers end.
    closing: CancellationToken,
    _admin: Arc<EngineAdmin>,
    /// Threads of the HTTP ports and of the ports for gateways.
    _runtimes: (PortRuntime, Vec<PortRuntime>),
}

impl RunningNode {
    /// Starts a node on ports that are already bound.
    ///
    /// # Errors
    /// Credentials that can't be read, and a node that can't start.
    pub async fn start(config: &Config, listeners: Listeners) -> Result<Self, BoxError> {
        Self::start_with(config, listeners, Arc::new(Credentials::open(config)?), None).await
    }

    /// Starts the HTTP servers, then the Raft node, which loads its state, then the gRPC server. /healthz answers from
    /// the start; lookups are answered as soon as the state is loaded, even while the node isn't ready.
    ///
    /// With the live state of a predecessor, which serves in the meantime, the caller must begin [`Self::accepting`].
    pub(super) async fn start_with(
        config: &Config,
        listeners: Listeners,
        credentials: Arc<Credentials>,
        predecessor: Option<Frames>,
    ) -> Result<Self, BoxError> {
        let is_successor = predecessor.is_some();
        let accepting = if is_successor { AcceptPeriod::default() } else { AcceptPeriod::begun() };
        let (settings, stopping, responses_ended) =
            (&config.settings, CancellationToken::new(), CancellationToken::new());
        let has_picker = !listeners.frontends.endpoint_pickers.is_empty();
        let needs_notice = has_picker || settings.proxy_addr.is_some() && settings.peers.len() > 1;
        let (draining, ingest_ended) = (CancellationToken::new(), CancellationToken::new());
        let closing = CancellationToken::new();
        credentials.watch(closing.clone());
        let metrics = Arc::new(Metrics::default());
        let mut servers = JoinSet::new();
        let http_runtime = PortRuntime::start("http")?;
        let own_ports = listeners.addresses();
        let ports = (accepting.listener(listeners.http), accepting.listener(listeners.internal));
        let http = HttpServers::start(config, ports, &credentials, &metrics, &http_runtime, &mut servers, &closing);

        let models = local_models::load(config.settings.tokenizer_models_dir.clone()).await?;
        let tokenizers = Arc::new(Tokenizers::new(models, config.token_limits()));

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

        let connections = ConnectionLimiter::new(config.max_connections()).with_memory_guard(memory::is_exhausted);
        let _ = metrics.connections.grpc.set(connections.clone());
        let tenants = credentials.tenants.clone();
        let engines_runtime = PortRuntime::start("engines")?;
        let settings_status = Arc::clone(&metrics.settings);
        let (kubernetes, pods) = Kubernetes::start(config, &node, engines_runtime.handle()).await?;
        let router = routing::router(
            config,
            &node,
            health.clone(),
            Arc::clone(&tokenizers),
            kubernetes,
            &credentials,
            routing::Process { runtime: &engines_runtime, stopping: &stopping, own_ports, settings_status },
        )?;
        let current_config = Reloader::start(config, &credentials, &router, pods, &metrics, &stopping)?;
        let _ = metrics.router.set(Arc::clone(&router));
        let admin = engine_admin::start(&node, &router);
        let mut writers = JoinSet::new();
        let writers_stopping = CancellationToken::new();
        let affinity = AffinityFile::new(&settings.data_dir, Arc::clone(&router));
        writers.spawn(affinity.clone().keep_saving(node.clone(), writers_stopping.clone()));
        let heartbeats = Heartbeats::new(node.clone(), health.clone());
        let live = LiveState::new(Arc::clone(&heartbeats), Some(router.live().clone()), Arc::clone(&metrics.links));
        let restore = Restore::new(&heartbeats, predecessor);
        let sharing =
            Arc::clone(&live).run(Arc::clone(&metrics.links), restore.caught_up.clone(), restore.restored.clone());
        tokio::spawn(closing.clone().run_until_cancelled_owned(sharing));
        let restoring = routing::restore_live_state(Arc::clone(&router), affinity, restore);
        tokio::spawn(closing.clone().run_until_cancelled_owned(restoring));
        let warm_up =
            warm_up::run(Arc::clone(&router), node.clone(), settings.default_tenant.as_str().to_owned(), is_successor);
        let warming_up = health.delay_readiness("preparing to tokenize prompts").drop_guard();
        engines_runtime.handle().spawn(async move {
            warm_up.await;
            drop(warming_up);
        });
        tokio::spawn(health.clone().run(node.clone(), is_successor));
        let (traffic, ended) = (metrics.clone(), closing.clone());
        tokio::spawn(async move { ended.run_until_cancelled(traffic.record_traffic()).await });
        let proxying = Arc::new(responses_ended.clone().drop_guard());
        let pages = http::health_and_metrics(Arc::clone(&http.public));
        let state = Lifecycle {
            readiness: health.readiness(),
            pages,
            stopping: &stopping,
            draining: &draining,
            closing: &closing,
            accepting: accepting.until(&draining),
            proxying,
        };
        let mut gateway_runtimes =
            routing::start(config, listeners.frontends, &router, &admin, &credentials, &mut servers, state).await?;
        let registry = metrics::registry(metrics.clone(), node.clone(), credentials.clone());
        let parts = grpc::GrpcParts {
            node: node.clone(),
            router: Arc::clone(&router),
            tokenizers,
            heartbeats,
            health: Arc::clone(&health),
            metrics: metrics.clone(),
            registry,
            tenants,
            addresses: serde_json::to_string(&listeners.bound)?,
            stopping: ingest_ended.clone(),
        };
        let context = grpc::GrpcContext::new(config, parts);
        let subscribe_runtime = PortRuntime::start("subscribe")?;
        let counters = Arc::clone(&metrics.subscribed);
        let engines =
            Subscribers::new(Arc::clone(&context), node.clone(), Arc::clone(&router), &settings.data_dir, counters);
        writers.spawn_on(engines.run(writers_stopping.clone()), subscribe_runtime.handle());
        gateway_runtimes.push(subscribe_runtime);
        let (tls, grpc_closing) = (credentials.grpc.as_ref().map(PortCertificates::server_tls), draining.clone());
        let grpc_port = accepting.until(&draining).listener(listeners.grpc);
        servers.spawn(async move { Ok(grpc::serve(context, grpc_port, tls, connections, grpc_closing).await?) });
        gateway_runtimes.push(engines_runtime);
        let runtimes = (http_runtime, gateway_runtimes);
        Ok(Self {
            node,
            current_config,
            router,
            live,
            health,
            accepting,
            servers,
            stopping_since: OnceLock::new(),
            stopping,
            draining,
            ingest_ended,
            metrics,
            needs_notice,
            responses_ended,
            writers,
            writers_stopping,
            closing,
            _admin: admin,
            _runtimes: runtimes,
        })
    }

    /// Returns the live state of this process and all its later updates, for its successor.
    pub(super) fn updates_for_successor(&self) -> Frames {
        self.live.updates_for_successor(Some(self.router.live().updates_for_successor()))
    }

    /// Waits until one of the servers ends, which happens only after a failure.
    pub(super) async fn server_ended(&mut self) -> BoxError {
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
        self.announce_stop(timeout).await;
        self.drain(timeout).await;
        if !self.responses_ended.is_cancelled() {
            tracing::warn!("responses in flight will be cut off: raise --stop-timeout to let them finish");
        }
        self.stop_writing(timeout.min(NODE_STOP_TIMEOUT) / 10).await;
        let left = timeout.saturating_sub(self.stopping_for());
        let stopped = tokio::time::timeout(left, self.node.stop_within(left)).await;
        self.closing.cancel();
        self.close(CLOSE_TIMEOUT).await;
        stopped.map_err(|_| format!("the node did not stop within --stop-timeout ({timeout:?})"))?;
        Ok(())
    }

    /// Time since the stop began, which is at the first call.
    pub(super) fn stopping_for(&self) -> Duration {
        self.stopping_since.get_or_init(Instant::now).elapsed()
    }

    /// First step of a stop: becomes unready, transfers leadership, and gives callers time to notice. May be repeated.
    pub(super) async fn announce_stop(&self, timeout: Duration) {
        // What `timeout` has beyond this is for the responses in flight.
        let own = timeout.min(NODE_STOP_TIMEOUT);
        if !self.stopping.is_cancelled() {
            self.stopping_since.get_or_init(Instant::now);
            self.stopping.cancel();
            let _ = tokio::time::timeout(own * 3 / 10, self.node.transfer_leadership()).await;
        }
        let waits_for_clients = self.needs_notice || !self.responses_ended.is_cancelled();
        if waits_for_clients {
            // A failed node must not vote or acknowledge log entries in the meantime.
            self.node.give_up_disk_if_failed();
        }
        if self.needs_notice {
            tokio::time::sleep(NOTICE.min(own / 5).saturating_sub(self.stopping_for())).await;
        }
    }

    /// Second step of a stop: closes the ports for clients, and waits for the responses in flight. May be repeated.
    pub(super) async fn drain(&self, timeout: Duration) {
        self.draining.cancel();
        let reserved = timeout.min(NODE_STOP_TIMEOUT) * 3 / 10;
        let left = timeout.saturating_sub(reserved + self.stopping_for());
        _ = tokio::time::timeout(left, self.responses_ended.cancelled()).await;
    }

    /// Waits at most for `timeout` until the writers have ended and reports are answered, then refuses further reports.
    async fn stop_writing(&mut self, timeout: Duration) {
        self.writers_stopping.cancel();
        let ended = async {
            while self.writers.join_next().await.is_some() {}
            while self.metrics.ingest.open_streams() > 0 {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        _ = tokio::time::timeout(timeout, ended).await;
        self.ingest_ended.cancel();
    }

    /// Leaves the data directory and the node port to a successor. The other ports go on serving from memory.
    pub(super) async fn release_data_dir(&mut self) -> Result<(), String> {
        self.health.freeze(&self.node);
        self.stop_writing(NODE_STOP_TIMEOUT / 10).await;
        while self.writers.join_next().await.is_some() {}
        self.node.release_data_dir().await
    }

    /// Leaves new connections to the successor, and serves the accepted ones until they end or `timeout` has passed.
    /// Until `stop`, it also waits for the responses of engines and for `earlier_process`, however long they take.
    pub(super) async fn retire(mut self, timeout: Duration, stop: CancellationToken, earlier_process: ProcessExit) {
        self.accepting.hand_over();
        self.stopping.cancel();
        let left = timeout.saturating_sub(self.stopping_for());
        _ = tokio::time::timeout(left, async { while self.servers.join_next().await.is_some() {} }).await;
        // The successor knows only of this process, and no drain may end while an earlier one has responses.
        let responses = futures::future::join(self.responses_ended.cancelled(), earlier_process.wait());
        let mut ended = Box::pin(stop.run_until_cancelled(responses));
        if tokio::time::timeout(CLOSE_TIMEOUT, &mut ended).await.is_err() {
            tracing::info!("waiting for the remaining responses; SIGTERM ends this process");
            ended.as_mut().await;
        }
        drop(ended);
        self.closing.cancel();
        self.close(CLOSE_TIMEOUT).await;
    }

    /// Waits at most for `timeout` until the servers have ended, and writes the rest of the access log.
    async fn close(&mut self, timeout: Duration) {
        let close = async { while self.servers.join_next().await.is_some() {} };
        if tokio::time::timeout(timeout, close).await.is_err() {
            tracing::info!("closing connections that are still open");
            self.servers.abort_all();
        }
        let router = Arc::clone(&self.router);
        _ = tokio::task::spawn_blocking(move || router.journal().flush()).await;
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
        (public_port, internal_port): (Listener, Listener),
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
        let routes = http::public(public.clone(), overviews.clone(), config.settings.http_addr.ip().is_loopback());
        servers.spawn_on(serve_http(public_port, None, routes, limits, closing.clone()), runtime.handle());

        let (tokens, timeout) = (credentials.http_tokens.clone(), internal_limits.timeout);
        let is_loopback = config.settings.internal_addr.ip().is_loopback();
        let routes = http::internal::routes(internal.clone(), overviews, metrics.clone(), tokens, timeout, is_loopback);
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
    listener: Listener,
    tls: Option<PortTls>,
    routes: axum::Router,
    limits: HttpLimits,
    closing: CancellationToken,
) -> Result<(), BoxError> {
    Ok(http_server::serve(listener, tls, routes, limits, closing).await?)
}

fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok().or_else(|| std::env::var("HOSTNAME").ok())?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}

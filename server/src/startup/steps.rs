//! The steps that start the index service. [`crate::startup::run`] calls them in order, each once.
//! The *extension* is an optional service, such as the router.

use crate::advice::engines;
use crate::advice::traffic::Traffic;
use crate::config::credentials::Credentials;
use crate::config::{Config, memory};
use crate::extension::{Chooser, Extension, read_activity};
use crate::grpc::ancestors::AncestorSearch;
use crate::grpc::engine_reports::EngineReporting;
use crate::health::HealthSampler;
use crate::http::loaded::LoadedNode;
use crate::http::overview::Overviews;
use crate::live::{IndexLiveState, LiveState};
use crate::lookup_samples::Observations;
use crate::metrics::tokenizers::TokenizerFiles;
use crate::metrics::{self, Metrics};
use crate::recent_lookups::RecentLookups;
use crate::startup::host::{IndexService, Lifecycle, Tasks};
use crate::startup::listeners::BoundAddrs;
use crate::startup::local_models;
use crate::{grpc, http, kubernetes, traces};
use bytes::Bytes;
use futures::FutureExt;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::failures::Failures;
use prefixd_net::http_server;
use prefixd_net::links::SharedState;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_proto::policy::PolicySource;
use prefixd_raft::{AdminExtension, Node, NodeConfig};
use prefixd_tokenizer::{LocalModels, Tokenizers};
use prometheus_client::registry::Registry;
use std::io;
use std::net::TcpListener;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;
use tokio_util::sync::CancellationToken;

/// A node that is starting.
pub(super) struct Startup<'a> {
    config: &'a Config,
    credentials: Arc<Credentials>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) lifecycle: Lifecycle,
    pub(super) tasks: Tasks,
}

impl<'a> Startup<'a> {
    /// Spawns the tasks that reload the credentials and sample the traffic.
    pub(super) fn begin(config: &'a Config, credentials: Arc<Credentials>) -> Self {
        let lifecycle = Lifecycle::default();
        credentials.watch(lifecycle.closing.clone());
        let startup = Self { config, credentials, metrics: Arc::default(), lifecycle, tasks: Tasks::default() };
        let metrics = Arc::clone(&startup.metrics);
        startup.spawn_until_closed(async move { metrics.record_traffic().await });
        startup
    }

    /// Runs a task on the current runtime until the node has stopped.
    pub(super) fn spawn_until_closed(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, so that Tokio's task code is compiled once for all callers.
        tokio::spawn(self.lifecycle.closing.clone().run_until_cancelled_owned(task.boxed()));
    }

    /// Exchanges the live state with the peers. Their updates and choices have a thread of their own, so that they
    /// don't delay Raft. The tokens are those of [`crate::live::Restore`].
    pub(super) fn share_live_state(
        &mut self,
        index: &IndexService,
        extension: Option<Arc<dyn SharedState>>,
        caught_up: CancellationToken,
        restored: CancellationToken,
    ) -> io::Result<Arc<LiveState>> {
        let runtime = PortRuntime::start("live")?;
        let (index_live, links) = (Arc::clone(&index.reporting.index_live), &self.metrics.links);
        let live = LiveState::register(index_live, extension, Arc::clone(links), runtime.handle().clone());
        let run = Arc::clone(&live).run(Arc::clone(links), caught_up, restored);
        runtime.handle().spawn(self.lifecycle.closing.clone().run_until_cancelled_owned(run));
        self.tasks.threads.push(runtime);
        Ok(live)
    }

    /// Starts the public and the internal HTTP server. They answer only /healthz until the returned cell is set.
    pub(super) fn serve_http(
        &mut self,
        public_port: TcpListener,
        internal_port: TcpListener,
    ) -> io::Result<Arc<OnceLock<LoadedNode>>> {
        let settings = &self.config.settings;
        let closing = &self.lifecycle.closing;
        let runtime = PortRuntime::start("http")?;
        let loaded = Arc::new(OnceLock::new());
        let overviews = Overviews::new(Arc::clone(&loaded), Arc::clone(&self.metrics));
        let record_events = Arc::clone(&overviews).record_events();
        runtime.handle().spawn(closing.clone().run_until_cancelled_owned(record_events));

        // Built twice, so that each port counts its own connections.
        let public_limits = self.config.http_limits();
        let internal_limits = self.config.http_limits();
        self.metrics.connections.register_http(&public_limits.connections, &internal_limits.connections);
        let public = http::public(Arc::clone(&loaded), Arc::clone(&overviews), settings.http_addr.ip());
        let internal = http::internal::routes(
            Arc::clone(&loaded),
            overviews,
            Arc::clone(&self.metrics),
            Arc::clone(&self.credentials.http_tokens),
            internal_limits.timeout,
            settings.internal_addr.ip(),
        );
        let internal_tls = self.credentials.internal.as_ref().map(PortCertificates::server_tls);
        let mut spawn_server = |port, tls, routes, limits| {
            let listener = self.lifecycle.accepting.listener(port);
            let server = http_server::serve(listener, tls, routes, limits, closing.clone());
            self.tasks.servers.spawn_on(async move { Ok(server.await?) }, runtime.handle());
        };
        spawn_server(public_port, None, public, public_limits);
        spawn_server(internal_port, internal_tls, internal, internal_limits);
        self.tasks.threads.push(runtime);
        Ok(loaded)
    }

    /// Loads the tokenizers, starts the Raft node, which loads the index, and spawns the background tasks of the index.
    pub(super) async fn start_index(&self, node_port: TcpListener) -> anyhow::Result<IndexService> {
        let models = local_models::load(self.config.settings.tokenizer_models_dir.clone()).await?;
        let tokenizers = Arc::new(Tokenizers::new(models, self.config.token_limits()));
        let tls = self.credentials.node.as_ref().and_then(PortCertificates::node_tls);
        let node = Node::start(NodeConfig { tls, ..self.config.node() }, node_port).await?;
        let health = HealthSampler::new(&node, self.lifecycle.stopping.clone());
        let lookups = RecentLookups::new(
            memory::recent_lookups_bytes(self.config),
            Arc::clone(&self.metrics.lookups.dropped_recent),
        );
        let index_live = IndexLiveState::new(node.clone(), Arc::clone(&health), lookups);
        let mut traffic = Traffic::default();
        let metrics = Arc::clone(&self.metrics);
        let evaluate = move |new: Observations, node: &Node| {
            for counts in new.counts.values() {
                metrics.engine_tokens.lock().add(counts.engines);
            }
            if new.is_incomplete {
                *metrics.engine_tokens_lost_at.lock() = Some(Instant::now());
            }
            traffic.evaluate(new, &node.view(), node.now_us(), Instant::now())
        };
        self.spawn_until_closed(Arc::clone(&index_live).maintain(evaluate));
        let metrics = Arc::clone(&self.metrics);
        let publishing_node = node.clone();
        self.spawn_until_closed(async move { metrics.results.keep_publishing(publishing_node).await });
        let reporting = Arc::new(EngineReporting {
            node: node.clone(),
            health: Arc::clone(&health),
            ancestors: AncestorSearch::start(
                node.clone(),
                Arc::clone(&index_live.recent_lookups),
                self.config.settings.election_min,
            ),
            index_live,
            metrics: Arc::clone(&self.metrics),
            max_leader_silence: self.config.settings.election_max,
            stopping: self.lifecycle.ingest_ended.clone(),
        });
        Ok(IndexService { node, health, credentials: Arc::clone(&self.credentials), tokenizers, reporting })
    }

    /// Starts to watch the policy file or the resources in Kubernetes. Returns the record of failed Kubernetes calls,
    /// which stays empty unless the policies come from Kubernetes.
    pub(super) async fn start_policy_source(&mut self, node: &Node) -> anyhow::Result<Failures> {
        if let Some(file) = self.config.policy_file.clone() {
            let node = node.clone();
            let metrics = Arc::clone(&self.metrics);
            let stopping = self.lifecycle.stopping.clone();
            let record_validity = move |validity| metrics.policies.record_file(validity);
            tokio::spawn(async move { file.run(node, record_validity, stopping).await });
        }
        let failures = Failures::default();
        if self.config.policy_source() == PolicySource::Kubernetes {
            let runtime =
                kubernetes::start_controller(node.clone(), self.config.node_name.clone(), failures.clone()).await?;
            self.tasks.threads.push(runtime);
        }
        Ok(failures)
    }

    /// Connects the Raft node's admin service to the parts that start after it.
    pub(super) fn complete_admin_service(
        &self,
        index: &IndexService,
        kubernetes_failures: Failures,
        chooser: Option<&Arc<dyn Chooser>>,
    ) {
        let node = &index.node;
        // The extension holds the node, so the node must not hold the extension.
        let chooser = chooser.map(Arc::downgrade);
        node.set_admin_extension(chooser.clone().map(|chooser| chooser as Weak<dyn AdminExtension>));
        self.set_activity_handler(index, chooser.clone());
        self.set_finding_source(index, kubernetes_failures, chooser);
    }

    /// Adds the findings (problems for an operator to fix) of all other parts to the status of the Raft node.
    fn set_finding_source(
        &self,
        index: &IndexService,
        kubernetes_failures: Failures,
        chooser: Option<Weak<dyn Chooser>>,
    ) {
        let settings = Arc::clone(&self.metrics.settings);
        let credentials = Arc::clone(&self.credentials);
        // Weak, because `reporting` holds the node.
        let reporting = Arc::downgrade(&index.reporting);
        index.node.set_finding_source(move || {
            let mut findings = settings.lock().findings();
            findings.extend(credentials.findings());
            findings.extend(kubernetes::watch::findings(&kubernetes_failures));
            findings.extend(memory::shortage_finding());
            findings.extend(traces::export::lost_spans_finding());
            if let Some(chooser) = chooser.as_ref().and_then(Weak::upgrade) {
                findings.extend(chooser.findings());
                findings.extend(engines::without_sidecars(&chooser.replicas_without_sidecars()));
            }
            if let Some(reporting) = reporting.upgrade() {
                let node = &reporting.node;
                let short_of_memory = reporting.index_live.recent_lookups.tenants_short_of_memory(Instant::now());
                findings.extend(engines::findings(&node.view(), &short_of_memory, node.now_us()));
                findings.extend(reporting.index_live.samples.findings());
            }
            findings
        });
    }

    /// Lets the Raft node report its activity to the peers that assemble an overview of the cluster.
    fn set_activity_handler(&self, index: &IndexService, chooser: Option<Weak<dyn Chooser>>) {
        let metrics = Arc::clone(&self.metrics);
        let tokenizers = Arc::clone(&index.tokenizers);
        index.node.set_activity_handler(move |node: Node| {
            let metrics = Arc::clone(&metrics);
            let models = tokenizers.models();
            let chooser = chooser.as_ref().and_then(Weak::upgrade);
            let encoding =
                tokio::task::spawn_blocking(move || encode_activity(&node, &metrics, &models, chooser.as_deref()));
            // The panic hook logs a panic of the task.
            async move { encoding.await.ok().flatten() }.boxed()
        });
    }

    /// Returns the parts that the HTTP servers need to serve all their paths.
    pub(super) fn loaded_node(
        &self,
        index: &IndexService,
        chooser: Option<Arc<dyn Chooser>>,
        extension: Option<Arc<dyn Extension>>,
    ) -> LoadedNode {
        LoadedNode {
            node: index.node.clone(),
            health: Arc::clone(&index.health),
            registry: self.registry(index, chooser.as_deref()),
            chooser,
            tokenizers: Arc::clone(&index.tokenizers),
            extension,
        }
    }

    /// Returns the metrics of the index service and of the extension.
    fn registry(&self, index: &IndexService, chooser: Option<&dyn Chooser>) -> Registry {
        let mut registry =
            metrics::registry(Arc::clone(&self.metrics), index.node.clone(), Arc::clone(&self.credentials));
        registry.register_collector(Box::new(TokenizerFiles(Arc::clone(&index.tokenizers))));
        if let Some(chooser) = chooser {
            chooser.register_metrics(&mut registry);
        }
        registry
    }

    /// Starts the gRPC server.
    pub(super) fn serve_grpc(
        &mut self,
        port: TcpListener,
        bound: &BoundAddrs,
        index: &IndexService,
        chooser: Option<Arc<dyn Chooser>>,
        extension: Option<Arc<dyn Extension>>,
    ) -> anyhow::Result<()> {
        let parts = grpc::GrpcParts {
            registry: self.registry(index, chooser.as_deref()),
            chooser,
            extension,
            tokenizers: Arc::clone(&index.tokenizers),
            reporting: Arc::clone(&index.reporting),
            tenants: Arc::clone(&self.credentials.tenants),
            addresses: serde_json::to_string(bound)?,
        };
        let context = grpc::GrpcContext::new(self.config, parts);
        let connections = self.config.grpc_connections().with_memory_guard(memory::is_exhausted);
        self.metrics.connections.register_grpc(&connections);
        let tls = self.credentials.grpc.as_ref().map(PortCertificates::server_tls);
        let draining = self.lifecycle.draining.clone();
        let listener = self.lifecycle.accepting.until(&draining).listener(port);
        self.tasks.servers.spawn(async move { Ok(grpc::serve(context, listener, tls, connections, draining).await?) });
        Ok(())
    }
}

/// Returns the node's activity as JSON. Blocking.
fn encode_activity(
    node: &Node,
    metrics: &Metrics,
    models: &LocalModels,
    chooser: Option<&dyn Chooser>,
) -> Option<Bytes> {
    let activity = read_activity(node, metrics, models, chooser);
    // Serializing plain data into memory can't fail.
    serde_json::to_vec(&activity).ok().map(Bytes::from)
}

//! Metrics of a node and the /metrics page. The servers update atomic counters and never wait; everything else is read
//! from the node for each scrape. The number of label values that clients can create is limited. The help texts are
//! also the descriptions in docs/metrics.md: after a change, run `just generate-references`.

pub mod auth;
pub mod connections;
mod credentials;
mod engine_loads;
pub mod family;
mod findings;
pub mod inference_cache;
pub mod ingest;
pub mod lookups;
pub mod model_labels;
pub mod node;
pub mod policies;
pub mod process;
pub(crate) mod results;
pub mod samples;
pub(crate) mod settings;
pub mod texts;
pub(crate) mod tokenizers;
pub mod traffic;

use crate::config::credentials::Credentials;
use crate::{advice, traces};
use auth::AuthCounters;
use connections::ConnectionCounters;
use engine_loads::{EngineLoads, UnplacedShares};
use ingest::IngestCounters;
use lookups::LookupCounters;
use model_labels::{ModelLabels, ModelPrefixes};
use parking_lot::Mutex;
use policies::PolicyCounters;
use prefixd_index::IndexStatus;
use prefixd_index::delta::CacheCounters;
use prefixd_index::engine::EngineStatus;
use prefixd_net::links::Links;
use prefixd_proto::finding::Finding;
use prefixd_raft::{Node, NodeStatus, WriteMetrics};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::registry::Registry;
use results::ResultCounters;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;
use texts::TextCounters;
use traffic::TrafficHistory;

/// Maximum number of values of a label that clients can influence.
pub const MAX_LABEL_VALUES: usize = 1_000;
/// Maximum length of such a value in bytes. A page repeats the name of a model in about 40 series.
pub const MAX_LABEL_BYTES: usize = 256;
/// Label value of everything above the limit or unknown to the index.
pub const OTHER: &str = "other";

/// Counters that the servers of a node update.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Reloads of the settings file.
    pub(crate) settings: Arc<Mutex<settings::SettingsStatus>>,
    /// LookupRoute calls.
    pub lookups: LookupCounters,
    /// Ingest calls.
    pub ingest: IngestCounters,
    /// Authorization on the internal HTTP port.
    pub auth: AuthCounters,
    /// Connections and concurrent calls.
    pub connections: ConnectionCounters,
    /// Results of the gRPC calls.
    pub(crate) results: ResultCounters,
    /// Tokenized prompts and rendered templates.
    pub texts: TextCounters,
    /// Reads of the policy file.
    pub policies: PolicyCounters,
    /// The subscriptions to the live state of the peers.
    pub links: Arc<Links>,
    /// What the registered engines have counted since the start of this node.
    pub(crate) engine_tokens: Mutex<CacheCounters>,
    /// When that count last lacked tokens that an engine had served without its sidecar.
    pub(crate) engine_tokens_lost_at: Mutex<Option<Instant>>,
    model_labels: Mutex<ModelLabels>,
    traffic: TrafficHistory,
}

impl Metrics {
    /// Returns the models that keep a `model` label, given those in the index. The others may lose their counters.
    fn update_model_labels(&self, models: &[ModelPrefixes]) -> Vec<ModelPrefixes> {
        let labeled = {
            let mut labels = self.model_labels.lock();
            labels.update(models);
            labels.listed()
        };
        self.lookups.retain_labeled(|model| labeled.iter().any(|row| row.model.as_ref() == model));
        labeled
    }
}

/// Values read from the node for one scrape.
struct Scrape {
    /// The state of the node and its view of the cluster.
    status: NodeStatus,
    /// Latencies and counts of writes and evictions.
    writes: WriteMetrics,
    findings: Vec<Finding>,
    index: IndexStatus,
    /// Registered engines that send stats in heartbeats. The totals of `index` count only logged stats.
    engines_with_stats: u64,
    models: Vec<ModelPrefixes>,
    is_known_tenant: Box<dyn Fn(&str) -> bool>,
    credentials: Arc<Credentials>,
    /// The status of each registered engine.
    engine_statuses: Vec<EngineStatus>,
    engine_loads: EngineLoads,
    unplaced_shares: UnplacedShares,
    /// `None` if the resources can't be read. The scrape succeeds without them.
    process: Option<process::ProcessResources>,
}

impl Scrape {
    fn read(node: &Node, credentials: &Arc<Credentials>) -> Self {
        let view = node.view();
        let index = view.status();
        let with_stats = view.heartbeats().into_iter().filter(|(_, heartbeat)| heartbeat.stats.is_some());
        let engines_with_stats = with_stats.count() as u64;
        Self {
            status: node.status(),
            writes: node.write_metrics(),
            findings: advice::findings::all(&node.admin_status(), &node.polled_members()),
            index,
            engines_with_stats,
            models: model_labels::read_models(&view),
            engine_statuses: view.engines().iter().map(|summary| summary.state.status).collect(),
            engine_loads: engine_loads::read_loads(&view),
            unplaced_shares: engine_loads::read_unplaced(&view, node.now_us()),
            process: process::read().ok(),
            is_known_tenant: Box::new(move |tenant| view.has_tenant(tenant)),
            credentials: Arc::clone(credentials),
        }
    }
}

/// Collector that encodes all metrics.
struct NodeCollector {
    metrics: Arc<Metrics>,
    /// Reads the node. Tests supply fixed values.
    scrape: Box<dyn Fn() -> Scrape + Send + Sync>,
}

impl fmt::Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeCollector")
    }
}

impl Collector for NodeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let scrape = (self.scrape)();
        let labeled = self.metrics.update_model_labels(&scrape.models);
        inference_cache::encode(&mut encoder, &labeled, &scrape.writes, &*scrape.is_known_tenant)?;
        self.metrics.auth.encode(&mut encoder)?;
        credentials::encode_tls(&mut encoder, &scrape.credentials)?;
        credentials::encode_reloads(&mut encoder, &scrape.credentials, &self.metrics.settings.lock())?;
        credentials::encode_tenant_auth(&mut encoder, &scrape.credentials)?;
        self.metrics.lookups.encode(&mut encoder)?;
        self.metrics.ingest.encode(&mut encoder)?;
        self.metrics.connections.encode(&mut encoder)?;
        self.metrics.results.encode(&mut encoder)?;
        encode_live_peers(&mut encoder, &self.metrics.links)?;
        self.metrics.texts.encode(&mut encoder)?;
        let engine_tokens = *self.metrics.engine_tokens.lock();
        engine_loads::encode_totals(&mut encoder, &scrape.engine_statuses, engine_tokens)?;
        engine_loads::encode_loads(&mut encoder, &scrape.engine_loads)?;
        engine_loads::encode_unplaced(&mut encoder, &scrape.unplaced_shares)?;
        self.metrics.policies.encode(&mut encoder)?;
        encode_exported_spans(&mut encoder)?;
        findings::encode(&mut encoder, &scrape.findings)?;
        process::encode(&mut encoder, scrape.process)?;
        node::encode(&mut encoder, &scrape.status, &scrape.writes, &scrape.index, scrape.engines_with_stats)
    }
}

fn encode_live_peers(encoder: &mut DescriptorEncoder<'_>, links: &Links) -> fmt::Result {
    let live_peers = links.connected().len() as f64;
    let help = "Peers from which this node receives live state";
    family::gauge(encoder, "prefixd_live_peers", help, live_peers)
}

fn encode_exported_spans(encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let counts = traces::export::span_counts();
    let spans = [([("result", "ok")], counts.exported), ([("result", "error")], counts.failed)];
    let help = "Spans sent to the OTLP collector, by result: ok or error";
    family::counters(encoder, "prefixd_exported_spans", help, spans)
}

/// Registry that the /metrics page is encoded from.
pub fn registry(metrics: Arc<Metrics>, node: Node, credentials: Arc<Credentials>) -> Registry {
    let scrape = move || Scrape::read(&node, &credentials);
    registry_of(NodeCollector { metrics, scrape: Box::new(scrape) })
}

fn registry_of(collector: NodeCollector) -> Registry {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));
    registry
}

#[cfg(test)]
mod tests;

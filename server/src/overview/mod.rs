//! The JSON document of GET /overview, for the page of the internal port and `prefixd top`. An extension adds fields of
//! its own.
//!
//! These types mirror the JSON that the page's script reads, so its keys and empty strings are fixed. Levels, roles
//! and states are strings, so that a reader can display the values of an extension or of a later release.

pub(crate) mod activity;
pub mod events;
pub(crate) mod tokenizers;

use crate::advice::hit_rates::HitRates;
use crate::metrics::traffic::LastHour;
use events::Event;
use prefixd_index::TenantStatus;
use prefixd_proto::admin::Replica;
use prefixd_proto::finding::Finding;
use serde::{Deserialize, Serialize};

/// Maximum number of replicas in an overview.
pub const MAX_ENGINES: usize = 4_096;

/// The period that an extension summarizes in an overview.
#[derive(Copy, Clone, Debug)]
pub enum Window {
    /// The last five minutes, as for the status summary.
    Recent,
    /// The last hour.
    Hour,
}

/// JSON document of GET /overview. Unknown values are null.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// Name of the node that built the overview.
    pub node: String,
    /// Release of the node.
    pub release: String,
    /// Status summary of the cluster and its engines.
    #[serde(rename = "verdict")]
    pub summary: SummaryText,
    /// All findings of this node, the worst first. `summary` describes the first.
    pub findings: Vec<Finding>,
    /// Advice that doesn't change the status, in whole sentences.
    #[serde(default)]
    pub notices: Vec<String>,
    /// The members, sorted by name.
    pub nodes: Vec<NodeRow>,
    /// At most [`MAX_ENGINES`] replicas: failing ones first, and then the largest.
    pub engines: Vec<Replica>,
    /// Number of replicas, including those that `engines` omits.
    pub engine_count: u64,
    /// Size and current traffic of the index.
    pub index_summary: IndexSummary,
    /// Up to 20 tenants that have a quota: first those whose quota is full, and then the largest.
    pub quotas: Vec<TenantStatus>,
    /// Traffic in the last hour, of all nodes whose [`NodeRow::usage`] is known.
    pub traffic: LastHour,
    /// The hit rates of that traffic.
    #[serde(default)]
    pub hit_rates: HitRates,
    /// True if gateways have made lookups at any node.
    pub has_lookups: bool,
    /// True if the node has an extension, whose part of the page the browser then loads.
    pub has_extension: bool,
    /// True if the node has the tokenizer of any model, or can ask engines for tokens.
    #[serde(default)]
    pub can_tokenize: bool,
    /// Recent changes of nodes and engines, the newest first.
    pub events: Vec<Event>,
}

/// Says that the index is going unused, if most lookups are calls of Choose without tokens.
pub(crate) fn unused_index_notice(traffic: &LastHour) -> Option<String> {
    let LastHour { without_tokens, lookups, .. } = *traffic;
    (without_tokens > lookups / 2).then(|| {
        format!(
            "The index is going unused: {without_tokens} of {lookups} requests in the last hour had no tokens, so only \
             conversations stay with their engines. Give the nodes the model's tokenizer with --tokenizer-models-dir."
        )
    })
}

/// Status summary in whole sentences.
#[derive(Debug, Serialize, Deserialize)]
pub struct SummaryText {
    /// Severity: ok, degraded, no_hints, not_ready, writes_down or failing.
    pub level: String,
    /// Headline.
    pub title: String,
    /// The problem and what it means.
    #[serde(rename = "summary")]
    pub explanation: String,
    /// Advice; may be empty.
    pub next_step: String,
}

/// Size and current traffic of the index.
#[derive(Debug, Serialize, Deserialize)]
pub struct IndexSummary {
    /// Entries on the most current node.
    pub entries: u64,
    /// Limit of the entries; null if there is none.
    pub max_entries: Option<u64>,
    /// Memory of the entries on that node.
    pub bytes: u64,
    /// Traffic of all nodes whose [`NodeRow::usage`] is known.
    pub rates: Rates,
}

/// Traffic of the last 30 to 60 seconds.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rates {
    /// Calls of LookupRoute and Choose per second.
    pub lookups_per_s: f64,
    /// Updates, heartbeats and events per second.
    pub reports_per_s: f64,
    /// Median duration of their handlers; null without lookups.
    pub lookup_p50_us: Option<f64>,
    /// 99th percentile of that duration.
    pub lookup_p99_us: Option<f64>,
}

/// Traffic and storage of one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeUsage {
    /// Calls that the node has received.
    pub rates: Rates,
    /// Age of its newest snapshot; null if it has none.
    pub snapshot_age_s: Option<u64>,
    /// Free space on the filesystem of its data directory.
    pub disk_free_bytes: u64,
}

/// Member of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeRow {
    /// Name of the node.
    pub name: String,
    /// leader, voter or learner.
    pub role: String,
    /// True if it is ready; unknown if it doesn't answer.
    pub ready: Option<bool>,
    /// Log entries behind the leader.
    pub lag: Option<u64>,
    /// Time by which the node's index may lag behind the leader's; unknown if the node hasn't caught up since its
    /// start.
    pub stale_ms: Option<u64>,
    /// Resident memory.
    pub memory_bytes: Option<u64>,
    /// Traffic and storage; unknown if the node doesn't answer.
    pub usage: Option<NodeUsage>,
}

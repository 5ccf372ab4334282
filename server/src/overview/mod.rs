//! The JSON document of GET /overview, for the page of the internal port and `prefixd top`. An extension adds fields of
//! its own.

pub mod events;

use crate::metrics::traffic::LastHour;
use events::Event;
use prefixd_proto::finding::Finding;
use serde::{Deserialize, Serialize};

/// Maximum number of engines in an overview.
pub const MAX_ENGINES: usize = 4_096;

/// The time that an extension summarizes in an overview.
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
    /// Node that made it.
    pub node: String,
    /// Release of the node.
    pub release: String,
    /// Status summary of the cluster and its engines.
    pub verdict: SummaryText,
    /// All findings of this node, the worst first. `verdict` describes the first.
    #[serde(default)]
    pub findings: Vec<Finding>,
    /// Nodes by name.
    pub nodes: Vec<NodeRow>,
    /// Engines by tenant, model and name; at most 4,096.
    pub engines: Vec<EngineRow>,
    /// Number of all engines.
    pub engine_count: u64,
    /// Traffic of this node in the last hour.
    pub traffic: LastHour,
    /// True if gateways have made lookups at this node.
    #[serde(default)]
    pub has_lookups: bool,
    /// True if the node has an extension, whose part of the page the browser then loads.
    #[serde(default)]
    pub has_extension: bool,
    /// Recent changes of nodes and engines, the newest first.
    pub events: Vec<Event>,
}

/// Status summary in whole sentences.
#[derive(Debug, Serialize, Deserialize)]
pub struct SummaryText {
    /// Severity: ok, degraded, no_hints, not_ready, writes_down or failing.
    pub level: String,
    /// Headline.
    pub title: String,
    /// The problem and what it means.
    pub summary: String,
    /// Advice; may be empty.
    pub next_step: String,
}

/// Member of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeRow {
    /// Name.
    pub name: String,
    /// leader, voter or learner.
    pub role: String,
    /// True if it is ready; unknown if it doesn't answer.
    pub ready: Option<bool>,
    /// Log entries behind the leader.
    pub lag: Option<u64>,
    /// Resident memory.
    pub memory_bytes: Option<u64>,
}

/// Engine with its latest report.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct EngineRow {
    /// Tenant.
    pub tenant: String,
    /// Model.
    pub model: String,
    /// Name, as lookups return it.
    pub replica: String,
    /// active, silent or leaving; unregistered if a producer reports for it without a registration. An extension
    /// may add engines with other states.
    pub state: String,
    /// URL for gateways; empty if it isn't registered.
    pub address: String,
    /// Hash scheme of the reports; empty if it is unknown.
    pub hash_scheme: String,
    /// Requests that it works on.
    pub running: Option<u32>,
    /// Requests in its queue.
    pub waiting: Option<u32>,
    /// Used part of the KV cache, from 0 to 1.
    pub kv_usage: Option<f32>,
    /// Hit rate of its prefix cache, from 0 to 1.
    pub hit_rate: Option<f32>,
    /// Blocks that the index has of it.
    pub blocks: u64,
    /// Seconds since its last report.
    pub last_report_s: Option<u64>,
    /// Contradiction to other engines, for people.
    pub conflict: Option<String>,
    /// Its id in requests, which its data-parallel ranks share; only an extension sets it.
    pub engine: Option<String>,
    /// prefill, decode or both; only an extension sets it.
    pub role: Option<String>,
    /// Why it fails its health checks, as the end of a sentence; only an extension sets it.
    pub problem: Option<String>,
}

//! Overview of the cluster for people: the status summary, the requests, the engines, recent events and the nodes. GET /overview
//! returns it as JSON, for the page of the internal port and `prefixd top`.

use crate::advice::summary::StatusSummary;
use crate::http::events::{Event, Events, Observation};
use crate::metrics::Metrics;
use crate::metrics::traffic::LastHour;
use bytes::Bytes;
use prefixd_index::ReplicaStatus;
use prefixd_index::engine::EngineStatus;
use prefixd_proto::admin::{ListMembersResponse, MemberStatus};
use prefixd_proto::finding::Finding;
use prefixd_raft::Node;
use prefixd_routing::journal::comparison::Report;
use prefixd_routing::journal::{RECENT, RequestRecord, Summary};
use prefixd_routing::router::UnregisteredReplica;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Time for which an overview is used again, so that many callers cost no more than one.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Maximum number of engines in an overview.
const MAX_ENGINES: usize = 4_096;
/// Maximum size of their names and addresses in bytes.
const MAX_NAME_BYTES: usize = 4 << 20;
/// Number of the latest requests in an overview.
const LATEST_REQUESTS: usize = 20;
/// Time between two observations for the events.
const EVENT_INTERVAL: Duration = Duration::from_secs(1);

/// The time whose requests an overview summarizes.
#[derive(Copy, Clone, Debug)]
pub enum Window {
    /// The last five minutes, as for the status summary.
    Recent,
    /// The last hour.
    Hour,
}

impl Window {
    fn duration(self) -> Duration {
        match self {
            Self::Recent => RECENT,
            Self::Hour => Duration::from_secs(3_600),
        }
    }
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
    /// Requests to the proxies of all nodes within the window.
    pub requests: Summary,
    /// Those that waited longest, the slowest first.
    pub slowest: Vec<ExplainedRequest>,
    /// The latest requests, the newest first.
    pub latest: Vec<ExplainedRequest>,
    /// The latest failed requests within the window, the newest first.
    #[serde(default)]
    pub failed: Vec<ExplainedRequest>,
    /// True if gateways have made lookups at this node.
    #[serde(default)]
    pub has_lookups: bool,
    /// The latest comparison of policies.
    pub comparison: Option<Report>,
    /// Recent changes of nodes and engines, the newest first.
    pub events: Vec<Event>,
}

/// A request, with the reason for the time that it took.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExplainedRequest {
    /// The fields of the access log, and the candidates.
    #[serde(flatten)]
    pub record: Arc<RequestRecord>,
    /// See [`RequestRecord::explanation`].
    pub explanation: String,
}

impl From<Arc<RequestRecord>> for ExplainedRequest {
    fn from(record: Arc<RequestRecord>) -> Self {
        Self { explanation: record.explanation(), record }
    }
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
    /// active, silent or leaving; unregistered if a producer reports for it without a registration. An engine of
    /// `--engines` that nobody reports has "no events", or "down".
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
    /// Its id in requests, which its data-parallel ranks share; unknown unless this node routes to it.
    pub engine: Option<String>,
    /// prefill, decode or both; unknown unless this node routes to it.
    pub role: Option<String>,
    /// Why it fails this node's health checks, as the end of a sentence.
    pub problem: Option<String>,
}

/// Status summary and encoded overview.
#[derive(Clone, Debug)]
pub struct EncodedOverview {
    /// Status summary of the cluster and its engines.
    pub verdict: StatusSummary,
    /// [`Overview`] as JSON.
    pub json: Bytes,
}

/// Makes overviews. Both HTTP ports share it.
pub struct Overviews {
    /// Set when the node has loaded its state.
    node: Arc<OnceLock<Node>>,
    metrics: Arc<Metrics>,
    events: parking_lot::Mutex<Events>,
    /// One for each [`Window`].
    latest: [Mutex<Option<(Instant, EncodedOverview)>>; 2],
}

impl Overviews {
    /// Makes overviews of a node, which is set when it has loaded its state.
    pub fn new(node: Arc<OnceLock<Node>>, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { node, metrics, events: parking_lot::Mutex::default(), latest: Default::default() })
    }

    /// Observes the nodes and the engines, also while nobody asks for an overview. It never ends.
    pub async fn record_events(self: Arc<Self>) {
        loop {
            tokio::time::sleep(EVENT_INTERVAL).await;
            let overviews = Arc::clone(&self);
            _ = tokio::task::spawn_blocking(move || overviews.observe()).await;
        }
    }

    fn observe(&self) {
        if let Some(node) = self.node.get()
            && let Some(router) = self.metrics.router.get()
        {
            let observation = Observation::new(node, router);
            self.events.lock().observe(observation);
        }
    }

    /// Returns an overview that is at most a second old; `None` while the node loads its state.
    pub async fn latest(&self, window: Window) -> Option<EncodedOverview> {
        let node = self.node.get()?;
        let mut latest = self.latest[window as usize].lock().await;
        if let Some((_, overview)) = latest.as_ref().filter(|(made_at, _)| made_at.elapsed() < MAX_AGE) {
            return Some(overview.clone());
        }
        let members = node.list_members().await;
        let node = node.clone();
        let metrics = Arc::clone(&self.metrics);
        let events = self.events.lock().latest();
        // Thousands of engines take some milliseconds, and one thread serves both HTTP ports.
        let overview =
            tokio::task::spawn_blocking(move || encode(&node, &members, &metrics, events, window)).await.ok()??;
        *latest = Some((Instant::now(), overview.clone()));
        Some(overview)
    }
}

fn encode(
    node: &Node,
    members: &ListMembersResponse,
    metrics: &Metrics,
    events: Vec<Event>,
    window: Window,
) -> Option<EncodedOverview> {
    let status = node.admin_status();
    let mut engines = engines(node.view().replicas(), node.now_us());
    let mut requests = Summary::default();
    let mut latest = Vec::new();
    if let Some(router) = metrics.router.get() {
        engines.extend(router.unregistered_replicas().into_iter().map(unregistered_row));
        engines.truncate(MAX_ENGINES);
        let watched = router.engines_of_replicas();
        let drained = router.drained_engines();
        for row in &mut engines {
            if let Some(replica) = watched.get(&(row.tenant.clone(), row.replica.clone())) {
                let id = replica.engine.id.to_string();
                row.engine = Some(id.clone());
                row.role = Some(replica.role.as_str().to_owned());
                // Unlike the reported rate, the node's own leaves transferred prompts out.
                row.hit_rate = row.hit_rate.and(replica.scraped_load()).and_then(|load| load.hit_rate).or(row.hit_rate);
                row.problem = replica.engine.condition().problem().map(str::to_owned);
                if drained.contains(&(row.tenant.clone(), id)) {
                    row.state = "draining".to_owned();
                    row.problem = None;
                }
            }
        }
        requests = router.journal().summary(window.duration());
        latest = router.journal().latest(LATEST_REQUESTS);
    }
    let verdict = StatusSummary::of(&status, members);
    let overview = Overview {
        node: status.node_name,
        release: status.release,
        verdict: SummaryText {
            level: verdict.level().to_owned(),
            title: verdict.title().to_owned(),
            summary: verdict.explanation(),
            next_step: verdict.next_step(),
        },
        findings: verdict.findings().to_vec(),
        nodes: members.members.iter().map(|member| node_row(member, members.leader)).collect(),
        engines,
        engine_count: status.engines.map_or(0, |counts| counts.total + counts.without_events),
        slowest: requests.slowest.drain(..).map(ExplainedRequest::from).collect(),
        failed: requests.failed.drain(..).map(ExplainedRequest::from).collect(),
        comparison: metrics.router.get().and_then(|router| router.comparison()),
        has_lookups: metrics.has_lookups(),
        latest: latest.into_iter().map(ExplainedRequest::from).collect(),
        requests,
        events,
        traffic: metrics.last_hour(),
    };
    Some(EncodedOverview { verdict, json: serde_json::to_vec(&overview).ok()?.into() })
}

fn unregistered_row(replica: UnregisteredReplica) -> EngineRow {
    EngineRow {
        tenant: replica.tenant.to_string(),
        model: replica.model,
        replica: replica.id.to_string(),
        state: if replica.condition.problem().is_some() { "down" } else { "no events" }.to_owned(),
        running: replica.load.running,
        waiting: replica.load.waiting,
        kv_usage: replica.load.kv_usage,
        hit_rate: replica.load.hit_rate,
        ..EngineRow::default()
    }
}

fn node_row(member: &MemberStatus, leader: Option<u64>) -> NodeRow {
    NodeRow {
        name: member.name.clone(),
        role: member_role(member, leader).to_owned(),
        ready: member.ready,
        lag: member.lag.filter(|_| member.ready.is_some()),
        memory_bytes: member.resident_bytes,
    }
}

/// Returns the role of a member: leader, voter or learner.
pub fn member_role(member: &MemberStatus, leader: Option<u64>) -> &'static str {
    match (leader == Some(member.node_id), member.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    }
}

/// Rows of the first engines.
fn engines(replicas: Vec<ReplicaStatus>, now_us: u64) -> Vec<EngineRow> {
    let mut rows = Vec::new();
    let mut name_bytes = 0;
    for replica in replicas {
        let row = engine_row(replica, now_us);
        name_bytes +=
            row.tenant.len() + row.model.len() + row.replica.len() + row.address.len() + row.hash_scheme.len();
        if rows.len() < MAX_ENGINES && name_bytes <= MAX_NAME_BYTES {
            rows.push(row);
        }
    }
    rows
}

fn engine_row(replica: ReplicaStatus, now_us: u64) -> EngineRow {
    let ReplicaStatus { id, scheme, entries, stats, engine } = replica;
    let state = match engine.as_ref().map(|engine| engine.state.status) {
        Some(EngineStatus::Active) => "active",
        Some(EngineStatus::Silent) => "silent",
        Some(EngineStatus::Leaving) => "leaving",
        None => "unregistered",
    };
    let last_report_us = engine.as_ref().map(|engine| engine.state.last_report_us).or(stats.map(|(_, at_us)| at_us));
    // The load of an engine that doesn't report any more is unknown.
    let stats = stats.map(|(stats, _)| stats).filter(|_| state != "silent" && state != "leaving");
    let (info, conflict) = engine.map(|engine| (engine.engine.registration.info, engine.conflict)).unwrap_or_default();
    EngineRow {
        tenant: id.tenant,
        model: id.model,
        replica: id.replica,
        state: state.to_owned(),
        address: info.address,
        hash_scheme: if info.scheme.is_empty() { scheme.as_ref().to_owned() } else { info.scheme },
        running: stats.and_then(|stats| stats.load.running_requests),
        waiting: stats.and_then(|stats| stats.load.waiting_requests),
        kv_usage: stats.and_then(|stats| stats.load.kv_usage),
        hit_rate: stats.map(|stats| stats.hit_rate),
        blocks: entries,
        last_report_s: last_report_us.map(|at_us| now_us.saturating_sub(at_us) / 1_000_000),
        conflict,
        ..EngineRow::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::engine::ReplicaId;

    #[test]
    fn limits_the_engines_and_their_names() {
        let replica = |name: String| ReplicaStatus {
            id: ReplicaId { tenant: "t".into(), model: "m".into(), replica: name },
            scheme: "vllm".into(),
            entries: 1,
            stats: None,
            engine: None,
        };
        for (name_bytes, listed) in [(8, MAX_ENGINES), (2_048 - "tmvllm".len(), MAX_NAME_BYTES / 2_048)] {
            let replicas = (0..5_000).map(|n| replica(format!("{n:0name_bytes$}"))).collect();
            let rows = engines(replicas, 0);
            assert_eq!(rows.len(), listed);
            assert!(serde_json::to_vec(&rows).unwrap().len() < 8 << 20);
        }
    }
}

//! Builds the [overview](crate::overview) of the cluster: the status summary, the index, the engines, recent events
//! and the nodes.

use crate::advice::summary::StatusSummary;
use crate::http::loaded::LoadedNode;
use crate::metrics::Metrics;
use crate::overview::activity::{ClusterActivity, NodeActivity};
use crate::overview::events::{EVENT_INTERVAL, EventRecorder, Observation};
use crate::overview::{EngineRow, MAX_ENGINES, NodeRow, Overview, SummaryText, Window};
use bytes::Bytes;
use prefixd_index::ReplicaStatus;
use prefixd_index::engine::EngineStatus;
use prefixd_proto::admin::{ListMembersResponse, MemberStatus};
use prefixd_raft::UNKNOWN_STALE_MS;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Maximum length of [`Overview::quotas`].
const MAX_QUOTAS: usize = 20;
/// Time for which an overview is cached, so that many callers cost no more than one.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Maximum size of the names and addresses of the engines in bytes.
const MAX_NAME_BYTES: usize = 4 << 20;

/// Status summary and encoded overview.
#[derive(Clone, Debug)]
pub struct EncodedOverview {
    /// Status summary of the cluster and its engines.
    pub summary: StatusSummary,
    /// [`Overview`] as JSON.
    pub json: Bytes,
}

/// Why no overview is available.
#[derive(Debug, thiserror::Error)]
pub enum OverviewError {
    /// The node hasn't loaded its state yet.
    #[error("the node is still loading its state")]
    Loading,
    /// The task that builds the overview panicked.
    #[error("could not build the overview: {0}")]
    Task(#[from] tokio::task::JoinError),
    /// The overview can't be encoded.
    #[error("could not build the overview: {0}")]
    Json(#[from] serde_json::Error),
}

struct Cached {
    built_at: Instant,
    overview: EncodedOverview,
}

/// Builds and caches overviews. Both HTTP ports share one instance.
pub struct Overviews {
    /// Set when the node has loaded its state.
    loaded: Arc<OnceLock<LoadedNode>>,
    metrics: Arc<Metrics>,
    events: parking_lot::Mutex<EventRecorder>,
    // One cache for each `Window`. The locks are asynchronous, because they are held during a build.
    recent_cache: tokio::sync::Mutex<Option<Cached>>,
    hour_cache: tokio::sync::Mutex<Option<Cached>>,
}

impl Overviews {
    /// Creates an empty cache. `loaded` is set when the node has loaded its state.
    pub fn new(loaded: Arc<OnceLock<LoadedNode>>, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self {
            loaded,
            metrics,
            events: parking_lot::Mutex::default(),
            recent_cache: tokio::sync::Mutex::default(),
            hour_cache: tokio::sync::Mutex::default(),
        })
    }

    /// Records the changes of the nodes and the engines, even while nobody requests an overview. Never returns.
    pub async fn record_events(self: Arc<Self>) {
        loop {
            tokio::time::sleep(EVENT_INTERVAL).await;
            let overviews = Arc::clone(&self);
            // The panic hook logs a panic, and the next round tries again.
            _ = tokio::task::spawn_blocking(move || overviews.observe()).await;
        }
    }

    fn observe(&self) {
        if let Some(loaded) = self.loaded.get() {
            let observation = Observation::read(&loaded.node, &self.metrics.links.connected());
            self.events.lock().observe(observation);
        }
    }

    /// Returns an overview that is at most a second old. Concurrent callers wait for the same build.
    ///
    /// # Errors
    /// The node is still loading its state, or the build failed.
    pub async fn latest(self: &Arc<Self>, window: Window) -> Result<EncodedOverview, OverviewError> {
        let node = &self.loaded()?.node;
        let mut cache = match window {
            Window::Recent => self.recent_cache.lock().await,
            Window::Hour => self.hour_cache.lock().await,
        };
        if let Some(Cached { built_at, overview }) = &*cache
            && built_at.elapsed() < MAX_AGE
        {
            return Ok(overview.clone());
        }
        let (members, activity) = tokio::join!(node.list_members(), ClusterActivity::ask_peers(node));
        let overviews = Arc::clone(self);
        // Thousands of engines take some milliseconds, and one thread serves both HTTP ports.
        let overview = tokio::task::spawn_blocking(move || overviews.build(&members, activity, window)).await??;
        *cache = Some(Cached { built_at: Instant::now(), overview: overview.clone() });
        Ok(overview)
    }

    fn loaded(&self) -> Result<&LoadedNode, OverviewError> {
        self.loaded.get().ok_or(OverviewError::Loading)
    }

    /// Adds the state of this node to the `activity` of its peers, and encodes the overview. Blocking.
    fn build(
        &self,
        members: &ListMembersResponse,
        mut activity: ClusterActivity,
        window: Window,
    ) -> Result<EncodedOverview, OverviewError> {
        let loaded = self.loaded()?;
        let events = self.events.lock().latest();
        let node = &loaded.node;
        let status = node.admin_status();
        let summary = StatusSummary::of(&status, members);
        let extension_traffic = loaded.extension.as_ref().map(|extension| extension.last_hour());
        activity.insert(status.node_id, NodeActivity::read(node, &self.metrics, extension_traffic));
        let overview = Overview {
            node: status.node_name,
            release: status.release,
            summary: SummaryText {
                level: summary.level().to_owned(),
                title: summary.headline().to_owned(),
                explanation: summary.explanation(),
                next_step: summary.next_step().unwrap_or_default(),
            },
            findings: summary.findings().to_vec(),
            nodes: members.members.iter().map(|member| node_row(member, members.leader, &activity)).collect(),
            engines: engine_rows(node.view().replicas(), node.now_us()),
            engine_count: status.engines.as_ref().map_or(0, |counts| counts.total + counts.without_events),
            has_lookups: activity.has_lookups(),
            has_extension: loaded.extension.is_some(),
            events,
            index_summary: activity.index_summary().expect("the activity includes this node"),
            quotas: node.view().tenants().into_iter().filter(|row| row.quota.is_some()).take(MAX_QUOTAS).collect(),
            traffic: activity.last_hour(),
        };
        let json = match &loaded.extension {
            Some(extension) => extension.encode_overview(overview, window),
            None => serde_json::to_vec(&overview),
        };
        Ok(EncodedOverview { summary, json: json?.into() })
    }
}

fn node_row(member: &MemberStatus, leader: Option<u64>, activity: &ClusterActivity) -> NodeRow {
    // A leader that has never heard from a member assumes that the member's log is empty.
    let is_lag_known = member.ready.is_some() || member.heard_ms.is_some();
    NodeRow {
        name: member.name.clone(),
        role: member_role(member, leader).to_owned(),
        ready: member.ready,
        lag: member.lag.filter(|_| is_lag_known),
        stale_ms: member.stale_ms.filter(|stale_ms| *stale_ms < UNKNOWN_STALE_MS),
        memory_bytes: member.resident_bytes,
        usage: activity.usage(member.node_id),
    }
}

/// Returns the role of a member: leader, voter or learner.
pub fn member_role(member: &MemberStatus, leader: Option<u64>) -> &'static str {
    if leader == Some(member.node_id) {
        "leader"
    } else if member.voter {
        "voter"
    } else {
        "learner"
    }
}

/// Returns the rows of as many replicas as [`MAX_ENGINES`] and [`MAX_NAME_BYTES`] allow.
fn engine_rows(replicas: Vec<ReplicaStatus>, now_us: u64) -> Vec<EngineRow> {
    let mut rows = Vec::new();
    let mut name_bytes = 0;
    for replica in replicas.into_iter().take(MAX_ENGINES) {
        let row = engine_row(replica, now_us);
        name_bytes +=
            row.tenant.len() + row.model.len() + row.replica.len() + row.address.len() + row.hash_scheme.len();
        if name_bytes > MAX_NAME_BYTES {
            break;
        }
        rows.push(row);
    }
    rows
}

fn engine_row(replica: ReplicaStatus, now_us: u64) -> EngineRow {
    let ReplicaStatus { id, scheme, entries, stats, engine } = replica;
    let status = engine.as_ref().map(|engine| engine.state.status);
    let status_name = match status {
        Some(EngineStatus::Active) => "active",
        Some(EngineStatus::Silent) => "silent",
        Some(EngineStatus::Leaving) => "leaving",
        None => "unregistered",
    };
    let stats_at_us = stats.map(|timed| timed.at_us);
    let last_report_us = engine.as_ref().map(|engine| engine.state.last_report_us).or(stats_at_us);
    // The load of an engine that doesn't report any more is unknown.
    let current_stats = match status {
        Some(EngineStatus::Silent | EngineStatus::Leaving) => None,
        Some(EngineStatus::Active) | None => stats.map(|timed| timed.stats),
    };
    let conflict = engine.as_ref().and_then(|summary| summary.conflict.clone());
    let info = engine.map(|summary| summary.engine.registration.info);
    let hash_scheme = match &info {
        Some(info) if !info.scheme.is_empty() => info.scheme.clone(),
        // Without a registered scheme, the row shows the scheme in the index.
        _ => scheme.as_deref().unwrap_or_default().to_owned(),
    };
    EngineRow {
        tenant: id.tenant,
        model: id.model,
        replica: id.replica,
        state: status_name.to_owned(),
        address: info.map(|info| info.address).unwrap_or_default(),
        hash_scheme,
        running: current_stats.and_then(|stats| stats.load.running_requests),
        waiting: current_stats.and_then(|stats| stats.load.waiting_requests),
        kv_usage: current_stats.and_then(|stats| stats.load.kv_usage),
        hit_rate: current_stats.map(|stats| stats.hit_rate),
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
            scheme: Some("vllm".into()),
            entries: 1,
            stats: None,
            engine: None,
        };
        let long_row_bytes = 2_048;
        // The tenant, the model and the hash scheme count towards the limit too.
        let long_name_bytes = long_row_bytes - ["t", "m", "vllm"].concat().len();
        for (name_bytes, expected_rows) in [(8, MAX_ENGINES), (long_name_bytes, MAX_NAME_BYTES / long_row_bytes)] {
            let replicas = (0..5_000).map(|n| replica(format!("{n:0name_bytes$}"))).collect();
            let rows = engine_rows(replicas, 0);
            assert_eq!(rows.len(), expected_rows);
            let json_bytes = serde_json::to_vec(&rows).unwrap().len();
            assert!(json_bytes < 8 << 20, "the rows take {json_bytes} bytes, and must stay below 8 MiB");
        }
    }
}

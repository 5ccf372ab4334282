//! Builds the [overview](crate::overview) of the cluster: the status summary, the index, the engines, recent events
//! and the nodes.

use crate::advice::hit_rates::HitRates;
use crate::advice::summary::StatusSummary;
use crate::extension::read_activity;
use crate::finding_codes as codes;
use crate::http::loaded::LoadedNode;
use crate::metrics::Metrics;
use crate::metrics::traffic::LastHour;
use crate::overview::activity::ClusterActivity;
use crate::overview::events::{EVENT_INTERVAL, EventRecorder, Observation};
use crate::overview::tokenizers;
use crate::overview::{MAX_ENGINES, NodeRow, Overview, SummaryText, Window};
use bytes::Bytes;
use prefixd_index::delta::CacheCounters;
use prefixd_proto::admin::{ListMembersResponse, ListReplicasRequest, MemberStatus, Replica};
use prefixd_proto::finding::{Code, Finding};
use prefixd_raft::Node;
use prefixd_raft::UNKNOWN_STALE_MS;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Maximum length of [`Overview::quotas`].
const MAX_QUOTAS: usize = 20;
/// Time for which an overview is cached, so that many callers cost no more than one.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Maximum size of the names and values of the engines in bytes.
const MAX_ENGINE_BYTES: usize = 4 << 20;
/// Time that the hit rates cover.
const HOUR: Duration = Duration::from_hours(1);
/// With these findings, engines may be serving tokens that nobody counts.
const SIDECAR_CODES: [Code; 3] = [codes::ENGINES_SILENT, codes::ALL_ENGINES_SILENT, codes::SIDECARS_MISSING];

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
        let models = loaded.tokenizers.models();
        activity.insert(status.node_id, read_activity(node, &self.metrics, &models, loaded.chooser.as_deref()));
        let (mut engines, engine_count) = node.replica_table(&ListReplicasRequest::default(), MAX_ENGINE_BYTES);
        engines.truncate(MAX_ENGINES);
        let traffic = activity.last_hour();
        let hit_rates = self.hit_rates(&traffic, &engines, summary.findings());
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
            notices: notices(node, members, &activity, &traffic),
            nodes: members.members.iter().map(|member| node_row(member, members.leader, &activity)).collect(),
            engines,
            engine_count,
            has_lookups: activity.has_lookups(),
            has_extension: loaded.chooser.is_some(),
            can_tokenize: loaded.extension.is_some() || models.names().next().is_some(),
            events,
            index_summary: activity.index_summary().expect("the activity includes this node"),
            quotas: node.view().tenants().into_iter().filter(|row| row.quota.is_some()).take(MAX_QUOTAS).collect(),
            traffic,
            hit_rates,
        };
        let json = match &loaded.chooser {
            Some(chooser) => chooser.encode_overview(overview, window),
            None => serde_json::to_vec(&overview),
        };
        Ok(EncodedOverview { summary, json: json?.into() })
    }

    fn hit_rates(&self, traffic: &LastHour, engines: &[Replica], findings: &[Finding]) -> HitRates {
        let sum = |tokens: &[u64]| tokens.iter().map(|tokens| *tokens as f64).sum();
        let counted = CacheCounters {
            queried_tokens: traffic.engines_queried,
            found_tokens: traffic.engines_found,
            unreported_tokens: 0,
        };
        let reported: Vec<f64> = engines.iter().filter_map(|engine| engine.hit_rate).map(f64::from).collect();
        let has_lost_tokens = self.metrics.engine_tokens_lost_at.lock().is_some_and(|at| at.elapsed() < HOUR);
        let lacks_sidecars =
            findings.iter().any(|finding| SIDECAR_CODES.iter().any(|code| code.name == finding.code.name));
        // A sidecar also announces its own shutdown.
        let may_lack_sidecars = engines.iter().any(|engine| engine.state == "leaving");
        let rates = HitRates::of(sum(&traffic.asked), sum(&traffic.matched), counted, &reported);
        HitRates { is_incomplete: has_lost_tokens || lacks_sidecars || may_lack_sidecars, ..rates }
    }
}

/// Advice about the tokens of requests.
fn notices(node: &Node, members: &ListMembersResponse, activity: &ClusterActivity, traffic: &LastHour) -> Vec<String> {
    let mut models = BTreeSet::new();
    node.view().for_each_registration(|engine| _ = models.insert(engine.registration.id.model.clone()));
    let members = members.members.iter();
    let nodes =
        Vec::from_iter(members.filter_map(|member| Some((&*member.name, activity.tokenizers(member.node_id)?))));
    let mut notices = Vec::from_iter(crate::overview::unused_index_notice(traffic));
    notices.extend(tokenizers::notices(&models, &nodes, traffic.without_tokens > 0));
    notices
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

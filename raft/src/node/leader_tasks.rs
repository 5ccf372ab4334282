//! The periodic work of a leader: it proposes the cluster's parameters, sweeps and audits, hides silent engines, and
//! maintains the membership. The task runs on every node, and acts only while the node leads.

use crate::membership::raft_metrics::is_newly_elected;
use crate::node::silent_engines::SilenceDetector;
use crate::node::{Inner, index_cap};
use crate::runtime::Ticker;
use crate::state::published::StateSummary;
use crate::write::path::WritePath;
use prefixd_index::command::{Audit, ClusterMeta, Command};
use prefixd_index::engine::SilentEngine;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which the task checks what is due.
const TICK: Duration = Duration::from_millis(100);
/// Maximum number of sweeps in a row, before other background commands get their turn.
const MAX_SWEEPS_IN_A_ROW: usize = 64;
/// Interval of the leader's checks of the membership.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the node stops.
pub(super) async fn run(inner: Arc<Inner>) {
    let Inner { context, membership, write, .. } = &*inner;
    let mut ticker = Ticker::new(TICK, &context.stopping);
    let timing = &context.config.timing;
    let mut next_sweep = Instant::now() + timing.sweep_interval;
    let mut next_audit = Instant::now() + timing.audit_interval;
    let mut next_membership_check = Instant::now();
    let mut swept_membership = None;
    let mut logged_meta = None;
    let mut logged_blocker = None;
    let mut silence = SilenceDetector::new();
    while ticker.tick().await {
        let silent_engines = silence.check(context);
        let summary = context.state.published.summary();
        if !context.is_leader() {
            warn_of_other_flags(&context.config.meta, &summary, &mut logged_meta);
            // A new leader sweeps at once: this also sets cluster time, which stood still while nothing was written.
            next_sweep = Instant::now();
            continue;
        }
        // The parameters that a new leader has applied may be outdated.
        let Some(metrics) = context.metrics().filter(|metrics| !is_newly_elected(metrics)) else { continue };
        index_cap::update(context, write, &summary).await;
        for engine in silent_engines {
            hide_engine(write, engine).await;
        }
        let now = Instant::now();
        // New members learn the cluster time from a sweep, too.
        let membership_id = *metrics.membership_config.log_id();
        if now >= next_sweep || summary.wants_sweep || swept_membership != membership_id {
            next_sweep = now + timing.sweep_interval;
            swept_membership = membership_id;
            sweep(write).await;
        }
        if now >= next_membership_check {
            // A new cluster gets its feature level at once.
            let is_upgrade_due = summary.meta.feature_level < context.config.feature_max && logged_blocker.is_none();
            next_membership_check = now + if is_upgrade_due { TICK } else { MEMBERSHIP_INTERVAL };
            membership.finish_change().await;
            membership.remove_stale_learners().await;
            let propose = async |command| write.propose_in_background(command).await;
            membership.raise_feature_level(&mut logged_blocker, propose).await;
            membership.record_missing_addresses().await;
        }
        if now >= next_audit {
            next_audit = now + timing.audit_interval;
            if let Some((index, digest)) = context.state.published.latest_digest() {
                write.propose_in_background(Command::Audit(Audit { index, digest })).await;
            }
        }
    }
}

/// Warns if the parameters from this node's flags differ from those of the cluster. `logged` keeps the cluster's
/// parameters of the last warning, so that the warning isn't repeated.
fn warn_of_other_flags(own: &ClusterMeta, summary: &StateSummary, logged: &mut Option<ClusterMeta>) {
    let cluster = &summary.meta;
    // These parameters depend on all nodes, so they may differ from the flags.
    let ClusterMeta { feature_level, max_entries, max_bytes, .. } = *cluster;
    let expected = ClusterMeta { feature_level, max_entries, max_bytes, ..own.clone() };
    if summary.meta_was_set && *cluster != expected && logged.as_ref() != Some(cluster) {
        tracing::warn!(
            ?cluster,
            ?own,
            "the flags of this node differ from the cluster's parameters; they would only apply if this node became \
             the leader"
        );
        *logged = Some(cluster.clone());
    }
}

async fn hide_engine(write: &WritePath, engine: SilentEngine) {
    tracing::warn!(
        replica = engine.id.replica,
        tenant = engine.id.tenant,
        model = engine.id.model,
        "the sidecar of this engine has been silent for --replica-timeout: the replica is not recommended until its \
         next report"
    );
    write.propose_in_background(Command::SilenceEngine(engine)).await;
}

/// Proposes sweeps, each of which removes a limited number of entries, until no more are needed.
async fn sweep(write: &WritePath) {
    for _ in 0..MAX_SWEEPS_IN_A_ROW {
        let wants_another = write.propose_in_background(Command::Sweep).await;
        if !wants_another {
            break;
        }
    }
}

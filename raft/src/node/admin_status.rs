//! Assembles the status, the findings and the member lists that a node shows to operators.

use crate::disk::directory_monitor;
use crate::finding_codes as codes;
use crate::health::audit;
use crate::membership::other_cluster::split_finding;
use crate::node::admin_extension::AdminExtension;
use crate::node::{Node, block_sizes, index_cap};
use crate::recovery::backup::online;
use crate::transport::resolver;
use prefixd_index::engine::EngineStatus;
use prefixd_net::failures::Failing;
use prefixd_proto::admin as wire;
use prefixd_proto::finding::{Finding, Severity};
use std::sync::Arc;
use tonic::Status;

impl Node {
    /// Status of this node, as the admin service returns it.
    pub fn admin_status(&self) -> wire::StatusResponse {
        let status = self.status();
        let totals = self.totals();
        let findings = self.findings(status.cluster_id);
        wire::StatusResponse {
            members: status.members,
            node_name: status.node_name,
            node_id: status.node_id,
            cluster_id: status.cluster_id.map(|id| id.to_be_bytes().to_vec()).unwrap_or_default(),
            role: status.role.as_str().into(),
            term: status.term,
            leader: status.leader,
            last_log_index: status.last_log_index,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            snapshot_index: status.snapshot_index.unwrap_or(0),
            purged_index: status.purged_index.unwrap_or(0),
            entries: totals.entries,
            prefixes: totals.prefixes,
            index_bytes: self.view().status().bytes,
            log_bytes: status.log_bytes,
            snapshot_bytes: status.snapshot_bytes,
            digest: status.digest.to_be_bytes().to_vec(),
            stale_ms: status.stale_ms,
            ready: status.ready,
            unready_reason: status.problem.unwrap_or_default(),
            cluster_time_us: status.cluster_time_us.unwrap_or(0),
            wall_us: status.wall_us,
            feature_level: status.feature_level,
            release: env!("CARGO_PKG_VERSION").into(),
            incarnation: status.incarnation,
            start_id: status.start_id,
            findings: findings.into_iter().map(wire::Finding::from).collect(),
            engines: Some(self.engine_counts()),
        }
    }

    fn findings(&self, cluster_id: Option<u128>) -> Vec<Finding> {
        let mut findings = Vec::from_iter(audit::finding(&self.inner.context));
        findings.extend(index_cap::finding(&self.inner.context));
        let load = *self.published().load.lock();
        findings.extend(load.finding(self.published().mono_us()));
        if let Some(cluster_id) = cluster_id {
            findings.extend(split_finding(cluster_id, &self.inner.membership.listed_peer_views()));
        }
        findings.extend(self.inner.membership.missing_members_finding());
        if let Some(source) = self.inner.finding_source.get() {
            findings.extend(source());
        }
        findings.extend(self.failures().failing().into_iter().map(work_failing));
        findings.extend(online::finding(&self.inner.context));
        findings.extend(directory_monitor::finding(&self.inner.storage));
        findings.extend(resolver::finding(&self.inner.context.dialer.slow_lookups()));
        let now_us = self.now_us();
        findings.extend(self.published().dropped_reports.lock().findings(now_us));
        findings.extend(block_sizes::finding(&self.inner.context));
        if let Some(reason) = self.inner.membership.removal_reason() {
            // The reason already tells the operator what to do.
            let fix = "";
            findings.push(Finding::new(Severity::NotReady, codes::NODE_REMOVED, reason, fix));
        }
        let outcomes = self.inner.health.outcomes.lock().clone();
        findings.extend(outcomes.findings(&self.inner.context));
        findings
    }

    /// Returns the extension through which the router answers admin calls, or the error for such a call.
    pub(super) fn admin_extension(&self) -> Result<Arc<dyn AdminExtension>, Status> {
        match self.inner.admin_extension.get() {
            None => Err(Status::unavailable("the node is starting")),
            Some(None) => Err(Status::unimplemented("this node was built without the router")),
            Some(Some(extension)) => extension.upgrade().ok_or_else(|| Status::unavailable("the node is stopping")),
        }
    }

    fn engine_counts(&self) -> wire::EngineCounts {
        // An error only means that no router is running.
        let mut counts = self.admin_extension().map(|extension| extension.engine_counts()).unwrap_or_default();
        let view = self.view();
        counts.total = view.replica_count();
        for entry in view.engines() {
            // A registered engine isn't among the replicas until it has reported.
            if !view.has_replica(&entry.engine.registration.id) {
                counts.total += 1;
            }
            if entry.state.status != EngineStatus::Active {
                counts.inactive += 1;
            }
            if entry.state.status == EngineStatus::Silent {
                counts.silent += 1;
            }
        }
        counts
    }

    /// Lists the members with their current status, as the leader sees them. If the leader doesn't answer within two
    /// election timeouts, this node asks the members itself.
    pub async fn list_members(&self) -> wire::ListMembersResponse {
        self.inner.membership.list_members().await
    }

    /// The members of the cluster with their answers to this node's periodic polls. It doesn't wait, and a member
    /// that has stopped still counts as answering for up to two seconds.
    pub fn polled_members(&self) -> wire::ListMembersResponse {
        self.inner.membership.polled_members()
    }
}

fn work_failing(Failing { operation, last_error }: Failing) -> Finding {
    let problem = format!("can't {operation}: {last_error}");
    Finding::new(
        Severity::Degraded,
        codes::WORK_FAILING,
        problem,
        "remove the cause, and the next attempt will succeed",
    )
}

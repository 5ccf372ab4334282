//! Findings that follow from outcomes, whatever their cause: calls that mostly fail, and a log entry that stays
//! uncommitted. Nodes tell each other their outcomes, so that every status covers the whole cluster.

use crate::context::Context;
use crate::finding_codes as codes;
use crate::types::TypeConfig;
use openraft::{RaftMetrics, ServerState};
use prefixd_proto::finding::{Finding, Severity};
use prefixd_proto::node::CallOutcomes;
use prefixd_proto::node::call_outcomes::Kind;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which an uncommitted log entry is a finding.
const MAX_COMMIT_TIME: Duration = Duration::from_secs(5);

/// The recent outcomes on this node.
#[derive(Clone, Default)]
pub(crate) struct Outcomes {
    /// See [`crate::Node::set_call_outcomes`].
    pub(crate) calls: Vec<CallOutcomes>,
    /// A log index that this node, as the leader, hasn't committed, and since when it exists.
    uncommitted: Option<(u64, Instant)>,
}

impl Outcomes {
    /// Follows the commits of this node. Must be called periodically, with `None` while Raft isn't running.
    pub(crate) fn observe(&mut self, metrics: Option<&RaftMetrics<TypeConfig>>) {
        match metrics.filter(|metrics| metrics.state == ServerState::Leader) {
            Some(metrics) => {
                let committed = metrics.local_committed.as_ref().map_or(0, |id| id.index());
                self.observe_log(committed, metrics.last_log_index.unwrap_or(0), Instant::now());
            }
            None => self.uncommitted = None,
        }
    }

    fn observe_log(&mut self, committed: u64, last: u64, now: Instant) {
        if self.uncommitted.is_none_or(|(index, _)| index <= committed || index > last) {
            self.uncommitted = (last > committed).then_some((last, now));
        }
    }

    /// Time for which this node, as the leader, has waited for a commit.
    pub(super) fn uncommitted_for(&self) -> Duration {
        self.uncommitted.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Returns the findings about the outcomes on this node and on the peers that answer.
    pub(crate) fn findings(&self, context: &Context) -> Vec<Finding> {
        let own_name = &context.config.node_name;
        let leader = context.reachable_leader();
        let mut findings = Vec::new();
        if leader.is_some() {
            findings.extend(uncommitted(own_name, self.uncommitted_for()));
        }
        let mut calls = Vec::from_iter(self.calls.iter().map(|own| (own_name.clone(), own.clone())));
        for (name, addr) in context.peer_addrs() {
            let Some(peer) = context.peer_statuses.recent(&addr) else { continue };
            if leader == Some(peer.status.node_id) {
                findings.extend(uncommitted(&name, Duration::from_millis(peer.status.uncommitted_ms)));
            }
            calls.extend(peer.status.calls.iter().map(|outcomes| (name.clone(), outcomes.clone())));
        }
        for kind in [Kind::Lookup, Kind::Report, Kind::Heartbeat, Kind::Other] {
            findings.extend(failing_calls(kind, &calls));
        }
        findings
    }
}

fn uncommitted(leader: &str, time: Duration) -> Option<Finding> {
    if time < MAX_COMMIT_TIME {
        return None;
    }
    let problem = format!("the leader {leader} has waited {} s for the commit of a log entry", time.as_secs());
    let fix = "check the disks, and that large packets pass between the nodes; restart the leader to elect another";
    Some(Finding::new(Severity::WritesDown, codes::WRITES_UNCOMMITTED, problem, fix).public())
}

/// Returns a finding if most calls of a kind fail on some node. `calls` has the names of the nodes.
fn failing_calls(kind: Kind, calls: &[(String, CallOutcomes)]) -> Option<Finding> {
    let failing = calls.iter().filter(|(_, outcomes)| outcomes.kind() == kind && !outcomes.code.is_empty());
    let (node, worst) = failing.max_by_key(|(_, outcomes)| (outcomes.failed, outcomes.refused))?;
    let (noun, outage_severity) = match kind {
        Kind::Lookup => ("lookups", Severity::Failing),
        Kind::Report => ("reports", Severity::WritesDown),
        Kind::Heartbeat => ("heartbeats", Severity::Degraded),
        Kind::Other => ("other calls", Severity::Degraded),
    };
    let severity = if is_outage(kind, calls) { outage_severity } else { Severity::Degraded };
    let CallOutcomes { code, caller, .. } = worst;
    let unsuccessful = worst.failed + worst.refused;
    let total = unsuccessful + worst.succeeded;
    let problem = format!(
        "{unsuccessful} of {total} {noun} on {node} failed in the last minute, mostly with {code}, last for {caller}"
    );
    let fix = match code.as_str() {
        "UNAUTHENTICATED" | "PERMISSION_DENIED" => "compare the caller's token and tenant with --tenant-token-file",
        "TIMEOUT" | "CANCELLED" | "DEADLINE_EXCEEDED" => "check the node's CPU and disk, and the caller's deadline",
        _ => "see the error message that the caller gets, and the log of that node",
    };
    Some(match kind {
        Kind::Lookup => Finding::new(severity, codes::LOOKUPS_FAILING, problem, fix),
        Kind::Report => Finding::new(severity, codes::REPORTS_FAILING, problem, fix),
        Kind::Heartbeat | Kind::Other => Finding::new(severity, codes::CALLS_FAILING, problem, fix),
    })
}

/// True if the whole cluster fails most calls of a kind, or serves none. Anybody can cause refusals, so they don't
/// count while other callers are served.
fn is_outage(kind: Kind, calls: &[(String, CallOutcomes)]) -> bool {
    let mut succeeded = 0;
    let mut failed = 0;
    let mut has_served_any = false;
    for (_, outcomes) in calls {
        if outcomes.kind() == kind {
            succeeded += outcomes.succeeded;
            failed += outcomes.failed;
        }
        // The producers of idle engines send no reports, so any other traffic shows that the cluster is in use.
        let is_comparable = outcomes.kind() == kind || kind == Kind::Report;
        has_served_any |= is_comparable && outcomes.succeeded > 0;
    }
    failed > succeeded || !has_served_any
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(kind: Kind, succeeded: u64, failed: u64, refused: u64) -> (String, CallOutcomes) {
        let code = if failed + refused > succeeded { "CODE" } else { "" }.to_owned();
        ("n0".into(), CallOutcomes { kind: kind.into(), succeeded, failed, refused, code, caller: "gateway".into() })
    }

    #[test]
    fn the_calls_of_all_nodes_decide_the_severity() {
        use Kind::{Heartbeat, Lookup, Report};
        for (nodes, expected) in [
            ([calls(Lookup, 10, 9, 0), calls(Report, 0, 9, 0)], None),
            ([calls(Lookup, 0, 0, 100), calls(Report, 5, 0, 0)], Some(Severity::Failing)),
            ([calls(Lookup, 0, 0, 100), calls(Lookup, 5, 0, 0)], Some(Severity::Degraded)),
            ([calls(Lookup, 0, 100, 0), calls(Lookup, 5, 0, 0)], Some(Severity::Failing)),
            ([calls(Lookup, 0, 100, 0), calls(Lookup, 500, 0, 0)], Some(Severity::Degraded)),
            ([calls(Report, 0, 0, 100), calls(Lookup, 5, 0, 0)], Some(Severity::Degraded)),
            ([calls(Report, 0, 100, 0), calls(Heartbeat, 500, 0, 0)], Some(Severity::WritesDown)),
        ] {
            let finding = failing_calls(nodes[0].1.kind(), &nodes);
            assert_eq!(finding.map(|finding| finding.severity), expected, "{nodes:?}");
        }
    }

    #[test]
    fn a_busy_log_is_not_a_stalled_one() {
        let start = Instant::now();
        let later = start + MAX_COMMIT_TIME;
        let mut outcomes = Outcomes::default();
        outcomes.observe_log(4, 6, start);
        outcomes.observe_log(5, 9, later);
        assert_eq!(outcomes.uncommitted, Some((6, start)));
        outcomes.observe_log(6, 9, later);
        assert_eq!(outcomes.uncommitted, Some((9, later)));
        outcomes.observe_log(9, 9, later);
        assert_eq!(outcomes.uncommitted, None);
    }
}

//! Findings about symptoms, whatever their cause: calls that mostly fail, and a log entry that stays uncommitted. Nodes
//! exchange these *outcomes* with their statuses, so that the findings of each node cover the whole cluster.
//!
//! An *unsuccessful* call has either *failed*, because the node couldn't serve it, or was *refused*, because its token
//! or message was invalid.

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
    /// The gRPC calls of the last minute by kind, from [`crate::Node::set_call_outcomes`].
    pub(crate) calls: Vec<CallOutcomes>,
    /// The log entry whose commit this node is timing, if it leads.
    uncommitted: Option<UncommittedEntry>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct UncommittedEntry {
    index: u64,
    first_seen_at: Instant,
}

/// The outcomes of one kind of call on one node.
#[derive(Debug)]
struct NodeCalls {
    node: String,
    outcomes: CallOutcomes,
}

impl NodeCalls {
    /// A node reports a status code only if most of its calls are unsuccessful.
    fn is_mostly_unsuccessful(&self) -> bool {
        !self.outcomes.code.is_empty()
    }
}

impl Outcomes {
    /// Tracks the commits of this node. Must be called periodically, with `None` while Raft isn't running.
    pub(crate) fn observe(&mut self, metrics: Option<&RaftMetrics<TypeConfig>>) {
        match metrics.filter(|metrics| metrics.state == ServerState::Leader) {
            Some(metrics) => {
                let committed = metrics.local_committed.as_ref().map_or(0, |id| id.index());
                self.observe_log(committed, metrics.last_log_index.unwrap_or(0), Instant::now());
            }
            None => self.uncommitted = None,
        }
    }

    /// Times one entry until it is committed or truncated, and then continues with the last entry of the log.
    fn observe_log(&mut self, committed: u64, last: u64, now: Instant) {
        let is_still_waiting = self.uncommitted.is_some_and(|entry| committed < entry.index && entry.index <= last);
        if !is_still_waiting {
            self.uncommitted = (last > committed).then_some(UncommittedEntry { index: last, first_seen_at: now });
        }
    }

    /// Time for which this node, as the leader, has waited for a commit; `None` if it isn't waiting.
    pub(super) fn uncommitted_for(&self) -> Option<Duration> {
        self.uncommitted.map(|entry| entry.first_seen_at.elapsed())
    }

    /// Returns the findings about the outcomes on this node and on the peers that answer.
    pub(crate) fn findings(&self, context: &Context) -> Vec<Finding> {
        let own_name = &context.config.node_name;
        let leader = context.reachable_leader();
        let mut findings = Vec::new();
        // This node waits for commits only if it leads. If it has lost its quorum, `leader` is `None`.
        if leader.is_some()
            && let Some(waited) = self.uncommitted_for()
        {
            findings.extend(uncommitted_finding(own_name, waited));
        }
        let mut calls = Vec::new();
        for outcomes in &self.calls {
            calls.push(NodeCalls { node: own_name.clone(), outcomes: outcomes.clone() });
        }
        for (name, status) in context.member_statuses() {
            let Some(status) = status else { continue };
            if leader == Some(status.node_id) {
                findings.extend(uncommitted_finding(&name, Duration::from_millis(status.uncommitted_ms)));
            }
            for outcomes in &status.calls {
                calls.push(NodeCalls { node: name.clone(), outcomes: outcomes.clone() });
            }
        }
        for kind in [Kind::Lookup, Kind::Report, Kind::Heartbeat, Kind::Other] {
            findings.extend(unsuccessful_calls_finding(kind, &calls));
        }
        findings
    }
}

fn uncommitted_finding(leader: &str, waited: Duration) -> Option<Finding> {
    if waited < MAX_COMMIT_TIME {
        return None;
    }
    let problem = format!("the leader {leader} has waited {} s for the commit of a log entry", waited.as_secs());
    let fix = "check the disks, and that large packets pass between the nodes; restart the leader to elect another";
    Some(Finding::new(Severity::WritesDown, codes::WRITES_UNCOMMITTED, problem, fix).public())
}

/// Returns a finding if most calls of a kind are unsuccessful on some node.
fn unsuccessful_calls_finding(kind: Kind, calls: &[NodeCalls]) -> Option<Finding> {
    let affected = calls.iter().filter(|node| node.outcomes.kind() == kind && node.is_mostly_unsuccessful());
    let NodeCalls { node, outcomes: worst } =
        affected.max_by_key(|node| (node.outcomes.failed, node.outcomes.refused))?;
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
    // tests/tidy/findings.rs requires each code to be spelled out where its finding is made.
    Some(match kind {
        Kind::Lookup => Finding::new(severity, codes::LOOKUPS_FAILING, problem, fix),
        Kind::Report => Finding::new(severity, codes::REPORTS_FAILING, problem, fix),
        Kind::Heartbeat | Kind::Other => Finding::new(severity, codes::CALLS_FAILING, problem, fix),
    })
}

/// True if the whole cluster fails most calls of a kind, or serves none. Refused calls don't count while other callers
/// are served, because any client can cause them, for example with a wrong token.
fn is_outage(kind: Kind, calls: &[NodeCalls]) -> bool {
    let all = || calls.iter().map(|node| &node.outcomes);
    let of_kind = || all().filter(|outcomes| outcomes.kind() == kind);
    let succeeded: u64 = of_kind().map(|outcomes| outcomes.succeeded).sum();
    let failed: u64 = of_kind().map(|outcomes| outcomes.failed).sum();
    let has_served_any = match kind {
        // Idle engines cause no reports, so a successful call of any kind shows that the cluster serves its callers.
        Kind::Report => all().any(|outcomes| outcomes.succeeded > 0),
        Kind::Lookup | Kind::Heartbeat | Kind::Other => succeeded > 0,
    };
    failed > succeeded || !has_served_any
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(kind: Kind, succeeded: u64, failed: u64, refused: u64) -> NodeCalls {
        let code = if failed + refused > succeeded { "CODE" } else { "" }.to_owned();
        let outcomes = CallOutcomes { kind: kind.into(), succeeded, failed, refused, code, caller: "gateway".into() };
        NodeCalls { node: "n0".into(), outcomes }
    }

    #[test]
    fn the_calls_of_all_nodes_decide_the_severity() {
        use Kind::{Heartbeat, Lookup, Report};
        // The finding is about the kind of the first element. The counts are: succeeded, failed, refused.
        for (nodes, expected) in [
            ([calls(Lookup, 10, 9, 0), calls(Report, 0, 9, 0)], None),
            ([calls(Lookup, 0, 0, 100), calls(Report, 5, 0, 0)], Some(Severity::Failing)),
            ([calls(Lookup, 0, 0, 100), calls(Lookup, 5, 0, 0)], Some(Severity::Degraded)),
            ([calls(Lookup, 0, 100, 0), calls(Lookup, 5, 0, 0)], Some(Severity::Failing)),
            ([calls(Lookup, 0, 100, 0), calls(Lookup, 500, 0, 0)], Some(Severity::Degraded)),
            ([calls(Report, 0, 0, 100), calls(Lookup, 5, 0, 0)], Some(Severity::Degraded)),
            ([calls(Report, 0, 100, 0), calls(Heartbeat, 500, 0, 0)], Some(Severity::WritesDown)),
        ] {
            let finding = unsuccessful_calls_finding(nodes[0].outcomes.kind(), &nodes);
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
        assert_eq!(outcomes.uncommitted, Some(UncommittedEntry { index: 6, first_seen_at: start }));
        outcomes.observe_log(6, 9, later);
        assert_eq!(outcomes.uncommitted, Some(UncommittedEntry { index: 9, first_seen_at: later }));
        outcomes.observe_log(9, 9, later);
        assert_eq!(outcomes.uncommitted, None);
    }
}

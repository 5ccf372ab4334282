//! Detects members whose index has diverged. An *audit* is a log entry at which each node records its digest. The nodes
//! exchange these digests in their statuses, and the majority decides which digest is right, whichever node leads.
//!
//! A wrong entry costs at most a cache miss, so a mismatch never affects readiness. It is reported, and a leader in
//! the minority [transfers its leadership](super::leader_handoff).

use crate::context::Context;
use crate::finding_codes as codes;
use crate::member::quorum;
use prefixd_proto::finding::{Finding, Severity};
use prefixd_proto::node::Audit;
use std::collections::BTreeMap;

/// An audit at which the digests differed.
struct Mismatch {
    log_index: u64,
    /// The members that are outside the majority. Without a majority, these are all members that were compared.
    names: Vec<String>,
    has_majority: bool,
}

/// Returns a finding if the digests of the members differ.
pub(crate) fn finding(context: &Context) -> Option<Finding> {
    let Mismatch { log_index, names, has_majority } = compare(&audits_by_member(context))?;
    let names = names.join(" and ");
    let problem = if has_majority {
        format!("the index of {names} has diverged: its digest at log index {log_index} differs from the majority's")
    } else {
        format!("the indexes of {names} have diverged: no digest at log index {log_index} has a majority")
    };
    let fix = format!(
        "report a bug unless nodes were started from copies of volumes, and restart {names}; if a node still differs \
         from the majority, stop it, move its data directory away, and start it again"
    );
    Some(Finding::new(Severity::Degraded, codes::DIGEST_MISMATCH, problem, fix).public())
}

/// True if the [`finding`] names this node.
pub(super) fn has_diverged(context: &Context) -> bool {
    compare(&audits_by_member(context)).is_some_and(|mismatch| mismatch.names.contains(&context.config.node_name))
}

/// Returns the names of the members that differ from a majority.
pub(super) fn minority(context: &Context) -> Vec<String> {
    let mismatch = compare(&audits_by_member(context)).filter(|mismatch| mismatch.has_majority);
    mismatch.map(|mismatch| mismatch.names).unwrap_or_default()
}

/// The recent audits of this node and of the members that answer.
fn audits_by_member(context: &Context) -> BTreeMap<String, Vec<Audit>> {
    let own = context.state.published.audits.lock().clone();
    let mut audits = BTreeMap::from([(context.config.node_name.clone(), own)]);
    for (name, status) in context.member_statuses() {
        if let Some(status) = status {
            audits.insert(name, status.audits.clone());
        }
    }
    audits
}

/// Compares the digests at the latest of the audits that the most members have in common.
fn compare(audits_by_member: &BTreeMap<String, Vec<Audit>>) -> Option<Mismatch> {
    let mut by_index: BTreeMap<u64, BTreeMap<&str, u64>> = BTreeMap::new();
    for (name, audits) in audits_by_member {
        for audit in audits {
            by_index.entry(audit.index).or_default().insert(name, audit.digest);
        }
    }
    let (log_index, digests) = by_index.into_iter().max_by_key(|(index, digests)| (digests.len(), *index))?;
    let mut names = Vec::new();
    for (&name, digest) in &digests {
        let agreeing = digests.values().filter(|other| *other == digest).count();
        if agreeing < quorum(digests.len()) {
            names.push(name.to_owned());
        }
    }
    let has_majority = names.len() < digests.len();
    (!names.is_empty()).then_some(Mismatch { log_index, names, has_majority })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_members_outside_the_majority() {
        // Each word is a member, and each letter its digest at one audit. A member lacks the audits with a dot.
        let cases = [
            ("a", ""),
            ("ab ab a.", ""),
            ("ax ab ab", "n0"),
            ("xb ab ab", ""),
            ("xy ab a.", "n0"),
            ("ab ax ..", "n0 n1"),
            ("x. .b .b", ""),
            ("a x a y a", "n1 n3"),
        ];
        for (members, expected) in cases {
            let mut audits = BTreeMap::new();
            for (number, word) in members.split(' ').enumerate() {
                let known = (0..).zip(word.bytes()).filter(|(_, letter)| *letter != b'.');
                let known = known.map(|(index, letter)| Audit { index, digest: letter.into() });
                audits.insert(format!("n{number}"), known.collect());
            }
            let names = compare(&audits).map(|mismatch| mismatch.names).unwrap_or_default();
            assert_eq!(names.join(" "), expected, "{members}");
        }
    }
}

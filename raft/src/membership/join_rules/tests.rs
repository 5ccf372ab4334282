//! Tests of the rules for joining.

use super::*;
use crate::membership::join_rules::JoinChange::{AddLearner, Promote};
use crate::membership::join_rules::JoinStep::{AlreadyVoter, Busy, Commit, Refuse, WaitCatchUp};

const CLUSTER: u128 = 7;

/// `a1 b2 c3` voters, `d4?` a learner.
fn members(text: &str) -> Vec<Member> {
    let member = |word: &str| {
        let (name, id) = word.trim_end_matches('?').split_at(1);
        Member { node_id: id.parse().unwrap(), name: name.into(), addr: String::new(), voter: !word.ends_with('?') }
    };
    text.split_whitespace().map(member).collect()
}

fn joiner(text: &str) -> JoinRequest {
    let Member { node_id, name, .. } = members(text).remove(0);
    JoinRequest {
        node_id,
        name,
        addr: "host:9091".into(),
        cluster_id: CLUSTER,
        is_promotion: false,
        is_additional: false,
    }
}

fn describe(step: &JoinStep) -> String {
    match step {
        Refuse(reason) => reason.to_string(),
        Busy(reason) => reason.to_string(),
        _ => format!("{step:?}"),
    }
}

struct Case {
    members: &'static str,
    joiner: &'static str,
    reachable: &'static [u64],
    matched: Option<u64>,
    expected: JoinStep,
}

fn run(case: &Case) -> JoinStep {
    let names: Vec<String> = ["a", "b", "c", "d"].map(String::from).into();
    let members = members(case.members);
    let view = JoinView {
        cluster_id: CLUSTER,
        leader: 1,
        peer_names: &names,
        members: &members,
        is_changing: false,
        reachable: case.reachable,
        matched: case.matched,
        last_log_index: 1_000,
        max_lag: 10,
    };
    next_join_step(&view, &joiner(case.joiner))
}

#[test]
fn plans_the_steps_of_a_join() {
    let add = |replace: &[u64]| Commit(AddLearner { replace: replace.into() });
    let swap = |remove: &[u64], add| Commit(Promote { remove: remove.into(), add });
    let cases = [
        // A disk was lost: its replacement is added as a learner, catches up, and becomes a voter in its place.
        ("a1 b2 c3", "c9", &[1, 2][..], None, add(&[])),
        ("a1 b2 c3 c9?", "c9", &[1, 2, 9], None, WaitCatchUp),
        ("a1 b2 c3 c9?", "c9", &[1, 2, 9], Some(989), WaitCatchUp),
        ("a1 b2 c3 c9?", "c9", &[1, 2, 9], Some(990), swap(&[3], 9)),
        ("a1 b2 c3 c9?", "c9", &[1, 2, 9], Some(2_000), swap(&[3], 9)),
        ("a1 b2 c9", "c9", &[1, 2, 9], Some(1_000), AlreadyVoter),
        // The replacement was lost as well: that learner is removed first, or with the change.
        ("a1 b2 c3 c9?", "c10", &[1, 2], None, add(&[9])),
        ("a1 b2 c3 c9? c10?", "c10", &[1, 2, 10], Some(1_000), swap(&[3, 9], 10)),
        ("a1 b2 c9?", "c10", &[1, 2], None, add(&[9])),
        // A new node in the leader's peer list.
        ("a1 b2 c3", "d4", &[1, 2, 3], None, add(&[])),
        ("a1 b2 c3 d4?", "d4", &[1, 2, 3, 4], Some(1_000), swap(&[], 4)),
        ("a1", "b2", &[1], None, add(&[])),
        // The node is a voter already.
        ("a1 b2 c3", "c3", &[1, 2], None, AlreadyVoter),
    ];
    for (members, joiner, reachable, matched, expected) in cases {
        let case = Case { members, joiner, reachable, matched, expected };
        assert_eq!(run(&case), case.expected, "{joiner} into {members}");
    }
}

#[test]
fn rejects_or_postpones_joins() {
    let cases = [
        ("a1 b2 c3", "e5", &[1][..], "no member has the name e"),
        ("a1 b2 c3", "b3", &[1], "is the member c, not b"),
        ("a1 b2 c3", "c0", &[1], "needs an id"),
        ("a1 b2 c3", "a9", &[1, 2], "the leader itself has the name a"),
        ("a1 b2 c3 a9?", "a9", &[1, 2], "the leader itself has the name a"),
        ("a1 b2 c3", "c9", &[1, 2, 3], "is still active"),
        ("a1 b2 c3 c9?", "c9", &[1, 2, 3, 9], "is still active"),
        ("a1 b2 c3 c9?", "c10", &[1, 2, 9], "is still active"),
    ];
    for (members, joiner, reachable, part) in cases {
        let step = run(&Case { members, joiner, reachable, matched: None, expected: AlreadyVoter });
        let reason = describe(&step);
        assert!(reason.contains(part), "{joiner} into {members}: {reason}");
        let may_pass = ["is still active", "no member has the name e"].contains(&part);
        assert_eq!(matches!(step, Busy(_)), may_pass, "{joiner} into {members}: {step:?}");
    }
}

#[test]
fn allows_one_change_and_one_cluster() {
    let members = members("a1 b2 c3");
    let view = JoinView {
        cluster_id: CLUSTER,
        leader: 1,
        peer_names: &[],
        members: &members,
        is_changing: true,
        reachable: &[],
        matched: None,
        last_log_index: 0,
        max_lag: 0,
    };
    assert!(matches!(next_join_step(&view, &joiner("c9")), Busy(_)));
    assert!(matches!(next_join_step(&view, &joiner("a9")), Refuse(_)));
    let stranger = JoinRequest { cluster_id: 8, ..joiner("c9") };
    assert_eq!(next_join_step(&view, &stranger), JoinStep::OtherCluster);
}

#[test]
fn finds_stale_learners() {
    let rows: [(&str, &[u64], &[u64]); 5] = [
        ("a1 b2 c3 c9?", &[1, 2, 3], &[9]),
        // The voter does not answer. The learner replaces it, and may be starting.
        ("a1 b2 c3 c9?", &[1, 2], &[]),
        ("a1 b2 c3 c9?", &[1, 2, 3, 9], &[]),
        ("a1 b2 d4?", &[1, 2], &[]),
        ("a1 a7? b2 b8? c3", &[1, 2, 3], &[7, 8]),
    ];
    for (text, reachable, expected) in rows {
        assert_eq!(stale_learners(&members(text), reachable), expected, "{text}, reachable {reachable:?}");
    }
}

#[test]
fn removed_members_do_not_rejoin_by_themselves() {
    let names: Vec<String> = ["a", "b", "d"].map(String::from).into();
    for (text, who, is_promotion, expected) in [
        ("a1 b2", "d4", false, "AddLearner"),
        ("a1 b2", "d4", true, "removed from the cluster"),
        // The leader hears no quorum. Another one may have added the node.
        ("a1 b2 c3 e5 f6", "d4", true, "no contact with a quorum"),
        ("a1 b2 d4?", "d4", true, "Promote"),
        // The name still belongs to a member: an earlier disk was removed, and this one replaces it.
        ("a1 b2 d5", "d4", true, "AddLearner"),
        ("a1 b2", "e4", true, "removed from the cluster"),
        ("a1 b2", "e4", false, "run `prefixd ctl member add e host:9091`"),
    ] {
        let members = members(text);
        let view = JoinView {
            cluster_id: CLUSTER,
            leader: 1,
            peer_names: &names,
            members: &members,
            is_changing: false,
            reachable: &[1, 2, 4],
            matched: Some(10),
            last_log_index: 10,
            max_lag: 0,
        };
        let request = JoinRequest { is_promotion, ..joiner(who) };
        let step = describe(&next_join_step(&view, &request));
        assert!(step.contains(expected), "{who} into {text}, promotion {is_promotion}: {step}");
        // A node that isn't in its own peer list needs no place in the leader's, but stays out once removed.
        let step = next_join_step(&view, &JoinRequest { is_additional: true, ..request });
        assert_eq!(matches!(step, Refuse(_)), expected.starts_with("removed"), "{who} into {text}: {step:?}");
    }
}

#[test]
fn a_full_cluster_admits_only_the_new_disks_of_its_members() {
    let members = "a1 b2 c3 e4 f5 g6 h7 i8 j9 k10 l11 m12 n13 o14 p15";
    let cases = [("d16", Busy(JoinDelay::TooManyMembers)), ("c16", Commit(AddLearner { replace: Vec::new() }))];
    for (joiner, expected) in cases {
        let case = Case { members, joiner, reachable: &[1, 2], matched: None, expected };
        assert_eq!(run(&case), case.expected);
    }
}

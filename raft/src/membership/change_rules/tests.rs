//! Tests of the rules for membership changes, also for all small clusters.

use super::*;
use crate::membership::promise::{Founder, Promise};

const CLUSTER: u128 = 7;
const LAST: u64 = 1_000;
const MAX_LAG: u64 = 10;

/// `a1 b2 c3` voters, `d4?` a learner.
fn members(text: &str) -> Vec<Member> {
    let member = |word: &str| {
        let (name, id) = word.trim_end_matches('?').split_at(1);
        Member { node_id: id.parse().unwrap(), name: name.into(), addr: String::new(), voter: !word.ends_with('?') }
    };
    text.split_whitespace().map(member).collect()
}

/// A refusal with its text.
#[derive(Debug, PartialEq)]
enum Refused {
    UnknownMember(String),
    Other(String),
}

fn outcome(view: &LeaderView<'_>, change: &ResolvedChange) -> Result<Decision, Refused> {
    decide_change(view, change).map_err(|refusal| match refusal {
        Refusal::UnknownMember { .. } => Refused::UnknownMember(refusal.to_string()),
        _ => Refused::Other(refusal.to_string()),
    })
}

/// Decision of leader 1. The members in `reachable` answer and have the whole log, except those in `behind`.
fn decide(text: &str, reachable: &[u64], behind: &[u64], change: &ResolvedChange) -> Result<Decision, Refused> {
    let members = members(text);
    let matched =
        reachable.iter().map(|id| (*id, if behind.contains(id) { LAST - MAX_LAG - 1 } else { LAST })).collect();
    let view = LeaderView {
        cluster_id: CLUSTER,
        leader: 1,
        members: &members,
        is_changing: false,
        reachable,
        low_on_space: &[],
        matched: &matched,
        last_log_index: LAST,
        max_lag: MAX_LAG,
        feature_level: 2,
    };
    outcome(&view, change)
}

fn add(name: &str, answer_name: &str, node_id: u64, state: PeerState, feature_max: u32) -> ResolvedChange {
    let answer = PeerAnswer { name: answer_name.into(), node_id, peer_names: Vec::new(), state };
    ResolvedChange::Add { name: name.into(), addr: "host:9091".into(), found: Ok(FoundNode { answer, feature_max }) }
}

fn of(cluster_id: u128) -> PeerState {
    PeerState::Member { cluster_id, members: Vec::new(), leader: None }
}

/// Members, those that answer, those that lag, the request, and a part of the expected decision.
type Row<'a, O> = (&'a str, &'a [u64], &'a [u64], O, &'a str);

#[test]
fn removes_members() {
    let remove = |member_name: &str| ResolvedChange::Remove(member_name.into());
    let rows: [Row<'_, &str>; 15] = [
        ("a1 b2 c3", &[1, 2, 3], &[], "c", "RemoveVoter(3)"),
        ("a1 b2 c3", &[1, 2], &[], "c", "RemoveVoter(3)"),
        ("a1 b2 c3", &[1, 2], &[], "0000000000000003", "RemoveVoter(3)"),
        ("a1 b2 c3", &[1, 2], &[], "b", "c does not answer: the cluster would lose its quorum. Start c first"),
        ("a1 b2 c3 d4 e5", &[1, 2, 3], &[], "e", "RemoveVoter(5)"),
        ("a1 b2 c3 d4 e5", &[1, 2, 3], &[], "b", "3 of them must answer, but d and e do not answer: the"),
        ("a1 b2", &[1, 2], &[], "b", "RemoveVoter(2)"),
        ("a1 b2", &[1], &[], "b", "RemoveVoter(2)"),
        ("a1", &[1], &[], "a", "a is the last voter"),
        ("a1 d4?", &[1, 4], &[], "a", "a is the last voter"),
        ("a1 d4?", &[1], &[], "d", "RemoveLearner(4)"),
        // The leader first transfers leadership, which needs a transferee.
        ("a1 b2 c3", &[1, 2, 3], &[3], "a", "TransferLeader(2)"),
        ("a1 b2 c3", &[1, 2, 3], &[2, 3], "a", "no other voter answers and is sufficiently caught up"),
        ("a1 b2 c3 c9?", &[1, 2, 9], &[], "c", "the name of 2 disks (0000000000000003, 0000000000000009)"),
        ("a1 b2 c3", &[1, 2, 3], &[], "z", "\"z\" is not a member of cluster 00000000000000000000000000000007, which"),
    ];
    for (text, reachable, behind, member_name, expected) in rows {
        let said = format!("{:?}", decide(text, reachable, behind, &remove(member_name)));
        assert!(said.replace('\\', "").contains(expected), "remove {member_name} of {text}: {said}");
    }
}

#[test]
fn promotes_members_and_transfers_leadership() {
    let promote = |member_name: &str| ResolvedChange::Promote(member_name.into());
    let to = |member_name: &str| ResolvedChange::TransferLeader(Some(member_name.into()));
    let any = ResolvedChange::TransferLeader(None);
    let rows: [Row<'_, ResolvedChange>; 15] = [
        ("a1 b2 d4?", &[1, 2, 4], &[], promote("d"), "Promote { add: 4, remove: [] }"),
        ("a1 b2 b9?", &[1, 9], &[], promote("0000000000000009"), "Promote { add: 9, remove: [2] }"),
        ("a1 b2 b9?", &[1, 2, 9], &[], promote("0000000000000009"), "held by the disk 0000000000000002"),
        ("a1 b2 d4?", &[1, 2, 4], &[4], promote("d"), "d is 11 log entries behind, at most 10 are allowed"),
        ("a1 b2 d4?", &[1, 2], &[], promote("d"), "d does not answer"),
        ("a1 b2 d4?", &[1, 2, 4], &[], promote("b"), "Unchanged { message: \"b is a voter already\" }"),
        ("a1 b2", &[1, 2], &[], promote("d"), "UnknownMember("),
        ("a1 b2 c3", &[1, 2, 3], &[], to("c"), "TransferLeader(3)"),
        ("a1 b2 c3", &[1, 2, 3], &[3], to("c"), "c is 11 log entries behind"),
        ("a1 b2 c3", &[1, 2], &[], to("c"), "c does not answer"),
        ("a1 b2 d4?", &[1, 2, 4], &[], to("d"), "run `prefixd ctl member promote d` first"),
        ("a1 b2", &[1, 2], &[], to("a"), "Unchanged { message: \"a leads already\" }"),
        ("a1 b2 c3", &[1, 2, 3], &[3], any.clone(), "TransferLeader(2)"),
        ("a1 b2 c3", &[1], &[], any.clone(), "no other voter answers"),
        ("a1 d4?", &[1, 4], &[], any, "the leader is the only voter"),
    ];
    for (text, reachable, behind, change, expected) in rows {
        let said = format!("{:?}", decide(text, reachable, behind, &change));
        assert!(said.contains(expected), "{change:?} of {text}: {said}");
    }
}

#[test]
fn adds_members() {
    let unreachable = ResolvedChange::Add {
        name: "d".into(),
        addr: "host:9091".into(),
        found: Err(AskError::unreachable("no route")),
    };
    let other_port =
        ResolvedChange::Add { name: "d".into(), addr: "host:9090".into(), found: Err(AskError::unreachable("is it?")) };
    let found = Err(PeerError::WrongName("b".into()).into());
    let misnamed = ResolvedChange::Add { name: "d".into(), addr: "host:9091".into(), found };
    let promised = PeerState::Promised(Promise::new(9, vec![Founder::new("d", 4)]).unwrap());
    let many: Vec<String> = (1..=MAX_MEMBERS).map(|i| format!("{}{i}", char::from(b'a' + i as u8))).collect();
    let many = many.join(" ");
    let rows = [
        ("a1 b2", add("d", "d", 4, PeerState::Empty, 2), "AddLearner(Member { node_id: 4, name: \"d\""),
        // A former member returns with its disk.
        ("a1 b2", add("d", "d", 4, of(CLUSTER), 3), "AddLearner("),
        ("a1 b2 d4?", add("d", "d", 4, of(CLUSTER), 2), "Unchanged { message: \"d is a learner already\" }"),
        ("a1 b2 d4", add("d", "d", 4, of(CLUSTER), 2), "Unchanged { message: \"d is a voter already\" }"),
        ("a1 b2 d4", add("d", "d", 5, PeerState::Empty, 2), "run `prefixd ctl member remove d` first"),
        ("a1 b2", misnamed, "was started as b, not as d"),
        ("a1 b2", add("d", "d", 2, of(CLUSTER), 2), "is the member b already, not d"),
        ("a1 b2", add("d", "d", 4, of(8), 2), "belongs to cluster 00000000000000000000000000000008"),
        ("a1 b2", add("d", "d", 4, promised, 2), "is reserved for the new cluster"),
        (
            "a1 b2",
            add("d", "d", 4, PeerState::Empty, 1),
            "is at feature level 2, the release at host:9091 reads up to 1",
        ),
        ("a1 b2", add("d", "d", 0, PeerState::Empty, 2), "answers without an id"),
        ("a1 b2", add("", "", 4, PeerState::Empty, 2), "needs a name"),
        ("a1 b2", unreachable, "no node answers at host:9091: it can't be reached: no route. Start it"),
        ("a1 b2", other_port, "no node answers at host:9090: it can't be reached: is it? Start it"),
        (many.as_str(), add("z", "z", 99, PeerState::Empty, 2), "at most 15 members"),
    ];
    for (text, change, expected) in rows {
        let said = format!("{:?}", decide(text, &[1, 2], &[], &change));
        assert!(said.contains(expected), "{change:?} to {text}: {said}");
    }
}

#[test]
fn updates_addresses() {
    let members = [
        Member { node_id: 1, name: "a".into(), addr: "a:1".into(), voter: true },
        Member { node_id: 2, name: "b".into(), addr: "b:1".into(), voter: true },
        Member { node_id: 3, name: "c".into(), addr: String::new(), voter: true },
    ];
    let matched = BTreeMap::new();
    let view = LeaderView {
        cluster_id: CLUSTER,
        leader: 1,
        members: &members,
        is_changing: false,
        reachable: &[1],
        low_on_space: &[],
        matched: &matched,
        last_log_index: LAST,
        max_lag: MAX_LAG,
        feature_level: 2,
    };
    let update = |member: &str, addr: &str, node_id: u64, state: PeerState| {
        let answer = PeerAnswer { name: member.into(), node_id, peer_names: Vec::new(), state };
        let found = Ok(FoundNode { answer, feature_max: 2 });
        ResolvedChange::UpdateAddress { member: member.into(), addr: addr.into(), found }
    };
    let unreachable = ResolvedChange::UpdateAddress {
        member: "b".into(),
        addr: "b:2".into(),
        found: Err(AskError::unreachable("no route")),
    };
    let rows = [
        (
            update("b", "b:2", 2, of(CLUSTER)),
            "UpdateAddress(Member { node_id: 2, name: \"b\", addr: \"b:2\", voter: true })",
        ),
        (update("b", "b:1", 2, of(CLUSTER)), "Unchanged { message: \"b has the address b:1 already\" }"),
        (update("b", "b:2", 5, of(CLUSTER)), "has the disk 0000000000000005, but b is the disk 0000000000000002"),
        (update("b", "b:2", 2, of(8)), "does not belong to this cluster"),
        (update("c", "c:2", 3, of(CLUSTER)), "comes from --peers"),
        (update("z", "z:2", 9, of(CLUSTER)), "UnknownMember("),
        (unreachable, "b does not answer at b:2: it can't be reached: no route"),
    ];
    for (change, expected) in rows {
        let decision = format!("{:?}", outcome(&view, &change));
        assert!(decision.contains(expected), "{change:?}: {decision}");
    }
    let during_a_change = outcome(&LeaderView { is_changing: true, ..view }, &update("b", "b:2", 2, of(CLUSTER)));
    assert!(matches!(during_a_change, Ok(Decision::Busy)), "{during_a_change:?}");
}

#[test]
fn allows_one_change_at_a_time() {
    let members = members("a1 b2 c3 d4?");
    let matched = BTreeMap::from([(2, 5), (3, 5), (4, 5)]);
    let view = LeaderView {
        cluster_id: CLUSTER,
        leader: 1,
        members: &members,
        is_changing: true,
        reachable: &[1, 2, 3, 4],
        low_on_space: &[],
        matched: &matched,
        last_log_index: 5,
        max_lag: 0,
        feature_level: 1,
    };
    for change in
        [ResolvedChange::Remove("c".into()), ResolvedChange::Promote("d".into()), add("e", "e", 5, PeerState::Empty, 1)]
    {
        assert!(matches!(outcome(&view, &change), Ok(Decision::Busy)), "{change:?}");
    }
    // A voter of an uncommitted change is not confirmed.
    assert!(matches!(outcome(&view, &ResolvedChange::Promote("c".into())), Ok(Decision::Busy)));
    // Leadership can be transferred meanwhile, and rejections are final.
    assert_eq!(outcome(&view, &ResolvedChange::TransferLeader(None)), Ok(Decision::TransferLeader(3)));
    assert!(matches!(outcome(&view, &ResolvedChange::Promote("z".into())), Err(Refused::UnknownMember(_))));
    // The removal may not be committed yet, so the member is not reported as unknown.
    assert!(matches!(outcome(&view, &ResolvedChange::Remove("z".into())), Ok(Decision::Busy)));
    let settled = LeaderView { is_changing: false, ..view };
    assert!(matches!(outcome(&settled, &ResolvedChange::Remove("z".into())), Err(Refused::UnknownMember(_))));
}

/// Tries every request in every cluster of up to five members, each a voter or a learner that does not answer, lags or is up to
/// date. No decision may leave a cluster without a quorum, and every rejection has a text.
#[test]
fn keeps_a_quorum_in_every_small_cluster() {
    let mut run = 0;
    for size in 1..=5u32 {
        for code in 0..6u32.pow(size - 1) {
            let state =
                |i: u32| if i == 0 { (true, 2) } else { (code / 6u32.pow(i - 1) % 6 >= 3, code / 6u32.pow(i - 1) % 3) };
            let text: Vec<String> = (0..size)
                .map(|i| format!("{}{}{}", char::from(b'a' + i as u8), i + 1, if state(i).0 { "" } else { "?" }))
                .collect();
            let ids = |wanted: &dyn Fn(u32) -> bool| -> Vec<u64> {
                (0..size).filter(|i| wanted(state(*i).1)).map(|i| u64::from(i) + 1).collect()
            };
            let (reachable, behind) = (ids(&|s| s > 0), ids(&|s| s == 1));
            for i in 0..size {
                let name = char::from(b'a' + i as u8).to_string();
                for change in [
                    ResolvedChange::Remove(name.clone()),
                    ResolvedChange::Promote(name.clone()),
                    ResolvedChange::TransferLeader(Some(name.clone())),
                ] {
                    check(&text.join(" "), &reachable, &behind, u64::from(i) + 1, &change);
                    run += 1;
                }
            }
            check(&text.join(" "), &reachable, &behind, 0, &ResolvedChange::TransferLeader(None));
        }
    }
    assert!(run > 20_000, "{run}");
}

fn check(text: &str, reachable: &[u64], behind: &[u64], about: u64, change: &ResolvedChange) {
    let all = members(text);
    let decision = decide(text, reachable, behind, change);
    let is_voter = |id: u64| all.iter().any(|m| m.node_id == id && m.voter);
    let able = |id: u64| id == 1 || (reachable.contains(&id) && !behind.contains(&id));
    let quorum_after = |gone: u64, new: u64| {
        let voters: Vec<u64> =
            all.iter().filter(|m| (m.voter || m.node_id == new) && m.node_id != gone).map(|m| m.node_id).collect();
        let answering = voters.iter().filter(|id| **id == 1 || reachable.contains(id)).count();
        !voters.is_empty() && answering * 2 > voters.len()
    };
    let ok = match (&decision, change) {
        (Ok(Decision::Commit(Change::RemoveVoter(id))), ResolvedChange::Remove(_)) => {
            *id == about && is_voter(about) && about != 1 && quorum_after(about, 0)
        }
        (Ok(Decision::Commit(Change::RemoveLearner(id))), ResolvedChange::Remove(_)) => {
            *id == about && !is_voter(about)
        }
        (Ok(Decision::TransferLeader(id)), ResolvedChange::Remove(_)) => {
            about == 1 && is_voter(*id) && *id != 1 && able(*id)
        }
        (Ok(Decision::TransferLeader(id)), ResolvedChange::TransferLeader(_)) => {
            (*id == about || about == 0) && is_voter(*id) && *id != 1 && able(*id)
        }
        (Ok(Decision::Commit(Change::Promote { add, remove })), ResolvedChange::Promote(_)) => {
            *add == about && remove.is_empty() && !is_voter(about) && able(about)
        }
        (Ok(Decision::Unchanged { message: said }), ResolvedChange::Promote(_)) => is_voter(about) && !said.is_empty(),
        (Ok(Decision::Unchanged { message: said }), ResolvedChange::TransferLeader(_)) => {
            about == 1 && !said.is_empty()
        }
        (Err(Refused::Other(why)), ResolvedChange::Remove(_)) => {
            let only = !quorum_after(about, 0);
            let nobody = about == 1 && !all.iter().any(|m| m.voter && m.node_id != 1 && able(m.node_id));
            is_voter(about) && (only || nobody) && !why.is_empty()
        }
        (Err(Refused::Other(why)), ResolvedChange::Promote(_)) => !is_voter(about) && !able(about) && !why.is_empty(),
        (Err(Refused::Other(why)), ResolvedChange::TransferLeader(Some(_))) => {
            !(why.is_empty() || is_voter(about) && able(about))
        }
        (Err(Refused::Other(why)), ResolvedChange::TransferLeader(None)) => {
            !all.iter().any(|m| m.voter && m.node_id != 1 && able(m.node_id)) && !why.is_empty()
        }
        _ => false,
    };
    assert!(ok, "{change:?} of {text}, reachable {reachable:?}, behind {behind:?}: {decision:?}");
}

#[test]
fn describes_fault_tolerance() {
    assert_eq!(describe_fault_tolerance(1), "1 voter now; the cluster tolerates the loss of 0");
    assert_eq!(describe_fault_tolerance(3), "3 voters now; the cluster tolerates the loss of 1");
    assert_eq!(describe_fault_tolerance(5), "5 voters now; the cluster tolerates the loss of 2");
}

#[test]
fn a_member_with_a_low_disk_becomes_neither_a_voter_nor_the_leader() {
    let members = members("a1 b2 c3?");
    let matched = (1..=3).map(|id| (id, LAST)).collect();
    let view = LeaderView {
        cluster_id: CLUSTER,
        leader: 1,
        members: &members,
        is_changing: false,
        reachable: &[1, 2, 3],
        low_on_space: &[2, 3],
        matched: &matched,
        last_log_index: LAST,
        max_lag: MAX_LAG,
        feature_level: 2,
    };
    assert_eq!(view.transferee(&[]), None);
    for change in [ResolvedChange::TransferLeader(Some("b".into())), ResolvedChange::Promote("c".into())] {
        assert!(matches!(decide_change(&view, &change), Err(Refusal::LowOnSpace { .. })), "{change:?}");
    }
}

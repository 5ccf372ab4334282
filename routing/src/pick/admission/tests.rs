use super::{ReplicaState, Reservations, Room, judge, rooms};
use crate::pick::{Candidate, Claim, HashedPrefix, Ledger, Progress, Request, RequestId, Role, capacity_tokens};

const SECOND: u64 = 1_000_000;
/// Tokens of the system prompt of all conversations, and of the cache.
const SYSTEM: u32 = 10_000;
const CAPACITY: u32 = 100_000;

/// One replica, an owner, and another node that hears the assignments.
#[derive(Default)]
struct Site {
    owner: Ledger,
    other: Ledger,
    now_us: u64,
    requests: u64,
    /// If true, the index shows that the replica has nothing.
    reports_cache: bool,
    /// If false, the conversations are protected from the start.
    protects_only_after_losses: bool,
}

/// A turn of a conversation that has so many thousand tokens after the system prompt.
fn turn(conversation: u64, thousands: u32) -> Claim {
    let tokens = SYSTEM + 1_000 * thousands;
    let prefix =
        |at: u32| HashedPrefix { tokens: at, hash: u64::from(at) + if at > SYSTEM { conversation << 32 } else { 0 } };
    let outline = (500..tokens).step_by(500).map(prefix).collect();
    Claim { outline, tokens, digest: conversation, may_wait: true, ..Claim::default() }
}

fn candidate(capacity_tokens: u32) -> Candidate {
    Candidate {
        replica: "e".into(),
        role: Role::Both,
        reports_cache: false,
        cached_tokens: 0,
        load_tokens: 0,
        pull: Default::default(),
        slots: Default::default(),
        order: Default::default(),
        capacity_tokens,
    }
}

impl Site {
    /// Three conversations with two turns each, which fill 70% of the cache.
    fn full() -> Self {
        let mut site = Self::default();
        for (conversation, thousands) in [(1, 19), (2, 19), (3, 19), (1, 20), (2, 20), (3, 20)] {
            assert!(site.admits(turn(conversation, thousands)));
        }
        site
    }

    fn admits(&mut self, claim: Claim) -> bool {
        self.admits_with(claim, CAPACITY)
    }

    fn admits_with(&mut self, claim: Claim, capacity_tokens: u32) -> bool {
        self.requests += 1;
        self.now_us += 1_000;
        if !self.protects_only_after_losses {
            self.owner.protect(self.now_us, claim.pool);
            self.other.protect(self.now_us, claim.pool);
        }
        let id = RequestId { origin: 0, number: self.requests };
        let request = Request { id, tokens: claim.tokens, claim, ..Request::default() };
        let candidates = [Candidate { reports_cache: self.reports_cache, ..candidate(capacity_tokens) }];
        let Ok(choice) = self.owner.admit(self.now_us, &request, &candidates, |_, _, _| false) else { return false };
        for ledger in [&mut self.owner, &mut self.other] {
            ledger.assign(self.now_us, choice.unwrap().assignment(&request, &candidates).unwrap());
            ledger.update(self.now_us, id, &Progress::Ended);
        }
        true
    }

    /// Lets time pass, in which these conversations go on.
    fn pass(&mut self, seconds: u64, conversations: &[u64]) {
        for _ in 0..seconds {
            self.now_us += SECOND;
            [&mut self.owner, &mut self.other].into_iter().for_each(|one| one.maintain(self.now_us, |_, _, _| false));
            conversations.iter().for_each(|conversation| assert!(self.admits(turn(*conversation, 20))));
        }
    }

    fn live_tokens(&self) -> f64 {
        self.owner.live_tokens(&["e"].into())
    }
}

#[test]
fn a_new_conversation_waits_until_another_is_idle() {
    let mut site = Site::full();
    assert_eq!(site.live_tokens(), 70_000.0, "the system prompt counts once");
    assert!(!site.admits(turn(4, 20)));
    assert_eq!(site.live_tokens(), 90_000.0);
    assert!(site.admits(turn(1, 25)), "a conversation with a place may grow");
    assert!(site.admits(turn(5, 1)), "a small request doesn't queue");
    site.pass(61, &[2, 3]);
    assert!(site.admits(turn(4, 20)));
}

#[test]
fn requests_pass_if_they_may_not_wait_or_the_capacity_is_unknown() {
    let mut site = Site::full();
    assert!(site.admits_with(turn(4, 20), 0));
    assert!([6, 7].into_iter().all(|number| site.admits(Claim { may_wait: false, ..turn(number, 20) })));
    assert_eq!(site.live_tokens(), 130_000.0, "conversations count as live without a capacity too");
}

#[test]
fn the_order_is_priority_then_the_share_of_the_client_then_age() {
    let first = |claims: [Claim; 2]| {
        let mut site = Site::full();
        site.pass(10, &[1, 2, 3]);
        loop {
            if let Some(admitted) = claims.iter().rev().find(|claim| site.admits((*claim).clone())) {
                return admitted.digest;
            }
            site.pass(1, &[1, 2]);
        }
    };
    let old = Claim { waited_us: SECOND, ..turn(4, 20) };
    let new = turn(5, 20);
    assert_eq!(first([old.clone(), new.clone()]), 4);
    assert_eq!(first([Claim { client: 9, ..new.clone() }, old.clone()]), 5);
    assert_eq!(first([Claim { priority: 1, ..new }, Claim { client: 9, ..old }]), 5);
}

#[test]
fn small_requests_do_not_starve_a_large_one() {
    for (waited_us, priority, expected) in [(0, 0, false), (10 * SECOND, 0, true), (0, 1, true)] {
        let mut site = Site::default();
        for digest in 0..40 {
            let outline = [HashedPrefix { tokens: 1, hash: digest }].into();
            assert!(site.admits(Claim { outline, tokens: 2_000, ..turn(digest, 0) }));
        }
        assert_eq!(site.admits(Claim { waited_us, priority, ..turn(99, 30) }), expected);
    }
}

#[test]
fn only_lost_turns_start_the_protection() {
    let mut site = Site { protects_only_after_losses: true, ..Site::default() };
    assert!((1..=8).all(|conversation| site.admits(turn(conversation, 20))), "single questions never wait");
    // The turns must outweigh the new tokens of the first turns.
    for thousands in 21..=30 {
        for conversation in 1..=8 {
            site.admits(turn(conversation, thousands));
        }
    }
    std::mem::swap(&mut site.owner, &mut site.other);
    assert!(!site.admits(turn(9, 20)));
    site.pass(31, &[]);
    assert!(site.admits(turn(9, 20)));
}

#[test]
fn the_protection_lasts_only_while_much_is_reused_and_not_all_fits() {
    // The engine is assumed to compute 10,000 tokens in a second, and each turn reuses about 20,000.
    for (pause_s, thousands, is_still_protected) in [(2, 50, true), (14, 50, false), (2, 20, false)] {
        let mut site = Site { protects_only_after_losses: true, ..Site::full() };
        site.owner.protect(site.now_us, 0);
        let mut has_passed = false;
        for second in 0..60 {
            let conversations: &[u64] = if second % pause_s == 0 { &[1, 2, 3] } else { &[] };
            site.pass(1, conversations);
            has_passed = has_passed || site.admits(turn(4, thousands));
        }
        assert_eq!(has_passed, !is_still_protected, "pauses of {pause_s} s, {thousands} thousand tokens");
    }
}

#[test]
fn a_new_owner_continues_the_protection_although_no_wait_has_ended() {
    let mut site = Site { protects_only_after_losses: true, ..Site::full() };
    for _ in 0..60 {
        site.pass(1, &[1, 2, 3]);
        assert!(!site.admits(turn(4, 50)));
    }
    std::mem::swap(&mut site.owner, &mut site.other);
    assert!(!site.admits(turn(4, 50)));
}

#[test]
fn a_conversation_with_long_pauses_neither_waits_nor_reserves() {
    let mut site = Site::default();
    assert!(site.admits(turn(4, 20)));
    site.pass(20, &[]);
    site.pass(2, &[1, 2, 3]);
    assert!(site.admits(turn(4, 21)));
    assert_eq!(site.live_tokens(), 70_000.0);
}

#[test]
fn a_large_request_gets_a_nearly_empty_replica() {
    let mut site = Site::default();
    assert!(site.admits(turn(1, 5)) && site.admits(turn(2, 75)));
}

#[test]
fn a_request_that_is_no_longer_asked_for_leaves_the_queue() {
    let mut site = Site::full();
    assert!(!site.admits(turn(4, 20)));
    assert!(!site.admits(turn(5, 5)), "it would fit, but isn't first");
    site.pass(3, &[1, 2, 3]);
    assert!(site.admits(turn(5, 5)));
}

#[test]
fn a_long_running_conversation_gives_up_its_reservation_on_all_nodes() {
    let mut site = Site::full();
    let overdue = Claim { waited_us: 200 * SECOND, ..turn(4, 20) };
    assert!(!site.admits(overdue.clone()), "nobody has run for long");
    site.pass(400, &[1, 2, 3]);
    assert!(!site.admits(turn(5, 20)));
    assert!(site.admits(overdue));
    std::mem::swap(&mut site.owner, &mut site.other);
    assert_eq!([1, 2, 3].map(|conversation| site.admits(turn(conversation, 21))), [false, true, true]);
}

#[test]
fn the_least_recently_used_conversation_makes_room_for_growth() {
    let mut site = Site::full();
    assert!(site.admits(turn(3, 50)));
    assert_eq!([2, 1].map(|conversation| site.admits(turn(conversation, 21))), [true, false]);
}

#[test]
fn a_conversation_that_was_evicted_queues_again() {
    let mut site = Site { reports_cache: true, ..Site::full() };
    assert!(!site.admits(turn(1, 21)));
}

#[test]
fn a_new_node_continues_with_the_same_reservations() {
    let mut site = Site::full();
    let mut new = Ledger::default();
    site.owner.reservations().cloned().for_each(|reservation| new.restore_reservation(site.now_us, reservation));
    site.owner = new;
    assert_eq!([4, 1].map(|conversation| site.admits(turn(conversation, 21))), [false, true]);
}

#[test]
fn offloaded_tokens_count_in_part() {
    assert_eq!([500, 2_000].map(|held| capacity_tokens(1_000, held)), [1_000, 1_800]);
}

#[test]
fn a_request_that_seems_larger_than_the_cache_waits_only_while_that_is_full() {
    let mut site = Site::default();
    assert!(site.admits(turn(5, 500)));
    assert_eq!(site.live_tokens(), f64::from(CAPACITY / 4));
    assert!(!Site::full().admits(turn(5, 500)));
}

#[test]
fn a_small_first_turn_gives_no_right_to_a_large_second_one() {
    let mut site = Site::full();
    assert!(!site.admits(turn(4, 20)));
    assert!(site.admits(turn(5, 1)));
    assert!(!site.admits(turn(5, 20)));
}

/// The state of a replica that has work.
fn busy(candidate: &Candidate) -> ReplicaState {
    ReplicaState { cached_tokens: candidate.cached_tokens, is_idle: false }
}

#[test]
fn only_moderate_growth_and_cached_prompts_pass_the_queue() {
    for (case, has_reservation, live, cached_tokens, used, expected) in [
        ("grows by half", true, 20_000.0, 0, 80_000.0, true),
        ("grows by more", true, 19_000.0, 0, 80_000.0, false),
        ("is mostly cached", false, 0.0, 24_000, 80_000.0, true),
        ("is partly cached", false, 0.0, 23_000, 80_000.0, false),
        ("exceeds the high watermark", false, 0.0, 24_000, 81_000.0, false),
    ] {
        let state = ReplicaState { cached_tokens, is_idle: false };
        let capacity = CAPACITY.into();
        let room = Room { at: 0, capacity, used, reserved: 0.0, need: 10_000.0, live, was_evicted: false, state };
        assert_eq!(room.admits(&turn(1, 20), has_reservation, 1, 0.0).is_some(), expected, "{case}");
    }
}

#[test]
fn a_conversation_that_is_mostly_cached_keeps_its_reservation() {
    let mut site = Site::full();
    let claim = turn(1, 21);
    let request = Request { tokens: claim.tokens, claim, ..Request::default() };
    for (cached_tokens, expected) in [(24_500, true), (22_000, false)] {
        let candidates = [Candidate { reports_cache: true, cached_tokens, ..candidate(CAPACITY) }];
        assert_eq!(site.owner.admit(site.now_us, &request, &candidates, |_, _, _| false).is_ok(), expected);
    }
}

#[test]
fn a_request_may_use_replicas_with_room() {
    let prefill = Candidate { role: Role::Prefill, ..candidate(1_000) };
    let unknown_capacity = candidate(0);
    let candidates = [candidate(1_000), candidate(CAPACITY), unknown_capacity, prefill];
    let verdict = judge(SECOND, &Reservations::default(), &turn(1, 20), &candidates, vec![1_000.0], busy);
    assert_eq!(verdict.unwrap().allowed, [1, 2]);
}

#[test]
fn a_request_that_seems_larger_than_the_cache_needs_a_quarter_of_it() {
    for (thousands, need) in [(90, 100_000.0), (91, 25_000.0)] {
        let rooms = rooms(&Reservations::default(), &turn(1, thousands), &[candidate(CAPACITY)], busy).unwrap();
        assert_eq!(rooms[0].need, need);
    }
}

mod pulls;

use super::*;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

const BLOCK: u32 = 16;
const SECOND: u64 = 1_000_000;

/// Replicas with a simple index of what each has.
pub(super) struct Fleet {
    pub(super) names: Vec<Arc<str>>,
    pub(super) roles: Vec<Role>,
    /// Replicas at and after this position have no sidecar.
    sidecars: usize,
    pub(super) index: HashMap<Arc<str>, HashSet<u64>>,
}

impl Fleet {
    pub(super) fn new(replicas: usize) -> Self {
        let names: Vec<Arc<str>> = (0..replicas).map(|n| format!("replica-{n}").into()).collect();
        let index = names.iter().map(|name| (Arc::clone(name), HashSet::new())).collect();
        Self { names, roles: vec![Role::Both; replicas], sidecars: usize::MAX, index }
    }

    pub(super) fn candidates(&self, blocks: &[u64]) -> Vec<Candidate> {
        let candidate = |(at, replica): (usize, &Arc<str>)| Candidate {
            replica: Arc::clone(replica),
            role: self.roles[at],
            reports_cache: at < self.sidecars,
            cached_tokens: blocks.iter().take_while(|block| self.index[replica].contains(block)).count() as u32 * BLOCK,
            load_tokens: 0,
            pull: Default::default(),
            slots: Default::default(),
            order: Default::default(),
            capacity_tokens: 0,
        };
        self.names.iter().enumerate().map(candidate).collect()
    }

    pub(super) fn is_cached(&self) -> impl Fn(&str, &str, u64) -> bool {
        |replica, _, block| self.index[replica].contains(&block)
    }

    pub(super) fn store(&mut self, replica: usize, blocks: &[u64]) {
        self.index.get_mut(&self.names[replica]).unwrap().extend(blocks);
    }
}

/// One node in front of a fleet.
struct Pool {
    ledger: Ledger,
    fleet: Fleet,
    now_us: u64,
    last: RequestId,
}

impl Pool {
    fn new(replicas: usize) -> Self {
        Self { ledger: Ledger::default(), fleet: Fleet::new(replicas), now_us: SECOND, last: RequestId::default() }
    }

    /// Sends a prompt of these blocks.
    fn pick(&mut self, blocks: &[u64]) -> Choice {
        self.send(request(blocks), &self.fleet.candidates(blocks))
    }

    fn send(&mut self, request: Request, candidates: &[Candidate]) -> Choice {
        self.last.number += 1;
        let request = Request { id: self.last, ..request };
        let choice = self.ledger.choose(self.now_us, &request, candidates, self.fleet.is_cached()).unwrap();
        self.ledger.assign(self.now_us, choice.assignment(&request, candidates).unwrap());
        choice
    }

    /// Tells how the last request goes on.
    fn update(&mut self, progress: &Progress) {
        self.ledger.update(self.now_us, self.last, progress);
    }

    fn wait(&mut self, us: u64) {
        self.now_us += us;
        self.ledger.maintain(self.now_us, self.fleet.is_cached());
    }

    /// Queued tokens of the first replica.
    fn queued(&mut self) -> f64 {
        self.ledger.work(self.now_us, &self.fleet.names[0]).queued_tokens
    }

    /// Sends 200 new prompts in 20 s to replicas that compute them at once. Returns how many each got.
    fn shares(&mut self) -> Vec<usize> {
        let mut sent = vec![0; self.fleet.names.len()];
        for name in 1_000..1_200 {
            (0..self.fleet.sidecars.min(sent.len())).for_each(|replica| self.report(replica, 0, 0.0));
            let chat = blocks(0, name, 20);
            let replica = self.pick(&chat).replica;
            sent[replica] += 1;
            if replica < self.fleet.sidecars {
                self.fleet.store(replica, &chat);
            }
            self.wait(SECOND / 10);
        }
        sent
    }

    /// Tells the index that a replica has computed these blocks.
    fn computed(&mut self, replica: usize, blocks: &[u64]) {
        self.fleet.store(replica, blocks);
        self.wait(SECOND / 10);
    }

    /// Lets all replicas run ten requests for a minute, and spend most of that time on prefills.
    fn saturate(&mut self, has_counters: bool) {
        for second in (0..60).map(f64::from) {
            self.wait(SECOND);
            let load =
                LoadReport { reported_us: self.now_us, waiting_requests: 0, running_requests: 10, running_tokens: 0.0 };
            let work = WorkCounters { steps: None, generated_tokens: 10.0 * second, computed_tokens: 8_000.0 * second };
            let reading = Reading { load, work: has_counters.then_some(work), ..Reading::default() };
            for name in &self.fleet.names {
                self.ledger.report(name, load);
                self.ledger.read(name, reading);
            }
        }
    }

    fn report(&mut self, replica: usize, waiting_requests: u32, running_tokens: f64) {
        let report = LoadReport { reported_us: self.now_us, waiting_requests, running_requests: 1, running_tokens };
        self.ledger.report(&self.fleet.names[replica], report);
    }
}

pub(super) fn request(blocks: &[u64]) -> Request {
    let tokens = blocks.len() as u32 * BLOCK + 5;
    let prefixes = HashedPrefix::of_blocks(blocks, BLOCK);
    Request { tokens, prefixes, prefix_kind: PrefixKind::AllBlocks, ..Request::default() }
}

/// Blocks of a prompt with its own name and `shared` blocks that others have too.
pub(super) fn blocks(shared: u64, name: u64, own: u64) -> Vec<u64> {
    (0..shared).chain((1..=own).map(|block| name * 1_000_000 + block)).collect()
}

#[test]
fn prefers_the_replica_that_has_the_prompt() {
    for name in 1..20 {
        let mut pool = Pool::new(8);
        let chat = blocks(0, name, 100);
        pool.computed(3, &chat);
        assert_eq!(pool.pick(&chat), Choice { replica: 3, prefill: None, uncached: 5, pulls: false, waited_us: 0 });
    }
}

#[test]
fn a_replica_always_computes_one_token() {
    let mut pool = Pool::new(1);
    let chat = blocks(0, 1, 10);
    pool.computed(0, &chat);
    assert_eq!(pool.send(Request { tokens: 10 * BLOCK, ..request(&chat) }, &pool.fleet.candidates(&chat)).uncached, 1);
}

#[test]
fn parallel_requests_on_a_new_prefix_stay_together() {
    for prefix_kind in [PrefixKind::AllBlocks, PrefixKind::Digests] {
        let mut pool = Pool::new(8);
        let mut ask = |name| {
            let chat = blocks(400, name, 15);
            pool.send(Request { prefix_kind, ..request(&chat) }, &pool.fleet.candidates(&chat)).replica
        };
        assert_eq!((1..=8).map(&mut ask).collect::<HashSet<_>>().len(), 1, "{prefix_kind:?}");
    }
}

#[test]
fn requests_for_two_adapters_share_nothing() {
    let mut pool = Pool::new(2);
    let chat = blocks(0, 1, 100);
    let first = pool.pick(&chat).replica;
    assert_ne!(
        pool.send(Request { adapter: "a".into(), ..request(&chat) }, &pool.fleet.candidates(&chat)).replica,
        first
    );
}

#[test]
fn a_conversation_moves_only_if_that_pays() {
    for (queued_blocks, stays) in [(250, true), (350, false)] {
        let mut pool = Pool::new(2);
        let chat = blocks(0, 1, 100);
        let other = blocks(0, 2, queued_blocks);
        pool.computed(0, &chat);
        pool.send(request(&other), &pool.fleet.candidates(&other)[..1]);
        assert_eq!(pool.pick(&chat).replica == 0, stays, "{queued_blocks} blocks are queued");
    }
}

#[test]
fn a_tier_counts_for_what_it_saves() {
    for (load_tokens, expected) in [(320, 0), (1_120, 1)] {
        let mut pool = Pool::new(2);
        let chat = blocks(0, 1, 100);
        pool.computed(0, &chat);
        pool.computed(1, &chat[..60]);
        let mut candidates = pool.fleet.candidates(&chat);
        candidates[0].load_tokens = load_tokens;
        assert_eq!(pool.send(request(&chat), &candidates).replica, expected);
    }
}

#[test]
fn a_slow_replica_gets_less_until_it_is_fast_again() {
    let mut pool = Pool::new(2);
    // One request at a time, so that no queue shows the difference.
    let mut shares = |first_name: u64, us_per_token: [u64; 2]| {
        let mut sent = [0; 2];
        for name in first_name..first_name + 600 {
            let replica = pool.pick(&blocks(0, name, 250)).replica;
            sent[replica] += usize::from(name >= first_name + 500);
            pool.now_us += 4_005 * us_per_token[replica];
            pool.update(&Progress::FirstToken);
            pool.wait(SECOND / 2);
        }
        sent
    };
    let sent = shares(1, [100, 300]);
    assert!((1..=35).contains(&sent[1]), "the fast replica is idle, but the slow one must be timed: {sent:?}");
    let sent = shares(1_000, [100, 100]);
    assert!(sent[1] >= 45, "{sent:?}");
}

#[test]
fn prefill_replicas_count_their_queue_and_decode_replicas_their_running_tokens() {
    let mut pool = Pool::new(4);
    pool.fleet.roles = vec![Role::Prefill, Role::Prefill, Role::Decode, Role::Decode];
    [900_000.0, 0.0, 50_000.0, 0.0]
        .into_iter()
        .zip(0..)
        .for_each(|(running, replica)| pool.report(replica, 0, running));
    let choices: Vec<Choice> = (1..=8).map(|name| pool.pick(&blocks(0, name, 100))).collect();
    assert!(choices.iter().all(|choice| choice.replica == 3), "{choices:?}");
    assert_eq!(choices.iter().filter(|choice| choice.prefill == Some(0)).count(), 4, "{choices:?}");
    assert_eq!(pool.ledger.work(pool.now_us, &pool.fleet.names[3]).queued_tokens, 0.0);

    let chat = blocks(0, 9, 2_000);
    pool.computed(2, &chat[..1_990]);
    assert_eq!(
        pool.pick(&chat),
        Choice { replica: 2, prefill: None, uncached: 165, pulls: false, waited_us: 0 },
        "a short rest isn't transferred"
    );
}

#[test]
fn new_prompts_are_spread_although_all_begin_alike() {
    let mut pool = Pool::new(4);
    pool.computed(0, &blocks(100, 0, 0));
    let mut sent = [0; 4];
    (1..=200).for_each(|name| sent[pool.pick(&blocks(100, name, 50)).replica] += 1);
    assert!(sent.iter().all(|count| (40..=60).contains(count)), "{sent:?}");
}

#[test]
fn idle_replicas_get_equal_shares_although_one_has_most_system_prompts() {
    let mut pool = Pool::new(2);
    let system = |number: u64| blocks(0, number + 1, 25);
    (0..4).for_each(|number| pool.computed(usize::from(number == 3), &system(number)));
    let mut sent = [0; 2];
    for name in 100..500 {
        let chat = [system(name % 4), blocks(0, name, 3)].concat();
        let replica = pool.pick(&chat).replica;
        sent[replica] += 1;
        pool.fleet.store(replica, &chat);
        pool.wait(SECOND / 20);
    }
    assert!(sent.iter().all(|count| (180..=220).contains(count)), "{sent:?}");
}

#[test]
fn only_a_long_prompt_avoids_the_replica_to_which_conversations_return() {
    for (length, expected) in [(20, 0), (2_000, 1)] {
        let mut pool = Pool::new(2);
        let chat = blocks(0, 1, 10);
        pool.computed(0, &chat);
        for _ in 0..20 {
            pool.send(request(&chat), &pool.fleet.candidates(&chat)[..1]);
        }
        let document = blocks(0, 2, 100);
        pool.send(request(&document), &pool.fleet.candidates(&document)[1..]);
        assert_eq!(pool.pick(&blocks(0, 3, length)).replica, expected, "{length} blocks");
    }
}

#[test]
fn saturated_fleets_recompute_only_what_many_requests_share() {
    for (holders, uses, has_counters, stays) in
        [(1, 0, true, true), (2, 0, true, false), (1, 80, true, false), (1, 0, false, false)]
    {
        let mut pool = Pool::new(4);
        (0..holders).for_each(|replica| pool.computed(replica, &blocks(100, 0, 0)));
        pool.saturate(has_counters);
        for _ in 0..uses {
            pool.pick(&blocks(100, 2, 50));
            pool.update(&Progress::Rejected);
        }
        for replica in 0..holders {
            let queued = blocks(0, 10 + replica as u64, 700);
            pool.send(request(&queued), &pool.fleet.candidates(&queued)[replica..=replica]);
        }
        let replica = pool.pick(&blocks(100, 1, 50)).replica;
        assert_eq!(replica < holders, stays, "{holders} holders, {uses} uses, counters: {has_counters}");
    }
}

#[test]
fn queued_prompts_count_as_far_as_the_index_lacks_them() {
    let mut pool = Pool::new(1);
    let long = blocks(0, 1, 1_000);
    pool.pick(&long);
    assert_eq!(pool.queued(), 16_005.0);
    assert_eq!(pool.ledger.take_working(), []);
    pool.computed(0, &long[..640]);
    assert_eq!(pool.queued(), 5_765.0);
    assert_eq!(pool.ledger.take_working(), pool.fleet.names);
    pool.computed(0, &long);
    assert_eq!((pool.queued(), pool.ledger.take_working()), (0.0, pool.fleet.names));
}

#[test]
fn a_huge_prompt_counts_fully_only_once_its_replica_works_on_it() {
    let mut pool = Pool::new(1);
    let huge = blocks(0, 1, 64_000);
    pool.pick(&huge);
    assert_eq!(pool.queued(), 131_072.0);
    pool.computed(0, &huge[..1_600]);
    assert_eq!(pool.queued(), 998_400.0);
}

#[test]
fn the_first_token_shows_the_token_time_of_a_replica_without_a_sidecar() {
    let mut pool = Pool::new(2);
    pool.fleet.sidecars = 0;
    for (name, replica) in (1..=20).zip([0, 1].into_iter().cycle()) {
        let chat = blocks(0, name, 250);
        pool.send(request(&chat), &pool.fleet.candidates(&chat)[replica..=replica]);
        pool.wait([SECOND / 2, 3 * SECOND / 2][replica]);
        pool.update(&Progress::FirstToken);
    }
    let [fast, slow] = [0, 1].map(|replica| pool.ledger.work(pool.now_us, &pool.fleet.names[replica]).token_time);
    assert!(slow > 1.3 * fast, "{fast} and {slow}");
}

#[test]
fn only_prompts_in_flight_are_ahead_of_a_request() {
    let mut pool = Pool::new(1);
    pool.fleet.sidecars = 0;
    let first = pool.pick(&blocks(0, 1, 100));
    pool.pick(&blocks(0, 2, 10));
    assert_eq!(pool.ledger.tokens_ahead(&pool.fleet.names[0], pool.last), first.uncached);
    // Nobody reports the end of these requests, so they expire.
    pool.wait(15 * SECOND);
    assert_eq!(pool.ledger.tokens_ahead(&pool.fleet.names[0], pool.last), 0);
}

#[test]
fn sent_blocks_count_as_cached_for_a_while() {
    let mut pool = Pool::new(4);
    let chat = blocks(0, 1, 96);
    let first = pool.pick(&chat);
    pool.update(&Progress::FirstToken);
    let next = [chat, vec![7, 8]].concat();
    assert_eq!(pool.pick(&next), Choice { uncached: 2 * BLOCK + 5, ..first });
    pool.wait(31 * SECOND);
    assert_eq!(pool.pick(&next).uncached, 98 * BLOCK + 5);
}

#[test]
fn reports_show_the_load_that_passes_no_node() {
    let mut pool = Pool::new(2);
    for (waiting, running) in [(5, 0.0), (0, 1e6)] {
        for busy in [0, 1] {
            pool.wait(SECOND);
            pool.report(busy, waiting, running);
            pool.report(1 - busy, 0, 0.0);
            let chat = blocks(0, pool.now_us, 30);
            pool.ledger.update(pool.now_us, pool.last, &Progress::Ended);
            let chosen = pool.pick(&chat).replica;
            assert!(chosen == 1 - busy || pool.last.number == 1, "{waiting} {running}");
        }
    }
    // Old reports don't count.
    pool.report(0, 1_000, 0.0);
    pool.wait(60 * SECOND);
    assert_eq!((1..30).map(|name| pool.pick(&blocks(0, name, 1)).replica).collect::<HashSet<_>>().len(), 2);
}

#[test]
fn reports_end_requests_that_the_index_never_shows() {
    let mut pool = Pool::new(1);
    (1..=5).for_each(|name| _ = pool.pick(&blocks(0, name, 10)));
    pool.wait(2 * SECOND);
    pool.report(0, 2, 0.0);
    assert_eq!(pool.queued(), 3.0 * 165.0, "two wait, and one is in progress");
}

#[test]
fn a_prompt_without_its_last_block_counts_for_the_time_that_it_should_take() {
    for is_tokenized_later in [false, true] {
        let mut pool = Pool::new(1);
        let chat = blocks(0, 1, 100);
        let known = Request { tokens: 1_600, prefix_kind: PrefixKind::FirstBlocks, ..request(&chat[..10]) };
        pool.send(known, &pool.fleet.candidates(&chat));
        if is_tokenized_later {
            pool.update(&Progress::Tokenized(request(&chat).prefixes));
        }
        pool.wait(SECOND / 10);
        assert_eq!(pool.queued(), if is_tokenized_later { 1_600.0 } else { 600.0 });
        pool.computed(0, &chat);
        assert_eq!(pool.queued(), 0.0);
    }
}

#[test]
fn there_is_no_choice_without_a_replica_that_answers() {
    let mut pool = Pool::new(1);
    let chat = [1];
    pool.fleet.roles[0] = Role::Prefill;
    for candidates in [Vec::new(), pool.fleet.candidates(&chat)] {
        assert_eq!(pool.ledger.choose(0, &request(&chat), &candidates, |_, _, _| false), None);
    }
}

#[test]
fn the_shortlist_has_the_replica_that_would_be_chosen() {
    let mut pool = Pool::new(200);
    let chat = blocks(0, 1, 100);
    pool.computed(150, &chat);
    let best = pool.ledger.shortlist(pool.now_us, &request(&chat), &pool.fleet.candidates(&chat), 8);
    assert!(best.len() == 8 && best.contains(&150) && best.is_sorted(), "{best:?}");
}

#[test]
fn replicas_without_a_sidecar_get_their_share() {
    for sidecars in 0..=4 {
        let mut pool = Pool::new(4);
        pool.fleet.sidecars = sidecars;
        let sent = pool.shares();
        assert!(sent.iter().all(|count| (40..=60).contains(count)), "{sidecars} sidecars: {sent:?}");
    }
}

#[test]
fn prompts_that_replicas_reject_soon_count_no_more() {
    for is_told in [false, true] {
        let mut pool = Pool::new(4);
        for name in 1..=3 {
            pool.pick(&blocks(0, name, 6_000));
            if is_told {
                pool.update(&Progress::Rejected);
            }
        }
        pool.wait(if is_told { 0 } else { 10 * SECOND });
        let sent = pool.shares();
        assert!(sent.iter().all(|count| (40..=60).contains(count)), "{sent:?}");
        let lost = pool.fleet.names.iter().filter(|name| pool.ledger.take_lost(name)).count();
        assert_eq!(lost, if is_told { 0 } else { 3 });
    }
}

#[test]
fn an_answered_prompt_counts_as_cached_only_until_the_index_has_shown_it() {
    let chat = blocks(0, 1, 64);
    for answer in [Progress::FirstToken, Progress::Ended] {
        for was_indexed in [false, true] {
            let mut pool = Pool::new(1);
            let whole = pool.pick(&chat).uncached;
            pool.update(&answer);
            pool.wait(SECOND / 10);
            if was_indexed {
                pool.computed(0, &chat);
                pool.fleet = Fleet::new(1);
            }
            assert_eq!(pool.pick(&chat).uncached == whole, was_indexed, "{answer:?}");
        }
    }
}

#[test]
fn a_request_counts_until_its_first_token_and_its_end() {
    let mut pool = Pool::new(1);
    pool.pick(&blocks(0, 1, 10));
    let mut work_after = |progress| {
        pool.update(&progress);
        let work = pool.ledger.work(pool.now_us, &pool.fleet.names[0]);
        (work.queued_tokens, work.tracked_tokens)
    };
    let works = [Progress::Tracked, Progress::FirstToken, Progress::Ended, Progress::Tracked].map(&mut work_after);
    assert_eq!(works, [(165.0, 165.0), (0.0, 165.0), (0.0, 0.0), (0.0, 0.0)]);
}

#[test]
fn a_choice_counts_only_if_its_origin_confirms_it() {
    let chat = blocks(0, 1, 10);
    let fleet = Fleet::new(2);
    let request = request(&chat);
    let candidates = fleet.candidates(&chat);
    for confirmed in [None, Some(0), Some(1)] {
        let mut ledger = Ledger::default();
        let choice = ledger.choose(SECOND, &request, &candidates, fleet.is_cached()).unwrap();
        let assigned = confirmed.and_then(|replica| Choice { replica, ..choice }.assignment(&request, &candidates));
        assigned.into_iter().for_each(|assignment| ledger.assign(SECOND, assignment));
        ledger.maintain(3 * SECOND, fleet.is_cached());
        let queued = [0, 1].map(|replica| ledger.work(3 * SECOND, &fleet.names[replica]).queued_tokens);
        assert_eq!(queued, [0, 1].map(|replica| if confirmed == Some(replica) { 165.0 } else { 0.0 }));
    }
}

#[test]
fn an_ended_request_counts_as_cached_only_if_its_origin_has_confirmed_the_choice() {
    let chat = blocks(0, 1, 10);
    for (is_confirmed, expected_uncached) in [(true, 5), (false, 165)] {
        let mut pool = Pool::new(1);
        let first_turn = request(&chat);
        let candidates = pool.fleet.candidates(&chat);
        let choice = pool.ledger.choose(pool.now_us, &first_turn, &candidates, pool.fleet.is_cached()).unwrap();
        if is_confirmed {
            pool.ledger.assign(pool.now_us, choice.assignment(&first_turn, &candidates).unwrap());
        }
        pool.ledger.update(pool.now_us, first_turn.id, &Progress::Ended);
        assert_eq!(pool.pick(&chat).uncached, expected_uncached);
    }
}

#[test]
fn a_replica_that_fails_at_once_gets_no_more_than_its_share() {
    let mut pool = Pool::new(4);
    let mut failed = 0;
    for name in 0..200 {
        if pool.pick(&blocks(0, name, 20)).replica == 0 {
            failed += 1;
            pool.update(&Progress::Failed);
        } else {
            pool.update(&Progress::Ended);
        }
        pool.wait(SECOND / 10);
    }
    assert!(failed <= 55, "{failed}");
}

#[test]
fn agents_with_one_system_prompt_start_on_all_replicas() {
    let mut pool = Pool::new(4);
    let mut started = [0; 4];
    for agent in 0..12 {
        let prompt: Vec<u64> = (1..=200).chain((1..=20).map(|block| 1_000 * (agent + 1) + block)).collect();
        let first_turn = Request { system_prompt_tokens: 200 * BLOCK, ..request(&prompt) };
        let replica = pool.send(first_turn, &pool.fleet.candidates(&prompt)).replica;
        started[replica] += 1;
        pool.computed(replica, &prompt);
    }
    assert!(started.iter().all(|count| (2..=4).contains(count)), "{started:?}");
}

#[test]
fn the_pace_of_a_replica_that_has_lost_its_metrics_is_forgotten() {
    let mut pool = Pool::new(3);
    for second in 0..20 {
        pool.wait(SECOND);
        for (name, rate) in pool.fleet.names.iter().zip([100, 400, 400]) {
            let load =
                LoadReport { reported_us: pool.now_us, waiting_requests: 0, running_requests: 8, running_tokens: 0.0 };
            let work =
                Some(WorkCounters { steps: None, generated_tokens: f64::from(second * rate), computed_tokens: 0.0 });
            pool.ledger.read(
                name,
                Reading {
                    load,
                    work,
                    cache_tokens: None,
                    blocked_requests: 0,
                    max_running: None,
                    adapter_places: None,
                    shared_context_tokens: None,
                },
            );
        }
    }
    assert!(pool.ledger.work(pool.now_us, &pool.fleet.names[0]).token_time > 2.5);
    pool.wait(200 * SECOND);
    assert_eq!(pool.ledger.work(pool.now_us, &pool.fleet.names[0]).token_time, 1.0);
}

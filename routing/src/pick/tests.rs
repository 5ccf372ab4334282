use super::*;
use std::collections::HashSet;

const BLOCK: u32 = 16;
const SECOND: u64 = 1_000_000;

/// Picker with a simple index of what each engine has.
struct Pool {
    picker: Picker,
    names: Vec<Arc<str>>,
    /// Engines at and after this position have no sidecar.
    sidecars: usize,
    index: Vec<HashSet<u64>>,
    now_us: u64,
}

impl Pool {
    fn new(engines: usize) -> Self {
        let names = (0..engines).map(|n| format!("engine-{n}").into()).collect();
        Self {
            picker: Picker::default(),
            names,
            sidecars: usize::MAX,
            index: vec![HashSet::new(); engines],
            now_us: SECOND,
        }
    }

    /// Sends a prompt of these blocks, and returns the chosen engine.
    fn pick(&mut self, blocks: &[u64]) -> Choice {
        self.send(&prompt(blocks))
    }

    fn send(&mut self, prompt: &PromptBlocks) -> Choice {
        let index = &self.index;
        let candidate = |(at, engine): (usize, _)| {
            let cached_blocks = prompt.blocks.iter().take_while(|block| index[at].contains(block)).count() as u32;
            Candidate { engine, reports_cache: at < self.sidecars, cached_blocks, expected_tokens: 0 }
        };
        let candidates: Vec<_> = self.names.iter().enumerate().map(candidate).collect();
        self.picker.pick(self.now_us, prompt, &candidates, |engine, block| index[engine].contains(&block)).unwrap()
    }

    /// Queued tokens of the first engine.
    fn work(&mut self) -> f64 {
        let is_cached = |block| self.index[0].contains(&block);
        let work = self.picker.queue(&self.names[0]).queued_work(self.now_us, 0.0, true, is_cached);
        comparable(&[work]).sum()
    }

    /// Sends 200 new prompts in 20 s to engines that compute them at once. Returns how many each got.
    fn shares(&mut self) -> Vec<usize> {
        let mut sent = vec![0; self.names.len()];
        for name in 1_000..1_200 {
            (0..self.sidecars.min(sent.len())).for_each(|engine| self.report(engine, 0, 0.0));
            let chat = blocks(0, name, 20);
            let engine = self.pick(&chat).engine;
            sent[engine] += 1;
            if engine < self.sidecars {
                self.index[engine].extend(chat);
            }
            self.now_us += SECOND / 10;
        }
        sent
    }

    /// Tells the index that an engine has computed these blocks.
    fn computed(&mut self, engine: usize, blocks: &[u64]) {
        self.index[engine].extend(blocks);
        self.now_us += SECOND;
    }

    fn report(&mut self, engine: usize, waiting_requests: u32, running_tokens: f64) {
        let report = LoadReport { reported_us: self.now_us, waiting_requests, running_tokens, is_idle: false };
        self.picker.report(&self.names[engine], report);
    }
}

fn prompt(blocks: &[u64]) -> PromptBlocks {
    let tokens = blocks.len() as u32 * BLOCK + 5;
    PromptBlocks { tokens, block_tokens: BLOCK, blocks: blocks.into(), is_complete: true, conversation: 0 }
}

/// Blocks of a prompt with its own name and `shared` blocks that others have too.
fn blocks(shared: u64, name: u64, own: u64) -> Vec<u64> {
    (0..shared).chain((1..=own).map(|block| name * 1_000_000 + block)).collect()
}

#[test]
fn prefers_the_engine_that_has_the_prompt() {
    for name in 1..20 {
        let mut pool = Pool::new(8);
        let chat = blocks(0, name, 100);
        pool.computed(3, &chat);
        let choice = pool.pick(&chat);
        assert_eq!((choice.engine, choice.cached_tokens), (3, 100 * BLOCK));
    }
}

#[test]
fn an_engine_always_computes_one_token() {
    let mut pool = Pool::new(1);
    let chat = blocks(0, 1, 10);
    pool.computed(0, &chat);
    let prompt = PromptBlocks { tokens: 10 * BLOCK, ..prompt(&chat) };
    let choice = pool.send(&prompt);
    assert_eq!(choice.cached_tokens, 10 * BLOCK - 1);
}

#[test]
fn a_conversation_stays_although_pickers_do_not_talk() {
    for name in 1..50 {
        let chat = blocks(20, name, 100);
        let chosen: HashSet<usize> = (0..5).map(|_| Pool::new(8).pick(&chat).engine).collect();
        assert_eq!(chosen.len(), 1);
    }
}

#[test]
fn new_prompts_are_spread_although_all_begin_alike() {
    let mut pool = Pool::new(4);
    let system = blocks(100, 0, 0);
    pool.computed(0, &system);
    let mut sent = [0; 4];
    for name in 1..=200 {
        let chat = blocks(100, name, 50);
        let engine = pool.pick(&chat).engine;
        sent[engine] += 1;
        if name % 20 == 0 {
            // The engines have computed everything.
            (0..4).for_each(|engine| pool.computed(engine, &chat));
        }
    }
    assert!(sent.iter().all(|count| (25..=80).contains(count)), "{sent:?}");
}

#[test]
fn idle_engines_get_equal_shares_although_one_has_most_system_prompts() {
    let mut pool = Pool::new(2);
    let system = |number: u64| blocks(0, number + 1, 25);
    (0..4).for_each(|number| pool.computed(usize::from(number == 3), &system(number)));
    let mut sent = [0; 2];
    for name in 100..500 {
        let mut chat = system(name % 4);
        chat.extend(blocks(0, name, 3));
        let engine = pool.pick(&chat).engine;
        sent[engine] += 1;
        pool.index[engine].extend(chat);
        pool.now_us += SECOND / 20;
    }
    assert!(sent.iter().all(|count| (180..=220).contains(count)), "{sent:?}");
}

#[test]
fn busy_fleets_recompute_only_what_many_requests_share() {
    for holders in [1, 2] {
        let mut pool = Pool::new(4);
        let system = blocks(100, 0, 0);
        (0..holders).for_each(|engine| pool.computed(engine, &system));
        for engine in 0..4 {
            let running_tokens = if engine < holders { 460_000.0 } else { 400_000.0 };
            pool.report(engine, 0, running_tokens);
        }
        let engine = pool.pick(&blocks(100, 1, 50)).engine;
        assert_eq!(engine < holders, holders == 1, "{holders} engines have the system prompt: {engine} is chosen");
    }
}

#[test]
fn queued_prompts_count_until_the_index_has_them() {
    let mut pool = Pool::new(2);
    let long = blocks(0, 1, 1_000);
    let busy = pool.pick(&long).engine;
    for name in 2..6 {
        assert_eq!(pool.pick(&blocks(0, name, 50)).engine, 1 - busy);
    }
    pool.computed(busy, &long);
    let others: HashSet<usize> = (10..30).map(|name| pool.pick(&blocks(0, name, 10)).engine).collect();
    assert!(others.contains(&busy));
}

#[test]
fn sent_blocks_count_as_cached_for_a_while() {
    let mut pool = Pool::new(4);
    let chat = blocks(0, 1, 100);
    let first = pool.pick(&chat);
    // The index has only the last block yet: the prompt is no longer queued.
    pool.computed(first.engine, &chat[99..]);
    let mut next = chat.clone();
    next.extend([7, 8]);
    let second = pool.pick(&next);
    assert_eq!((second.engine, second.cached_tokens), (first.engine, 100 * BLOCK));
    pool.now_us += 31 * SECOND;
    assert_eq!(pool.pick(&next).cached_tokens, 0);
}

#[test]
fn reports_show_the_load_of_other_pickers() {
    let mut pool = Pool::new(2);
    for (waiting, running) in [(5, 0.0), (0, 1e6)] {
        for busy in [0, 1] {
            pool.now_us += SECOND;
            pool.report(busy, waiting, running);
            pool.report(1 - busy, 0, 0.0);
            let name = pool.now_us + waiting as u64;
            assert_eq!(pool.pick(&blocks(0, name, 3)).engine, 1 - busy, "{waiting} {running}");
        }
    }
    // Old reports don't count.
    pool.report(0, 1_000, 0.0);
    pool.now_us += 60 * SECOND;
    let chosen: HashSet<usize> = (1..30).map(|name| pool.pick(&blocks(0, name, 1)).engine).collect();
    assert_eq!(chosen.len(), 2);
}

#[test]
fn requests_since_the_report_count_for_other_gateways_too() {
    let mut pool = Pool::new(1);
    pool.pick(&blocks(0, 1, 10));
    assert_eq!(pool.work(), 165.0 + 0.2 * 165.0, "nothing is known of others without reports");
    pool.report(0, 0, 0.0);
    assert_eq!(pool.work(), 2.0 * 165.0);
    pool.now_us += SECOND;
    pool.report(0, 0, 0.0);
    assert_eq!(pool.work(), 165.0);
}

#[test]
fn reports_end_requests_that_the_index_never_shows() {
    let mut pool = Pool::new(1);
    for name in 1..=5 {
        pool.pick(&blocks(0, name, 10));
    }
    pool.now_us += SECOND;
    pool.report(0, 2, 0.0);
    assert_eq!(pool.work(), 3.0 * 165.0, "two wait, and one is in flight");
}

#[test]
fn requests_without_a_known_end_count_until_the_next_report() {
    let mut pool = Pool::new(1);
    pool.report(0, 0, 0.0);
    let chat = blocks(0, 1, 10);
    let prompt = PromptBlocks { is_complete: false, ..prompt(&chat) };
    pool.send(&prompt);
    let completed = pool.send(&prompt);
    pool.picker.update("engine-0", &completed.booking, Progress::Tokenized(&[1, 2].into()));
    assert!(pool.work() > 160.0);
    pool.now_us += SECOND;
    pool.report(0, 0, 0.0);
    assert!(pool.work() > 0.0);
    pool.computed(0, &[2]);
    assert_eq!(pool.work(), 0.0);
}

#[test]
fn engines_keep_their_state_when_the_list_changes() {
    let mut pool = Pool::new(2);
    let busy = pool.pick(&blocks(0, 1, 1_000)).engine;
    pool.names = ["engine-1", "new", "engine-0"].map(Arc::from).into();
    pool.index.push(HashSet::new());
    let name = format!("engine-{busy}");
    for other in 2..20 {
        let chosen = pool.pick(&blocks(0, other, 1)).engine;
        assert_ne!(*pool.names[chosen], *name);
    }
}

#[test]
fn there_is_no_choice_without_candidates() {
    let mut pool = Pool::new(1);
    assert_eq!(pool.picker.pick(0, &prompt(&[1]), &[], |_, _| false), None);
}

#[test]
fn engines_without_a_sidecar_get_their_share() {
    for sidecars in 0..=4 {
        let sent = Pool { sidecars, ..Pool::new(4) }.shares();
        assert!(sent.iter().all(|count| (40..=60).contains(count)), "{sidecars} sidecars: {sent:?}");
    }
}

#[test]
fn prompts_that_engines_reject_soon_count_no_more() {
    for is_told in [false, true] {
        let mut pool = Pool::new(4);
        for name in 1..=3 {
            let choice = pool.pick(&blocks(0, name, 6_000));
            if is_told {
                pool.picker.update(
                    &pool.names[choice.engine],
                    &choice.booking,
                    Progress::Rejected { now_us: pool.now_us },
                );
            }
        }
        if !is_told {
            pool.now_us += 10 * SECOND;
        }
        let sent = pool.shares();
        assert!(sent.iter().all(|count| (40..=60).contains(count)), "{sent:?}");
        assert_eq!(pool.picker.take_lost().len(), if is_told { 0 } else { 3 });
    }
}

#[test]
fn a_request_counts_until_its_first_token_and_its_end() {
    let mut pool = Pool::new(1);
    let booking = pool.pick(&blocks(0, 1, 10)).booking;
    let mut work_after = |progress| {
        pool.picker.update("engine-0", &booking, progress);
        pool.work() / 165.0
    };
    let works = [Progress::Started, Progress::FirstToken, Progress::Ended].map(&mut work_after);
    assert_eq!(works.map(|work| (work * 100.0).round()), [125.0, 25.0, 20.0]);
}

use super::*;
use crate::decode::{Attention, Batch, Event, Removed, Stored};

/// A reporter, and the time.
struct Run {
    reporter: Reporter,
    now: Instant,
}

impl Run {
    fn new() -> Self {
        let now = Instant::now();
        let replica = pb::RegisteredReplica { replica_id: "engine".into(), block_tokens: 2, ..Default::default() };
        let identity = Identity { tenant_id: "t".into(), model_id: "m".into(), replica, ..Identity::default() };
        Self { reporter: Reporter::new(identity, now), now }
    }

    fn update(&mut self, update: &Update) {
        self.reporter.update(update, self.now);
    }

    fn events(&mut self, events: Vec<Event>) {
        self.update(&Update::Events(Batch { events, ..Batch::default() }, Position { number: 1, digest: 0 }));
    }

    /// Answers a registration, which must be the next call.
    fn register(&mut self) -> RegisterRequest {
        let Step::Register(request) = self.reporter.next(self.now) else { panic!("no registration") };
        self.reporter.on_registered(&RegisterResponse { epoch: 1, period: 1, ..Default::default() });
        *request
    }

    /// Takes the next report, at the time when it is due.
    fn report(&mut self) -> ReportRequest {
        loop {
            match self.reporter.next(self.now) {
                Step::Report(report) => return *report,
                Step::Wait(Some(until)) => self.now = until,
                step => panic!("no report: {step:?}"),
            }
        }
    }
}

/// Stores blocks of two tokens with the names `first..`, after the block `parent`.
fn store(first: u64, blocks: u64, parent: Option<u64>) -> Event {
    let hashes: Vec<u64> = (first..first + blocks).collect();
    let tokens = hashes.iter().flat_map(|name| [u32::try_from(*name).unwrap(), 0]).collect();
    Event::Stored(Stored {
        hashes,
        parent,
        tokens,
        block_size: 2,
        attention: Attention::WholePrefix,
        ..Stored::default()
    })
}

fn remove(names: &[u64]) -> Event {
    Event::Removed(Removed { hashes: names.into(), ..Removed::default() })
}

fn hashes(report: &ReportRequest) -> Vec<Bytes> {
    let entries = report.update.iter().flat_map(|update| &update.prefixes);
    let hashes = entries.flat_map(|entry| entry.block_hashes.iter().chain([&entry.prefix_hash]));
    hashes.filter(|hash| !hash.is_empty()).cloned().collect()
}

#[test]
fn nothing_is_sent_before_all_earlier_events_are_known() {
    let mut run = Run::new();
    run.events(vec![store(1, 3, None)]);
    assert_eq!(run.reporter.next(run.now), Step::Wait(None));
    run.update(&Update::Current);
    let request = run.register();
    assert!(request.new_cache);
    assert_eq!(request.replica.unwrap().block_tokens, 2);
    let report = run.report();
    assert_eq!(
        (hashes(&report).len(), report.update.unwrap().prefixes[0].block_token_counts.clone()),
        (3, vec![2, 2, 2])
    );
}

#[test]
fn changes_are_merged() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    run.events(vec![store(1, 3, None)]);
    run.report();
    run.events(vec![remove(&[3]), store(10, 2, None), remove(&[10, 11]), remove(&[2]), store(2, 1, Some(1))]);
    let report = run.report();
    assert_eq!((hashes(&report).len(), report.removed.len(), report.removed[0].prefix_hashes.len()), (0, 1, 1));
    run.events(vec![Event::Cleared, store(1, 1, None)]);
    let report = run.report();
    assert!(report.cleared && report.removed.is_empty() && hashes(&report).len() == 1);
}

#[test]
fn the_rest_of_a_large_cache_follows_without_further_events() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    for round in 0..2 {
        let prompts = 50;
        let first = round * 100_000;
        run.events((0..prompts).map(|prompt| store(first + prompt * 1_000, 1_000, None)).collect());
        let mut reported = hashes(&run.report()).len();
        assert!(reported < 50_000, "one report has room for all blocks");
        while reported < 50_000 {
            reported += hashes(&run.report()).len();
        }
    }
}

#[test]
fn an_engine_that_is_down_leaves_until_it_is_back() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    assert!(!run.report().leaving);
    for _ in 0..2 {
        run.update(&Update::Down);
        assert!(run.report().leaving);
        assert_eq!(run.reporter.next(run.now), Step::Wait(None));
        run.update(&Update::Current);
        assert!(!run.report().leaving);
    }
}

#[test]
fn the_whole_cache_follows_each_loss_of_the_registration() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.events(vec![store(1, 3, None)]);
    for _ in 0..3 {
        assert!(run.register().new_cache);
        let report = run.report();
        assert_eq!((report.sequence, hashes(&report).len()), (1, 3));
        run.reporter.on_forgotten();
    }
}

#[test]
fn the_prompts_in_use_are_repeated_after_each_loss_of_entries() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    for prompts in 1..=2 {
        run.events(vec![store(prompts * 10, 3, None)]);
        run.report();
        run.reporter.set_indexed_entries(prompts * 3 - 1, run.now);
        run.now += Duration::from_secs(10);
        assert_eq!(hashes(&run.report()).len() as u64, prompts * 3);
        run.reporter.set_indexed_entries(prompts * 3, run.now);
    }
}

#[test]
fn an_identity_that_changes_during_a_registration_is_registered_next() {
    let mut run = Run::new();
    run.update(&Update::Current);
    assert!(matches!(run.reporter.next(run.now), Step::Register(_)));
    let mut identity = run.reporter.identity().clone();
    identity.replica.adapters = vec!["sql".into()];
    run.reporter.set_identity(identity);
    run.reporter.on_registered(&RegisterResponse { epoch: 1, period: 1, ..Default::default() });
    assert_eq!(run.register().replica.unwrap().adapters, ["sql"]);
}

#[test]
fn heartbeats_tell_how_long_a_report_is_unanswered() {
    let mut run = Run::new();
    run.update(&Update::Current);
    assert_eq!(run.reporter.heartbeat(None, run.now), None, "not registered");
    run.register();
    run.report();
    let delay_ms = |run: &mut Run| run.reporter.heartbeat(None, run.now).map(|heartbeat| heartbeat.report_delay_ms);
    run.now += Duration::from_secs(2);
    assert_eq!(run.reporter.next(run.now), Step::Wait(None), "an idle engine reports nothing");
    assert_eq!(delay_ms(&mut run), Some(0));
    run.reporter.request_report();
    assert!(matches!(run.reporter.next(run.now), Step::Report(_)));
    run.now += Duration::from_secs(3);
    assert_eq!(delay_ms(&mut run), Some(3_000));
    run.update(&Update::Down);
    assert_eq!(delay_ms(&mut run), None);
}

#[test]
fn after_lost_events_the_cache_is_incomplete_until_the_unknown_blocks_are_gone() {
    let endings: [fn(&mut Run); 5] = [
        |run| run.events(vec![remove(&[196, 197, 198])]),
        |run| run.events(vec![Event::Cleared]),
        |run| run.update(&Update::Restarted),
        |run| run.update(&Update::Events(Batch::default(), Position::default())),
        |run| run.now += Duration::from_secs(3_600),
    ];
    let is_incomplete = |run: &mut Run| run.reporter.heartbeat(None, run.now).unwrap().cache_incomplete;
    for (number, ending) in endings.into_iter().enumerate() {
        let mut run = Run::new();
        run.update(&Update::Current);
        run.register();
        run.events(vec![store(1, 9, None)]);
        assert!(!is_incomplete(&mut run));
        run.update(&Update::Lost);
        run.events(vec![store(100, 100, None), remove(&[5, 6, 7, 8, 9]), remove(&[199])]);
        assert!(is_incomplete(&mut run));
        ending(&mut run);
        assert!(!is_incomplete(&mut run), "ending {number}");
    }
}

#[test]
fn a_prompt_is_reported_from_its_beginning_once_in_each_period() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    run.events(vec![store(1, 3, None), store(10, 2, Some(2)), store(20, 5, None)]);
    run.report();
    run.events(vec![store(4, 1, Some(3))]);
    assert_eq!(hashes(&run.report()).len(), 2, "the block and its parent");
    run.reporter.set_period(7);
    run.events(vec![store(5, 1, Some(4))]);
    let report = run.report();
    assert_eq!(
        (report.period, hashes(&report).len(), report.update.unwrap().prefixes[0].block_hashes.len()),
        (7, 5, 5)
    );
    run.reporter.set_period(1);
    run.events(vec![store(6, 1, Some(5)), store(12, 1, Some(11))]);
    let report = run.report();
    assert_eq!((report.period, hashes(&report).len()), (7, 5), "blocks 5 and 6, and 10 to 12");
    run.reporter.set_period(8);
    run.events(vec![store(7, 1, Some(6))]);
    let report = run.report();
    assert_eq!((report.period, hashes(&report).len()), (8, 7));
}

#[test]
fn an_invalid_registration_is_sent_again_only_after_a_change() {
    let now = Instant::now();
    let mut reporter = Reporter::new(Identity::default(), now);
    reporter.update(&Update::Current, now);
    assert!(matches!(reporter.next(now), Step::Register(_)));
    reporter.on_rejected();
    assert_eq!(reporter.next(now), Step::Wait(None));
    reporter.set_identity(Identity { model_id: "m".into(), ..Identity::default() });
    assert!(matches!(reporter.next(now), Step::Register(_)));
}

#[test]
fn forgotten_blocks_make_the_cache_incomplete() {
    let mut run = Run::new();
    run.reporter.set_max_bytes(100 * 64);
    run.events(vec![store(1, 70, None)]);
    assert!(!run.reporter.is_cache_incomplete(run.now));
    run.events(vec![store(100, 20, None)]);
    assert!(run.reporter.is_cache_incomplete(run.now));
}

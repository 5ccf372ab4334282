use super::*;
use crate::decode::{Attention, Batch, Event, Removed, Stored};
use std::collections::{BTreeMap, BTreeSet};

const TIME_TO_LIVE: Duration = Duration::from_secs(1800);

/// A reporter, and the time.
struct Run {
    reporter: Reporter,
    now: Instant,
}

impl Run {
    fn new() -> Self {
        let now = Instant::now();
        let replica = pb::RegisteredReplica { replica_id: "engine".into(), block_tokens: 2, ..Default::default() };
        let identity = Identity { tenant_id: "t".into(), model_id: "m".into(), replica, started_at: None };
        Self { reporter: Reporter::new(identity, now), now }
    }

    fn update(&mut self, update: &Update) {
        self.reporter.update(update, self.now);
    }

    fn events(&mut self, events: Vec<Event>) {
        self.update(&Update::Events(Batch { events, ..Batch::default() }, Position::default()));
    }

    /// Answers a registration, which must be the next call.
    fn register(&mut self) -> RegisterRequest {
        let Step::Register(request) = self.reporter.next(self.now) else { panic!("no registration") };
        let ttl_ms = u64::try_from(TIME_TO_LIVE.as_millis()).unwrap();
        self.reporter.registered(&RegisterResponse { epoch: 1, ttl_ms, ..Default::default() }, self.now);
        *request
    }

    /// Takes the next report, at the time when it is due, and accepts it.
    fn report(&mut self) -> ReportRequest {
        loop {
            match self.reporter.next(self.now) {
                Step::Report(report) => {
                    self.reporter.accepted(self.now);
                    return *report;
                }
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
fn an_engine_that_is_down_leaves_until_it_is_back() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    assert!(!run.report().leaving);
    run.update(&Update::Down);
    assert!(run.report().leaving);
    assert_eq!(run.reporter.next(run.now), Step::Wait(None));
    run.update(&Update::Current);
    assert!(!run.report().leaving);
}

#[test]
fn heartbeats_tell_how_long_a_report_is_unanswered() {
    let mut run = Run::new();
    run.update(&Update::Current);
    assert_eq!(run.reporter.heartbeat(None, run.now), None, "not registered");
    run.register();
    run.report();
    let delay_ms = |run: &Run| run.reporter.heartbeat(None, run.now).map(|heartbeat| heartbeat.report_delay_ms);
    run.now += Duration::from_secs(2);
    assert!(matches!(run.reporter.next(run.now), Step::Wait(Some(_))));
    assert_eq!(delay_ms(&run), Some(0));
    run.reporter.needs_report(run.now);
    assert!(matches!(run.reporter.next(run.now), Step::Report(_)));
    run.now += Duration::from_secs(3);
    assert_eq!(delay_ms(&run), Some(3_000));
    run.update(&Update::Down);
    assert_eq!(delay_ms(&run), None);
}

#[test]
fn everything_is_sent_again_after_entries_may_have_expired() {
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    run.events(vec![store(1, 3, None)]);
    assert_eq!(hashes(&run.report()).len(), 3);
    run.now += TIME_TO_LIVE / 2;
    assert!(run.register().new_cache);
    assert_eq!(hashes(&run.report()).len(), 3);
}

#[test]
fn all_blocks_are_renewed_in_time_and_evenly() {
    const CHAINS: u64 = 200;
    const BLOCKS: u64 = 50;
    let mut run = Run::new();
    run.update(&Update::Current);
    run.register();
    // All prompts begin with the same blocks.
    run.events(vec![store(1, 10, None)]);
    run.events((1..=CHAINS).map(|chain| store(chain * 1000, BLOCKS, Some(10))).collect());
    let total = run.reporter.map().held();
    let mut reported_at: BTreeMap<Bytes, Instant> = BTreeMap::new();
    let began = run.now;
    let (mut sent, mut largest, mut whole, mut reports) = (0, 0, 0, 0);
    while run.now < began + TIME_TO_LIVE * 3 {
        let report = run.report();
        let hashes = hashes(&report);
        if reported_at.len() == total {
            reports += 1;
            sent += hashes.len();
            largest = largest.max(hashes.len());
            whole += report.update.unwrap().prefixes.iter().map(|entry| entry.block_hashes.len()).sum::<usize>();
        }
        hashes.into_iter().for_each(|hash| _ = reported_at.insert(hash, run.now));
        if reported_at.len() == total {
            let oldest = reported_at.values().min().unwrap();
            assert!(run.now - *oldest < TIME_TO_LIVE / 2, "a block was not renewed for {:?}", run.now - *oldest);
        }
    }
    assert_eq!(reported_at.len(), total);
    // Each block is due eight times in three times to live.
    assert!(sent < total * 10, "{sent} blocks were sent again");
    assert!(whole > 0, "no chain was whole");
    assert!(largest < total / 5, "{largest} blocks in one report");
    assert!(reports <= 3 * 16 + 2, "{reports} reports of an idle engine");
    let distinct: BTreeSet<&Bytes> = reported_at.keys().collect();
    assert_eq!(distinct.len(), total);
}

#[test]
fn an_invalid_registration_is_sent_again_only_after_a_change() {
    let now = Instant::now();
    let mut reporter = Reporter::new(Identity::default(), now);
    reporter.update(&Update::Current, now);
    assert!(matches!(reporter.next(now), Step::Register(_)));
    reporter.rejected();
    assert_eq!(reporter.next(now), Step::Wait(None));
    reporter.set_identity(Identity { model_id: "m".into(), ..Identity::default() });
    assert!(matches!(reporter.next(now), Step::Register(_)));
}

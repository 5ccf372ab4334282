//! The requests that have ended on all nodes.
//!
//! A frontend only queues a [`RequestRecord`]. A dedicated thread processes the records in batches, explains their
//! computed tokens (`history`), writes the access log and the `metrics`, and publishes the records to the other nodes.
//! Each node therefore has the `statistics` of the whole cluster since its own start. No request waits for this thread,
//! and records beyond the queue's limit are dropped.
//!
//! Every second, the thread also counts the requests that are `waiting`, in prefixd (`held`) and at the engines
//! (`engine_waits`).

mod access_log;
mod advice;
mod answer_times;
mod cache_model;
mod changes;
pub mod comparison;
mod engine_errors;
mod engine_waits;
mod evidence;
mod failures;
mod held;
mod histogram;
mod history;
mod metrics;
mod record;
mod round_robin;
mod statistics;
mod summary;
mod trace;
mod unanswered;
mod waiting;

pub use access_log::AccessLog;
pub(crate) use engine_errors::Errors;
pub(crate) use evidence::{Evidence, Outline};
pub(crate) use failures::of_tenant;
pub(crate) use record::{CLIENT_CLOSED, MAX_TEXT_BYTES, NOT_REPORTED, NOT_ROUTED, bounded, is_request_id};
pub use record::{Cause, Computed, FailedAttempt, Pattern, RequestRecord, format_us};
pub use summary::{Advice, CauseRow, Point, Row, Source, Summary, Totals, WaitRow};
pub use trace::{TraceLine, TraceRecorder};
pub(crate) use unanswered::{AtEngine, Destination, Unanswered};

use crate::WaitCause;
use crate::engines::registry::PoolRegistry;
use crate::hit_counts::HitCounts;
use crate::metrics::{RouterMetrics, TokenKind, counters};
use crate::outbox::Outbox;
use answer_times::AnswerTimes;
use bytes::Bytes;
use comparison::Comparisons;
use engine_errors::EngineErrors;
use failures::RecentFailures;
use held::HeldRequests;
use history::{Estimates, PromptHistory};
use metrics::RequestMetrics;
use parking_lot::Mutex;
use prefixd_net::environment;
use prefixd_proto::finding::Finding;
use prefixd_routing_protocols::live::update::Kind;
use prometheus_client::encoding::DescriptorEncoder;
use serde::{Deserialize, Serialize};
use statistics::Statistics;
use std::collections::VecDeque;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use unanswered::UnansweredRequests;
use waiting::{WaitingCounts, WaitingOnNodes};

/// The window of the status summary.
pub const RECENT: Duration = Duration::from_secs(300);
/// Time between two batches.
const INTERVAL: Duration = Duration::from_millis(25);
/// Longest time for which one sample of the waiting requests stands, in case the clock jumps.
const MAX_SAMPLE_INTERVAL_US: u64 = 3_000_000;
/// Memory of a record.
const RECORD_BYTES: usize = 1 << 10;
/// Bytes from which lines go to the access log, or to the other nodes, before their batch has ended.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum wait for the access log at the end of the process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings of the journal.
#[derive(Clone, Debug, Default)]
pub struct JournalConfig {
    /// Name of this node.
    pub node: Arc<str>,
    /// Where this node's requests are logged.
    pub access_log: Option<AccessLog>,
    /// Where the requests to the engines of the default tenant are recorded.
    pub trace: Option<TraceRecorder>,
}

/// A request that has ended at this node.
pub(crate) struct Ended {
    pub(crate) record: RequestRecord,
    /// Set if an engine has computed a prompt that was understood.
    pub(crate) evidence: Option<Box<Evidence>>,
    pub(crate) is_inference: bool,
    /// True if `prompt_tokens` comes from the response.
    pub(crate) has_usage: bool,
    /// The part of the time before the response for which its engine reported no load, in microseconds.
    pub(crate) unreported_us: u64,
}

/// A request record as it is published to peers.
#[derive(Serialize, Deserialize)]
struct Entry {
    record: Arc<RequestRecord>,
    evidence: Option<Box<Evidence>>,
    /// `None` unless the request was for inference.
    estimates: Option<Estimates>,
}

/// The journal of one node.
pub struct Journal {
    config: JournalConfig,
    max_bytes: usize,
    queue: Mutex<Queue>,
    state: Mutex<State>,
    comparisons: Comparisons,
    /// These have locks of their own, so that their readers never wait for a batch.
    engine_errors: Mutex<EngineErrors>,
    predictions: Mutex<HitCounts>,
    has_reported_requests: AtomicBool,
    pub(crate) unanswered: UnansweredRequests,
    pub(crate) held: HeldRequests,
    waiting: Mutex<WaitingOnNodes>,
    started_us: u64,
    pools: Arc<PoolRegistry>,
    router_metrics: Arc<RouterMetrics>,
    outbox: Outbox,
}

#[derive(Default)]
struct Queue {
    own: Vec<Ended>,
    /// Lines of JSON from other nodes, each an [`Entry`].
    heard: Vec<Bytes>,
    bytes: usize,
    dropped: u64,
}

struct State {
    history: PromptHistory,
    statistics: Statistics,
    failures: RecentFailures,
    metrics: RequestMetrics,
    answer_times: AnswerTimes,
    /// When the waiting requests were last counted.
    sampled_us: u64,
    /// The newest first, each with whether it was for inference.
    latest: VecDeque<(Arc<RequestRecord>, bool)>,
    /// The second of the last batch, and the engines' counts of queried and found tokens then.
    read_s: u64,
    engine_counts: [u64; 2],
}

impl Journal {
    /// Starts the thread, which ends when the journal is dropped.
    pub(crate) fn start(
        config: JournalConfig,
        pools: Arc<PoolRegistry>,
        router_metrics: Arc<RouterMetrics>,
        outbox: Outbox,
    ) -> Arc<Self> {
        let memory = pools.config().memory;
        let state = Mutex::new(State {
            history: PromptHistory::new(memory.history_bytes()),
            statistics: Statistics::new(now_s()),
            failures: RecentFailures::default(),
            metrics: RequestMetrics::default(),
            answer_times: AnswerTimes::new(),
            sampled_us: 0,
            latest: VecDeque::new(),
            read_s: 0,
            engine_counts: [0; 2],
        });
        let journal = Arc::new(Self {
            config,
            max_bytes: memory.journal_bytes(),
            queue: Mutex::default(),
            comparisons: Comparisons::new(outbox.clone()),
            engine_errors: Mutex::default(),
            predictions: Mutex::default(),
            has_reported_requests: AtomicBool::new(false),
            unanswered: UnansweredRequests::default(),
            held: HeldRequests::default(),
            waiting: Mutex::default(),
            started_us: now_us(),
            pools,
            state,
            router_metrics,
            outbox,
        });
        let weak = Arc::downgrade(&journal);
        let started = environment::repeat_blocking("journal", INTERVAL, move || {
            let Some(journal) = weak.upgrade() else { return ControlFlow::Break(()) };
            journal.read_queue();
            ControlFlow::Continue(())
        });
        if let Err(error) = started {
            tracing::error!(%error, "can't start the thread that records requests");
        }
        journal
    }

    /// The latest comparison of policies.
    pub(crate) fn comparisons(&self) -> &Comparisons {
        &self.comparisons
    }

    /// Queues a request of this node.
    pub(crate) fn add(&self, ended: Ended) {
        let bytes = RECORD_BYTES + ended.evidence.as_ref().map_or(0, |evidence| evidence.outline.memory_bytes());
        let mut queue = self.queue.lock();
        if queue.bytes < self.max_bytes {
            queue.bytes += bytes;
            queue.own.push(ended);
        } else {
            queue.dropped += 1;
        }
    }

    /// Queues requests of another node. They leave half of the queue to this node's own.
    pub(crate) fn hear(&self, lines: impl Into<Bytes>) {
        let lines = lines.into();
        let mut queue = self.queue.lock();
        if queue.bytes < self.max_bytes / 2 {
            queue.bytes += lines.len();
            queue.heard.push(lines);
        } else {
            queue.dropped += memchr::memchr_iter(b'\n', &lines).count() as u64;
        }
    }

    /// Stores the numbers of another node's waiting requests. Returns `None` if the message is invalid.
    pub(crate) fn hear_waiting(&self, json: &[u8]) -> Option<()> {
        self.waiting.lock().hear(json)
    }

    /// Summarizes a window of at most an hour. It takes up to some milliseconds.
    pub fn summary(&self, window: Duration) -> Summary {
        let waiting = self.waiting.lock().groups();
        let compared_until_s = self.comparisons.plan().map(|plan| plan.end_us / 1_000_000);
        self.state.lock().statistics.summary(now_s(), window.as_secs(), &waiting, compared_until_s)
    }

    /// One finding for each model whose requests currently fail, on any node.
    pub(crate) fn failures(&self) -> Vec<Finding> {
        self.state.lock().failures.failure_findings(now_s())
    }

    /// One finding for each model whose requests wait long or have recently waited long, on any node.
    pub(crate) fn waits(&self) -> Vec<Finding> {
        let waiting = self.waiting.lock().groups();
        self.state.lock().failures.wait_findings(now_s(), &waiting)
    }

    /// The errors of an engine on all nodes, by its name in the records.
    pub(crate) fn errors_of(&self, tenant: &Arc<str>, engine: &Arc<str>) -> Errors {
        self.engine_errors.lock().get(tenant, engine)
    }

    /// The tokens and the predictions of the requests of all nodes, since the start of this node.
    pub fn predictions(&self) -> HitCounts {
        *self.predictions.lock()
    }

    /// True if a request has come through Choose on any node.
    pub(crate) fn has_reported_requests(&self) -> bool {
        self.has_reported_requests.load(Ordering::Relaxed)
    }

    /// The latest requests for inference, the newest first.
    pub fn latest(&self, count: usize) -> Vec<Arc<RequestRecord>> {
        let state = self.state.lock();
        let inferences = state.latest.iter().filter(|(_, is_inference)| *is_inference);
        inferences.take(count).map(|(record, _)| Arc::clone(record)).collect()
    }

    /// The latest request with an id, if it is among the latest, the slowest or the latest failures.
    pub fn find(&self, id: &str) -> Option<Arc<RequestRecord>> {
        let state = self.state.lock();
        let latest = state.latest.iter().map(|(record, _)| record);
        latest.chain(state.statistics.records()).find(|record| record.id == id).cloned()
    }

    /// Writes the queued requests to the access log. It blocks for a limited time.
    pub fn flush(&self) {
        self.read_queue();
        self.outbox.flush();
        if let Some(log) = &self.config.access_log {
            log.writer().flush_until((Instant::now() + FLUSH_TIMEOUT).into_std());
        }
    }

    /// Encodes the metrics of this node's requests.
    ///
    /// # Errors
    /// The encoder fails.
    pub fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        self.state.lock().metrics.encode(encoder)?;
        self.waiting.lock().encode(encoder)?;
        let unwritten = self.config.access_log.as_ref().map_or(0, |log| log.writer().dropped_lines());
        let dropped = [([("by", "journal")], self.queue.lock().dropped), ([("by", "access_log")], unwritten)];
        counters(
            encoder,
            "prefixd_request_records_dropped",
            "Request records dropped by the journal (its queue was full) or by the access_log (writing was slow or \
             failed)",
            dropped,
        )
    }

    fn read_queue(&self) {
        let mut state = self.state.lock();
        let Queue { own, heard, .. } = {
            let mut queue = self.queue.lock();
            let dropped = queue.dropped;
            std::mem::replace(&mut *queue, Queue { dropped, ..Queue::default() })
        };
        let now_s = now_s();
        self.comparisons.watch_keys(state.latest.iter().map(|(record, _)| &**record));
        for lines in heard {
            for entry in serde_json::Deserializer::from_slice(&lines).into_iter::<Entry>().map_while(Result::ok) {
                if let Some(evidence) = &entry.evidence {
                    state.history.hear(&entry.record, evidence);
                }
                self.measure(&entry);
                state.keep(now_s, entry);
            }
        }
        let has_peers = self.outbox.has_subscribers();
        let mut for_log = Vec::new();
        let mut for_peers = Vec::new();
        for mut ended in own {
            ended.record.node = Arc::clone(&self.config.node);
            let estimates = ended.is_inference.then(|| state.explain(now_s, &mut ended));
            if self.config.access_log.is_some() {
                let candidates = std::mem::take(&mut ended.record.candidates);
                append_line(&mut for_log, &ended.record);
                ended.record.candidates = candidates;
            }
            let entry = Entry { record: ended.record.into(), evidence: ended.evidence, estimates };
            // Requests without a valid key would displace those that operators look for.
            let lacks_key = entry.record.status == Some(401) || &*entry.record.method == "OPTIONS";
            if !lacks_key || entry.record.attempts > 0 {
                if has_peers {
                    append_line(&mut for_peers, &entry);
                }
                self.measure(&entry);
                state.keep(now_s, entry);
            }
            if for_log.len().max(for_peers.len()) >= CHUNK_BYTES {
                self.send(std::mem::take(&mut for_log), std::mem::take(&mut for_peers));
            }
        }
        self.send(for_log, for_peers);
        state.latest.truncate(self.max_bytes / RECORD_BYTES);
        if state.read_s != now_s {
            self.count_waiting(&mut state);
            state.begin_second(now_s, &self.router_metrics);
            self.comparisons.check_unanswered(now_us(), &self.unanswered);
        }
    }

    /// Counts the waiting requests of this node, and publishes the counts.
    fn count_waiting(&self, state: &mut State) {
        let now_us = now_us();
        let interval_us = now_us.saturating_sub(state.sampled_us).min(MAX_SAMPLE_INTERVAL_US);
        state.sampled_us = now_us;
        let node = Arc::clone(&self.config.node);
        let mut counts = WaitingCounts { node, started_us: self.started_us, groups: Vec::new() };
        self.held.count(&mut counts);
        engine_waits::sample(now_us, interval_us, &self.unanswered, &state.answer_times, &mut counts);
        let message = self.waiting.lock().set_own(counts);
        if let Some(json) = message {
            self.outbox.publish("", || Kind::Waiting(json));
        }
    }

    /// Passes a request for inference to the counts of errors and predictions, the comparison and the trace.
    fn measure(&self, entry: &Entry) {
        if entry.estimates.is_none() {
            return;
        }
        let record = &entry.record;
        self.has_reported_requests.fetch_or(record.is_reported, Ordering::Relaxed);
        self.engine_errors.lock().add(record);
        if let Some((asked, predicted)) = record.prompt_tokens.zip(record.predicted_tokens) {
            let unreported = entry.evidence.as_ref().map_or(0, |evidence| evidence.unreported_tokens);
            let estimated = if record.is_prediction_estimated { asked } else { unreported }.into();
            let predicted = predicted.saturating_add(unreported).min(asked).into();
            let asked = asked.into();
            *self.predictions.lock() += HitCounts { asked, predicted, estimated, ..HitCounts::default() };
        }
        self.comparisons.add(now_us(), record);
        if let Some(trace) = &self.config.trace {
            trace.record(&self.pools.default_tenant(), &entry.record, entry.evidence.as_deref());
        }
    }

    fn send(&self, for_log: Vec<u8>, for_peers: Vec<u8>) {
        if let Some(log) = self.config.access_log.as_ref().filter(|_| !for_log.is_empty()) {
            log.writer().send(for_log);
        }
        if !for_peers.is_empty() {
            self.outbox.publish_deferred("", || Kind::Journal(for_peers));
        }
    }
}

impl State {
    /// Completes and counts a request for inference of this node.
    fn explain(&mut self, now_s: u64, ended: &mut Ended) -> Estimates {
        let record = &mut ended.record;
        let mut estimates = Estimates::default();
        if let Some(evidence) = &ended.evidence {
            if let Some(tokenized) = evidence.tokenized.get().filter(|_| !ended.has_usage) {
                evidence.correct_length(record, tokenized.tokens);
            }
            estimates = self.history.explain(record, evidence);
        } else if ended.has_usage {
            estimates.round_robin = record.cached_tokens.min(record.prompt_tokens).unwrap_or(0);
            let tokens = record.prompt_tokens.unwrap_or(0) - estimates.round_robin;
            record.computed.push(Computed {
                cause: Cause::New,
                tokens,
                pattern: None,
                detail: "the prompt wasn't examined".to_owned(),
            });
        }
        if ended.unreported_us > 0
            && let Some(wait_us) = self.answer_times.wait_us(now_us(), record)
        {
            record.waits.add(WaitCause::EngineQueue, wait_us.min(ended.unreported_us));
        }
        self.metrics.add(now_s, record, statistics::totals(record, estimates));
        estimates
    }

    fn keep(&mut self, now_s: u64, entry: Entry) {
        if let Some(estimates) = entry.estimates {
            self.statistics.add(now_s, &entry.record, estimates);
            self.failures.add(now_s, &entry.record);
            self.answer_times.add(now_us(), &entry.record);
        }
        self.latest.push_front((entry.record, entry.estimates.is_some()));
    }

    fn begin_second(&mut self, now_s: u64, router_metrics: &RouterMetrics) {
        let [queried, found] =
            [TokenKind::Queried, TokenKind::Found].map(|kind| router_metrics.prompt_tokens(kind).get());
        let [queried_before, found_before] = std::mem::replace(&mut self.engine_counts, [queried, found]);
        self.statistics.add_engine_counts(now_s, queried - queried_before, found - found_before);
        self.metrics.expire(now_s);
        self.read_s = now_s;
    }
}

fn append_line(lines: &mut Vec<u8>, value: &impl Serialize) {
    // These types have no value that JSON lacks.
    _ = serde_json::to_writer(&mut *lines, value);
    lines.push(b'\n');
}

/// Microseconds since the Unix epoch.
pub(crate) fn now_us() -> u64 {
    environment::unix_time().as_micros() as u64
}

fn now_s() -> u64 {
    now_us() / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_routing_protocols::live::{Update, update};
    use prefixd_test_support::fixtures::{live_state_frames, releases};
    use prost::Message;

    #[test]
    fn reads_the_entries_of_released_versions() {
        for release in releases() {
            let mut entries: Vec<Entry> = Vec::new();
            for frame in live_state_frames(&release) {
                if let Some(update::Kind::Journal(line)) = Update::decode(frame.as_slice()).unwrap().kind {
                    entries.push(serde_json::from_slice(&line).unwrap());
                }
            }
            let entry = entries.pop().unwrap();
            assert_eq!(entry.record.id, "fixture");
            assert_eq!(entry.record.cached_tokens, Some(400));
            assert_eq!(entry.record.computed_tokens(), 3);
            assert_eq!(entry.evidence.unwrap().block_tokens, 16);
            assert_eq!(entry.estimates.unwrap().round_robin, 400);
        }
    }

    #[test]
    fn reads_the_comparisons_of_released_versions() {
        for release in releases() {
            let comparisons = Comparisons::new(Outbox::new(1 << 20));
            for frame in live_state_frames(&release) {
                if let Some(update::Kind::Comparison(json)) = Update::decode(frame.as_slice()).unwrap().kind {
                    comparisons.hear(&json).unwrap();
                }
            }
            assert_eq!(comparisons.plan().unwrap().baseline.as_str(), "round-robin");
        }
    }
}

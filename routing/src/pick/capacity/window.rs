//! How many requests a replica should have while others wait in the router.
//!
//! This number is the *window*. It is derived from the length of the engine's own queue, so it respects every limit
//! without knowing which limit applies. It keeps a few requests in that queue, and grows quickly while the queue is
//! empty. Without a current report, the window keeps its last size, and grows if the responses show more
//! [concurrency](crate::pick::concurrency).

use crate::pick::capacity::{Batch, Capacity, Typical};
use crate::pick::concurrency::Concurrency;
use crate::pick::decaying::DecayingSum;
use crate::pick::input::LoadReport;

/// The window of a replica without a queue is the larger of `INITIAL_REQUESTS` and `FAST_GROWTH` times the most
/// requests that it has run at once, unless a known limit of slots caps it.
const INITIAL_REQUESTS: f64 = 32.0;
const FAST_GROWTH: f64 = 2.0;
/// Minimum number of slots that are assumed for a replica without load reports, whose number of slots may be a guess.
const MIN_GUESSED_SLOTS: u32 = 8;
/// Factor by which the window may exceed a known limit, in order to test that limit.
pub(super) const SLOW_GROWTH: f64 = 1.25;
/// The same for the concurrency that the responses of a replica without a current report have shown.
const UNREPORTED_GROWTH: f64 = 1.5;
/// Further requests in the window for each request of another client. An engine shares its time by the requests in its
/// queue, so a fixed window would leave nearly all of it to a client with a backlog. This factor leaves that
/// client less than a tenth.
const PER_FOREIGN_REQUEST: f64 = 10.0;
/// How long the untracked requests of a replica may be the inputs of a request that the router didn't parse.
const SEVERAL_INPUTS_US: u64 = 60_000_000;
/// How long a replica counts as limited after it has reported a queue.
const QUEUE_MEMORY_US: u64 = 4_000_000;
/// Number of consecutive reports with waiting requests after which a queue is more than a burst.
const LASTING_REPORTS: u32 = 8;
/// The engine's own queue gets the requests that arrive in this time, or this share of the started requests if that is
/// more.
const QUEUED_SECONDS: f64 = 0.3;
const QUEUED_SHARE: f64 = 0.0625;
/// Target for the mean time of a step, which leaves a margin below 50 ms between tokens.
const STEP_TARGET_US: f64 = 40_000.0;
/// The target of a slow replica is at least this multiple of the time of an empty step.
const MIN_STEP_FACTOR: f64 = 2.0;
/// Share of a new prompt that counts when the step time is compared with its target. Counting all of it would keep the
/// steps below the target, and counting none of it would keep them above.
const LOOKAHEAD_SHARE: f64 = 0.3;
/// Share of the slots and the memory that can be in use without a notable wait for them.
pub(super) const USABLE_ROOM: f64 = 0.8;

/// The state of the engine's own queue, according to a replica's load reports.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// Recent requests, and their uncached tokens.
    pub(super) sent: DecayingSum<5>,
    pub(super) uncached_tokens: DecayingSum<3>,
    /// Number of tracked answers and of waiting requests at the latest report.
    pub(super) tracked: f64,
    waiting: u32,
    /// Number of requests that were past the queue at the latest report, and the maximum over all reports.
    started: f64,
    most_started: f64,
    /// See [`Capacity::is_limited`].
    limited_until_us: u64,
    /// Number of consecutive reports with waiting requests.
    reports_with_queue: u32,
    /// See [`Capacity::expect_several_inputs`].
    several_inputs_until_us: u64,
}

impl Window {
    pub(super) fn report(&mut self, report: LoadReport, blocked_requests: u32, tracked: f64) {
        let waiting = report.waiting_requests.saturating_sub(blocked_requests);
        // A request that is tracked but that the engine doesn't count, such as that of a slow client, counts as
        // started. It would otherwise take the place of a waiting request in the window.
        let not_waiting = tracked.min(self.tracked) - f64::from(waiting);
        self.started = not_waiting.max(report.running_requests.into());
        self.most_started = self.most_started.max(self.started);
        let has_queue_twice = waiting > 0 && self.waiting > 0;
        let has_long_queue = waiting > report.running_requests;
        if has_queue_twice || has_long_queue {
            self.limited_until_us = report.reported_us + QUEUE_MEMORY_US;
        }
        self.reports_with_queue = if waiting > 0 { self.reports_with_queue.saturating_add(1) } else { 0 };
        self.tracked = tracked;
        self.waiting = waiting;
    }
}

impl Typical {
    /// The longest acceptable time of a step, in computed tokens of a replica with this pace.
    pub(super) fn step_target(&self, pace: f64) -> f64 {
        (STEP_TARGET_US / (pace * self.step_time.token_us())).max(MIN_STEP_FACTOR * self.step_time.fixed())
    }

    /// A request of the mean size.
    fn request(&self) -> Batch {
        Batch { answers: 1.0, prompt_tokens: self.prompt_tokens }
    }
}

impl Capacity {
    /// Answers in flight that the router has sent.
    pub(in crate::pick) fn routed_answers(&self) -> f64 {
        self.tracked.answers + self.unreported.answers
    }

    /// Requests per second that were recently sent to the replica.
    pub(in crate::pick) fn request_rate(&self, now_us: u64) -> f64 {
        self.window.sent.rate(now_us)
    }

    /// Records a request whose prompt wasn't parsed. It may have many inputs, as embeddings do, and the engine counts
    /// each input as a request.
    pub(in crate::pick) fn expect_several_inputs(&mut self, now_us: u64) {
        self.window.several_inputs_until_us = now_us + SEVERAL_INPUTS_US;
    }

    /// Number of the requests of other clients, if the latest report shows a queue; otherwise 0.
    pub(in crate::pick) fn competing_requests(&self, now_us: u64) -> f64 {
        let may_be_own_inputs = now_us < self.window.several_inputs_until_us;
        if self.window.waiting == 0 || may_be_own_inputs { 0.0 } else { self.untracked_answers }
    }

    /// The number of [routed answers](Self::routed_answers) that keeps the replica busy; `None` if the replica has
    /// neither reported its load nor has slots, or if its reports come from several engines. `slots` is
    /// [`crate::pick::Slots::count`].
    pub(in crate::pick) fn window(&self, now_us: u64, slots: u32, concurrency: &Concurrency) -> Option<f64> {
        if self.has_several_engines(now_us) {
            return None;
        }
        let running = match self.report {
            Some(report) if slots > 0 => self.limit_of_slots(report, slots).max(concurrency.streaming()),
            Some(report) => self.limit_of_queue(report),
            None if slots > 0 => slots.max(MIN_GUESSED_SLOTS).into(),
            None => return None,
        };
        Some(self.window_around(now_us, running, concurrency))
    }

    /// The window of the replica if it is believed to run `running` requests at once.
    pub(in crate::pick) fn window_around(&self, now_us: u64, mut running: f64, concurrency: &Concurrency) -> f64 {
        if self.current_report(now_us).is_none() {
            running = running.max(UNREPORTED_GROWTH * concurrency.most_served(now_us));
        }
        let queued = (QUEUED_SECONDS * self.request_rate(now_us)).max(QUEUED_SHARE * self.window.started).max(1.0);
        running + queued + PER_FOREIGN_REQUEST * self.competing_requests(now_us)
    }

    /// The requests that a replica with slots should have past its queue, as of a report.
    fn limit_of_slots(&self, report: LoadReport, slots: u32) -> f64 {
        let running = report.running_requests;
        if running < slots {
            return self.window.started + f64::from(slots - running);
        }
        let were_slots_guessed = running > slots;
        if were_slots_guessed && self.window.waiting == 0 {
            return SLOW_GROWTH * f64::from(running);
        }
        running.into()
    }

    /// The same for a replica without slots.
    fn limit_of_queue(&self, report: LoadReport) -> f64 {
        let Window { waiting, started, most_started, .. } = self.window;
        if !self.is_limited(report.reported_us) {
            let grown = INITIAL_REQUESTS.max(FAST_GROWTH * most_started);
            return grown.min(SLOW_GROWTH * self.last_known_slots().max(started));
        }
        if waiting == 0 { SLOW_GROWTH * started } else { started }
    }

    /// True if the replica was [limited](Self::is_limited) at its latest report, however old.
    pub(in crate::pick) fn was_last_limited(&self) -> bool {
        self.report.is_some_and(|report| self.is_limited(report.reported_us))
    }

    /// True if the replica's steps would stay within their target with a further prompt of `uncached` tokens, and the
    /// replica has slots and memory to spare.
    pub(in crate::pick) fn is_within_target(&self, now_us: u64, uncached: f64, typical: &Typical) -> bool {
        let pace = self.pace(typical).unwrap_or(1.0);
        let batch = self.batch(now_us, typical);
        let mut uncached_tokens = self.window.uncached_tokens;
        uncached_tokens.add(now_us, LOOKAHEAD_SHARE * uncached);
        let prefill_share = uncached_tokens.rate(now_us) * pace * typical.step_time.token_us() / 1e6;
        let step = typical.step_time.fixed() + typical.step_share(batch);
        let room = self.last_known_slots().min(self.typical_answers_that_fit(now_us, typical));
        let is_fast_enough = step < (1.0 - prefill_share) * typical.step_target(pace);
        is_fast_enough && batch.answers < USABLE_ROOM * room
    }

    /// True if the replica has recently had a queue that a new request would join.
    pub(in crate::pick) fn is_limited(&self, now_us: u64) -> bool {
        now_us < self.window.limited_until_us && self.has_adapter_places()
    }

    /// True if requests have been waiting in the replica for several seconds.
    pub(in crate::pick) fn has_lasting_queue(&self, now_us: u64) -> bool {
        self.window.reports_with_queue >= LASTING_REPORTS && now_us < self.window.limited_until_us
    }

    /// True if a further request would wait for a slot or for memory.
    pub(in crate::pick) fn is_full(&self, now_us: u64, typical: &Typical) -> bool {
        let room = self.slots(now_us).min(self.typical_answers_that_fit(now_us, typical));
        self.batch(now_us, typical).answers >= room
    }

    /// [`Capacity::answers_that_fit`] for a request of the mean size.
    pub(super) fn typical_answers_that_fit(&self, now_us: u64, typical: &Typical) -> f64 {
        self.answers_that_fit(now_us, self.batch(now_us, typical), typical.request(), 0.0, typical)
    }

    /// The limit of slots, even if it was observed too long ago for [`Capacity::slots`].
    pub(super) fn last_known_slots(&self) -> f64 {
        self.slots(self.limited_us.unwrap_or(0))
    }
}

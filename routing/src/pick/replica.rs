//! The work of one replica: the prompts that it has yet to compute, and the tokens that its running requests hold.
//!
//! A prompt leaves the queue when its first token arrives, or its request ends. `progress` also infers the end of a
//! prefill from the index or from the elapsed time. Each prefill whose work is known is timed for [`TokenTime`].

mod progress;
mod sent_prefixes;

use crate::pick::capacity::{Capacity, Typical};
use crate::pick::concurrency::Concurrency;
use crate::pick::decaying::DecayingSum;
use crate::pick::input::{Assignment, HashedPrefix, LoadReport, PrefixKind, Progress, RequestId, prefixes_after};
use crate::pick::slots::SlotUse;
use crate::pick::token_time::TokenTime;
use sent_prefixes::SentPrefixes;
use std::collections::VecDeque;

/// Time that a request may need to reach the engine, and that its blocks may need to reach the index.
const TRANSIT_US: u64 = 1_000_000;
/// A replica is mostly idle if more than this share of about `IDLE_REPORTS` recent reports show no work.
const MOSTLY_IDLE_SHARE: f64 = 0.4;
const IDLE_REPORTS: f64 = 8.0;
/// Maximum number of prompts in the queue. Further prompts aren't counted.
const MAX_QUEUED: usize = 4_096;
/// Maximum number of tokens of a failed request that still count as sent. A prompt that is too long must not repel
/// other requests.
const MAX_FAILED_TOKENS: u32 = 8_192;
/// Maximum number of *overdue* prompts that are kept: prompts that have left the queue without proof that they were
/// computed.
const MAX_OVERDUE: usize = 32;

/// Decaying sums of a replica's recent work. A starting node copies them from its peers.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct History {
    /// Tokens of the prompts that were sent to the replica.
    pub sent_tokens: f64,
    /// Total weight of the timed prefills. The weight of a prefill is the square of its tokens.
    pub token_time_weight: f64,
    /// Sum of the microseconds per token of the timed prefills, each multiplied by its weight.
    pub token_time_product: f64,
}

/// A prompt that isn't computed yet, as far as the ledger knows.
#[derive(Clone, Debug)]
pub(super) struct Queued {
    pub(super) assignment: Assignment,
    pub(super) sent_us: u64,
    /// Tokens that remain to be computed.
    remaining: f64,
    /// Leading tokens that the index showed at the latest progress; 0 before any progress.
    indexed_tokens: u32,
    /// Tokens that the replica must compute between `sent_us` and the end of this prefill, including those of the
    /// prompts ahead of it. `None` if that number isn't known, so that the prefill can't be timed.
    timed_tokens: Option<f64>,
    /// True once the prompt no longer counts as work, because the index has shown no progress.
    is_lost: bool,
}

impl Queued {
    fn new(assignment: Assignment, sent_us: u64) -> Self {
        let remaining = f64::from(assignment.uncached);
        Self { assignment, sent_us, remaining, indexed_tokens: 0, timed_tokens: None, is_lost: false }
    }

    pub(super) fn id(&self) -> RequestId {
        self.assignment.request.id
    }

    /// True if the index will show the end of the prefill.
    fn is_visible(&self) -> bool {
        let request = &self.assignment.request;
        self.assignment.reports_cache && request.prefix_kind == PrefixKind::AllBlocks && !request.prefixes.is_empty()
    }

    /// True if the index shows the last block of the prompt.
    fn is_computed(&self, is_cached: impl Fn(&str, u64) -> bool) -> bool {
        let request = &self.assignment.request;
        self.is_visible() && request.prefixes.last().is_some_and(|last| is_cached(&request.adapter, last.hash))
    }

    /// The most tokens that the replica may have to compute for the prompt.
    pub(super) fn max_prefill_tokens(&self) -> u32 {
        let request = &self.assignment.request;
        // After a failed pull, the replica may compute the whole prompt.
        let counted = if self.assignment.pulls { request.tokens } else { self.assignment.uncached };
        // An assignment counts only the beginning of a very long prompt.
        let uncounted = request.claim.tokens.saturating_sub(request.tokens);
        counted.saturating_add(uncounted)
    }
}

/// The ledger's state of one replica.
#[derive(Debug, Default)]
pub(super) struct ReplicaWork {
    /// Hash of the replica's pool and model. Replicas are only compared within a pool.
    pub(super) pool: u64,
    /// Prompts in the order in which the replica computes them.
    queue: VecDeque<Queued>,
    /// Prompts that have left the queue without proof that they were computed, the newest first. Their first token can
    /// still provide a timing sample.
    overdue: VecDeque<Queued>,
    /// Sum of the remaining tokens in the queue.
    remaining: f64,
    /// When the queue will be computed, at the speed that the engine's counters show.
    counted_end_us: u64,
    /// Number of prompts in the queue that begin with a pull.
    pulls: usize,
    /// When the first prompt in the queue was begun, or last made progress.
    progress_us: u64,
    /// When the index was last searched for progress.
    checked_us: u64,
    /// When the replica last received a request.
    pub(super) used_us: u64,
    /// Sequence number of the replica's latest request among all requests of the ledger, for round-robin.
    pub(super) latest_request: u64,
    report: Option<LoadReport>,
    /// Moving average of the share of the reports that show an idle replica.
    idle_share: f64,
    /// Number of requests that were waiting at the time of the report, and that the ledger doesn't know.
    unknown_waiting: u32,
    /// Tokens of the requests that were sent since the report, minus those of the requests that have ended since.
    pub(super) tokens_since_report: f64,
    /// Prompt tokens that prefill replicas have transferred to this replica. Its metrics count them as cache hits.
    /// Reset when it is read.
    pub(super) repeated_tokens: u64,
    pub(super) capacity: Capacity,
    /// True if a prompt was lost before any of its blocks appeared. Reset when it is read.
    pub(super) has_lost_request: bool,
    /// True if the index has shown progress of a prompt. Reset when it is read.
    pub(super) has_computed: bool,
    pub(super) token_time: TokenTime,
    pub(super) slots: SlotUse,
    pub(super) concurrency: Concurrency,
    /// Tokens of the prompts that were recently sent to the replica.
    pub(super) sent_tokens: DecayingSum<20>,
    /// Recent requests that were mostly cached. Such requests can hardly go to another replica.
    pub(super) cached_requests: DecayingSum<20>,
    pub(super) sent_prefixes: SentPrefixes,
}

impl ReplicaWork {
    /// Records a load report, unless a report of the same or a later time is known.
    pub(super) fn report(&mut self, report: LoadReport) {
        if self.report.is_some_and(|old| old.reported_us >= report.reported_us) {
            return;
        }
        self.report = Some(report);
        self.capacity.report(report);
        self.idle_share += (f64::from(report.is_idle()) - self.idle_share) / IDLE_REPORTS;

        let mut sent_before_report = 0_u32;
        let mut arrived_before_report = 0_u32;
        self.tokens_since_report = 0.0;
        for queued in &self.queue {
            if queued.sent_us >= report.reported_us {
                self.tokens_since_report += f64::from(queued.assignment.request.tokens);
                continue;
            }
            sent_before_report += 1;
            if queued.sent_us + TRANSIT_US < report.reported_us {
                arrived_before_report += 1;
            }
        }
        self.unknown_waiting = report.waiting_requests.saturating_sub(sent_before_report);
        // Engines compute prompts in order. Of the prompts that had arrived, one was in progress and the reported
        // number were waiting, so the earlier prompts were finished.
        let finished = arrived_before_report.saturating_sub(report.waiting_requests).saturating_sub(1);
        for _ in 0..finished {
            self.dequeue(0, report.reported_us);
        }
    }

    /// The replica's time for any work, relative to a typical replica.
    ///
    /// The engine's counters are preferred to the timed prefills, because they also cover short prompts, and include no
    /// wait for a slot or for memory.
    pub(super) fn pace(&self, now_us: u64, typical: &Typical, typical_token_time: f64) -> f64 {
        match self.capacity.pace(typical) {
            Some(pace) => pace,
            None => self.capacity.prior_pace(typical) * self.token_time.relative(now_us, typical_token_time),
        }
    }

    fn valid_report(&self, now_us: u64) -> Option<LoadReport> {
        self.report.filter(|report| report.is_valid(now_us))
    }

    /// Tokens that the replica must compute before it begins a new prompt. `mean_uncached` is the assumed size of each
    /// waiting request that is missing from the ledger.
    pub(super) fn queued_tokens(&self, now_us: u64, us_per_token: f64, mean_uncached: f64) -> f64 {
        let mut known_tokens = self.remaining;
        let is_progress_visible = self.queue.front().is_some_and(Queued::is_visible);
        if !is_progress_visible {
            known_tokens -= now_us.saturating_sub(self.progress_us) as f64 / us_per_token;
        }
        let mut unknown_requests = 0;
        if self.valid_report(now_us).is_some() {
            // A request that waits for a transfer delays no other request.
            unknown_requests = self.unknown_waiting.saturating_sub(self.capacity.blocked_requests());
        }
        known_tokens.max(0.0) + f64::from(unknown_requests) * mean_uncached
    }

    /// Adds a prompt to the work that the engine's counters predict. Call it before [`Self::add_new`].
    pub(super) fn expect_prefill(&mut self, now_us: u64, tokens: u32, typical: &Typical) {
        let start_us = if self.queue.is_empty() { now_us } else { self.counted_end_us.max(now_us) };
        let us_per_token = self.capacity.counted_us_per_token(typical).unwrap_or(0.0);
        self.counted_end_us = start_us.saturating_add((f64::from(tokens) * us_per_token) as u64);
    }

    /// The queued tokens for which the index or the engine's counters give evidence. First tokens give none, because a
    /// model may reason for long before its first visible token.
    pub(super) fn proven_queued_tokens(&self, now_us: u64, typical: &Typical) -> f64 {
        if self.queue.front().is_some_and(Queued::is_visible) {
            return self.remaining;
        }
        let Some(us_per_token) = self.capacity.counted_us_per_token(typical) else { return 0.0 };
        self.counted_end_us.saturating_sub(now_us) as f64 / us_per_token
    }

    /// True if the replica has reported being idle, and has received no request since. Unless it is idle at most
    /// reports, it must also have received none shortly before.
    pub(super) fn is_idle(&self, now_us: u64) -> bool {
        let Some(report) = self.valid_report(now_us) else { return false };
        let quiet_us = if self.idle_share > MOSTLY_IDLE_SHARE { 0 } else { TRANSIT_US };
        report.is_idle() && self.used_us + quiet_us < report.reported_us
    }

    /// Tokens that running requests hold in the KV cache; `None` without a valid load report.
    pub(super) fn running_tokens(&self, now_us: u64) -> Option<f64> {
        let report = self.valid_report(now_us)?;
        Some((report.running_tokens + self.tokens_since_report).max(0.0))
    }

    /// Adds a prompt that is being sent now.
    pub(super) fn add_new(&mut self, now_us: u64, assignment: Assignment) {
        self.used_us = now_us;
        self.sent_tokens.add(now_us, f64::from(assignment.request.tokens));
        let is_mostly_cached = assignment.uncached < assignment.request.tokens / 2;
        self.cached_requests.add(now_us, is_mostly_cached.into());
        self.sent_prefixes.remember(now_us, &assignment.request);
        // A pull takes time without computing, and a failed pull adds tokens that aren't assigned.
        let has_pull = assignment.pulls || self.pulls > 0;
        let can_be_timed = !has_pull && self.unknown_waiting == 0;
        self.enqueue(now_us, Queued::new(assignment, now_us), can_be_timed);
    }

    /// Adds a prompt from a peer's snapshot. Its prefill isn't timed, because the replica may have begun it.
    pub(super) fn add_restored(&mut self, now_us: u64, sent_us: u64, assignment: Assignment) {
        self.used_us = now_us;
        self.sent_prefixes.remember(sent_us, &assignment.request);
        self.enqueue(now_us, Queued::new(assignment, sent_us), false);
    }

    /// Appends a prompt to the queue. If `can_be_timed`, its prefill will yield a timing sample.
    fn enqueue(&mut self, now_us: u64, mut queued: Queued, can_be_timed: bool) {
        if self.queue.len() >= MAX_QUEUED {
            return;
        }
        if self.queue.is_empty() {
            self.progress_us = now_us;
        }
        self.remaining += queued.remaining;
        if queued.assignment.pulls {
            self.pulls += 1;
        }
        if can_be_timed {
            queued.timed_tokens = Some(self.remaining);
        }
        self.queue.push_back(queued);
    }

    /// The prompts that aren't computed yet, in their order.
    pub(super) fn queue(&self) -> impl Iterator<Item = &Queued> {
        self.queue.iter()
    }

    /// True if the prompt of a request is in the queue.
    pub(super) fn has(&self, id: RequestId) -> bool {
        self.position(id).is_some()
    }

    /// The prompts that are queued or overdue, and not lost.
    pub(super) fn unanswered_prompts(&self) -> impl Iterator<Item = &Queued> {
        self.queue.iter().chain(self.overdue.iter().filter(|queued| !queued.is_lost))
    }

    /// Uncached tokens of the longest prompt that the replica may be computing: the first queued prompt, or an overdue
    /// prompt. Lost prompts count only with `includes_lost`.
    pub(super) fn longest_prefill(&self, includes_lost: bool) -> u32 {
        let mut longest = self.queue.front().map_or(0, Queued::max_prefill_tokens);
        for overdue in &self.overdue {
            if includes_lost || !overdue.is_lost {
                longest = longest.max(overdue.max_prefill_tokens());
            }
        }
        longest
    }

    /// Records the progress of a request whose prompt this replica computes.
    pub(super) fn update(&mut self, now_us: u64, id: RequestId, progress: &Progress, typical_token_time: f64) {
        match progress {
            Progress::Tokenized(prefixes) => self.set_all_prefixes(id, prefixes),
            Progress::FirstToken => self.record_first_token(now_us, id, typical_token_time),
            Progress::Rejected => self.take_back(now_us, id, 0),
            Progress::Failed => self.take_back(now_us, id, MAX_FAILED_TOKENS),
            Progress::Ended => _ = self.withdraw(now_us, id),
            Progress::Tracked | Progress::Leased | Progress::Untracked => {}
        }
    }

    /// Sets all hashed prefixes of a queued prompt of which only the beginning was known.
    fn set_all_prefixes(&mut self, id: RequestId, prefixes: &[HashedPrefix]) {
        let Some(position) = self.position(id) else { return };
        let Queued { assignment, sent_us, .. } = &mut self.queue[position];
        let cached_tokens = assignment.request.tokens.saturating_sub(assignment.uncached);
        let mut uncached_prefixes = prefixes_after(prefixes, cached_tokens);
        if uncached_prefixes.is_empty() {
            // The last block is always needed, since it shows the end of the prefill.
            uncached_prefixes = &prefixes[prefixes.len().saturating_sub(1)..];
        }
        assignment.request.prefixes = uncached_prefixes.into();
        assignment.request.prefix_kind = PrefixKind::AllBlocks;
        self.sent_prefixes.forget(id);
        self.sent_prefixes.remember(*sent_us, &assignment.request);
    }

    fn record_first_token(&mut self, now_us: u64, id: RequestId, typical_token_time: f64) {
        let mut prompt = self.take_overdue(id);
        if prompt.is_none()
            && let Some(position) = self.position(id)
        {
            prompt = self.dequeue(position, now_us);
        }
        if let Some(prompt) = prompt {
            self.record_prefill(now_us, now_us, &prompt, typical_token_time);
        }
    }

    /// Learns from a prefill that is known to have ended at `ended_us`.
    fn record_prefill(&mut self, now_us: u64, ended_us: u64, prompt: &Queued, typical_token_time: f64) {
        if let Some(tokens) = prompt.timed_tokens {
            let expected_us_per_token = self.token_time.us_per_token(now_us, typical_token_time);
            self.token_time.add(now_us, tokens, ended_us.saturating_sub(prompt.sent_us), expected_us_per_token);
        }
        // The requests that were waiting at the time of the report were ahead of a prompt that was sent later.
        if self.report.is_some_and(|report| prompt.sent_us >= report.reported_us) {
            self.unknown_waiting = 0;
        }
    }

    /// Removes a prompt that may be partially computed. The computed part is unknown, so the prompts behind it can't be
    /// timed.
    fn withdraw(&mut self, now_us: u64, id: RequestId) -> Option<Queued> {
        let Some(position) = self.position(id) else { return self.take_overdue(id) };
        self.cancel_timing_from(position);
        self.dequeue(position, now_us)
    }

    /// Removes a prompt that the replica won't cache. Up to `kept_tokens` of it still count as sent.
    fn take_back(&mut self, now_us: u64, id: RequestId, kept_tokens: u32) {
        if let Some(prompt) = self.withdraw(now_us, id)
            && !prompt.is_lost
        {
            let removed_tokens = prompt.assignment.request.tokens.saturating_sub(kept_tokens);
            self.sent_tokens.remove(now_us, prompt.sent_us, removed_tokens.into());
        }
        self.sent_prefixes.forget(id);
    }

    /// Excludes the prompts at and behind a position in the queue from the timing samples.
    fn cancel_timing_from(&mut self, position: usize) {
        for queued in self.queue.range_mut(position..) {
            queued.timed_tokens = None;
        }
    }

    fn add_overdue(&mut self, queued: Queued) {
        self.overdue.truncate(MAX_OVERDUE - 1);
        self.overdue.push_front(queued);
    }

    fn take_overdue(&mut self, id: RequestId) -> Option<Queued> {
        let position = self.overdue.iter().position(|queued| queued.id() == id)?;
        self.overdue.remove(position)
    }

    fn position(&self, id: RequestId) -> Option<usize> {
        self.queue.iter().position(|queued| queued.id() == id)
    }

    /// Removes a prompt from the queue. If it was the first, the next prompt is assumed to begin at `at_us`.
    fn dequeue(&mut self, position: usize, at_us: u64) -> Option<Queued> {
        let queued = self.queue.remove(position)?;
        if queued.assignment.pulls {
            self.pulls -= 1;
        }
        if queued.assignment.reports_cache && queued.assignment.request.prefix_kind != PrefixKind::Digests {
            self.sent_prefixes.await_index(&queued.assignment.request);
        }
        self.remaining = if self.queue.is_empty() { 0.0 } else { self.remaining - queued.remaining };
        if position == 0 {
            self.progress_us = self.progress_us.max(at_us);
        }
        Some(queued)
    }

    pub(super) fn history(&self, now_us: u64) -> History {
        History {
            sent_tokens: self.sent_tokens.at(now_us),
            token_time_weight: self.token_time.weight.at(now_us),
            token_time_product: self.token_time.product.at(now_us),
        }
    }

    /// Adopts the parts of a peer's history that are based on more requests than this node has seen.
    pub(super) fn merge(&mut self, now_us: u64, other: History) {
        self.sent_tokens.raise(now_us, other.sent_tokens);
        if other.token_time_weight > self.token_time.weight.at(now_us) {
            self.token_time = TokenTime::default();
            self.token_time.weight.raise(now_us, other.token_time_weight);
            self.token_time.product.raise(now_us, other.token_time_product);
        }
    }
}

//! The work of one engine: the prompts that it has yet to compute, and the tokens that its running requests hold.
//!
//! A prompt is computed when its last block appears in the index, or its first token at the gateway. Where neither can be
//! seen, it counts for the time that it should take.

mod order;

use crate::pick::fading::FadingSum;
use crate::pick::input::{Booking, LoadReport, Mark, MarkKind, Request, RequestId};
use crate::pick::order::{DeferredPrompts, MAX_PARTS_IN_FLIGHT, deadline_us};
use crate::pick::pace::Pace;
use crate::pick::slots::SlotUse;
use hashbrown::HashMap;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64;

/// Time after which a request is forgotten whose last block never appeared in the index.
const EXPIRE_US: u64 = 100_000_000;
/// A request counts as lost if nothing waits at the engine and none of its blocks appears for this long, plus the time
/// for its tokens. The engine has probably rejected it.
const LOST_US: u64 = 3_000_000;
const LOST_US_PER_TOKEN: f64 = 50.0;
/// Time that a request may need to reach the engine, and its blocks to reach the index.
const TRANSIT_US: u64 = 1_000_000;
/// Time for which the marks of a prompt count as cached, unless the index takes over.
const REMEMBER_US: u64 = 30_000_000;
/// Shortest interval at which the index is asked for progress.
const PROGRESS_INTERVAL_US: u64 = 10_000;
/// Most prompts in the queue, and most marks that are remembered.
const MAX_QUEUED: usize = 4_096;
const MAX_MARKS: usize = 1 << 15;
/// Most tokens of a failed request that still count as sent. A prompt that is too long must not repel other requests.
const MAX_FAILED_TOKENS: u32 = 8_192;
/// Most overdue prompts that are kept, and for how long.
const MAX_OVERDUE: usize = 32;
const OVERDUE_LIMIT_US: u64 = 600_000_000;

/// What an engine has got and done recently, as sums that decay. A node that starts takes it from its peers.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct History {
    /// Tokens of the prompts that were sent there.
    pub sent_tokens: f64,
    /// Those that weren't cached.
    pub sent_uncached: f64,
    /// Squared tokens of the prefills that were timed.
    pub pace_weight: f64,
    /// Their tokens × microseconds.
    pub pace_product: f64,
}

/// A prompt that isn't computed yet, as far as the ledger knows.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) booking: Booking,
    pub(super) sent_us: u64,
    /// See [`crate::pick::order`].
    deadline_us: u64,
    /// Tokens that the index doesn't show yet.
    remaining: f64,
    /// Leading tokens that it does show, if these are more than were cached.
    shown: u32,
    /// Tokens that the engine had to compute until this prompt's end when it was sent; `None` if that isn't known.
    work: Option<f64>,
}

impl Queued {
    /// True if the index will show the end of the prefill.
    fn is_visible(&self) -> bool {
        let Booking { request, reports_cache, .. } = &self.booking;
        *reports_cache && request.mark_kind == MarkKind::AllBlocks && !request.marks.is_empty()
    }

    fn is_computed(&self, is_cached: impl Fn(&str, u64) -> bool) -> bool {
        let Request { marks, adapter, .. } = &self.booking.request;
        self.is_visible() && marks.last().is_some_and(|last| is_cached(adapter, last.hash))
    }
}

/// Marks of a prompt that an engine has or will have, although the index may not show them.
#[derive(Debug)]
struct SentMarks {
    id: RequestId,
    sent_us: u64,
    keys: Box<[u64]>,
}

/// What a ledger knows of one engine.
#[derive(Debug, Default)]
pub(super) struct EngineWork {
    /// Hash of the engine's pool and model. Engines are only compared within a pool.
    pub(super) pool: u64,
    /// Prompts in the order in which the engine computes them.
    queue: VecDeque<Queued>,
    pub(super) deferred: DeferredPrompts,
    /// The entries of the deferred prompts, until they return to the queue.
    parked: Vec<Queued>,
    /// The latest prompts whose time is over, but whose first token may still tell how long they took.
    overdue: VecDeque<Queued>,
    /// Sum of the remaining tokens in the queue.
    remaining: f64,
    /// Prompts in the queue that begin with a pull.
    pulls: usize,
    /// When the first prompt was begun, or last made progress.
    progress_us: u64,
    checked_us: u64,
    /// When the last prompt was added.
    pub(super) used_us: u64,
    report: Option<LoadReport>,
    /// Requests that waited at the time of the report, and that the ledger doesn't know.
    unknown_waiting: u32,
    /// Tokens of the requests that have come since the report, less those that have ended.
    pub(super) tokens_since_report: f64,
    /// Tokens of the requests whose end a gateway will show.
    pub(super) followed_tokens: f64,
    /// True if a request was lost since this was last reset.
    pub(super) has_lost_request: bool,
    /// True if the index has shown progress of a prompt since this was last reset.
    pub(super) has_computed: bool,
    pub(super) pace: Pace,
    pub(super) slots: SlotUse,
    pub(super) sent_tokens: FadingSum<20>,
    pub(super) sent_uncached: FadingSum<20>,
    /// Number of prompts in `sent_marks` that have each mark.
    mark_counts: HashMap<u64, u32>,
    sent_marks: VecDeque<SentMarks>,
    remembered_marks: usize,
}

impl EngineWork {
    /// Records the newest report. A repeated one changes nothing.
    pub(super) fn report(&mut self, report: LoadReport) {
        if self.report.is_some_and(|old| old.reported_us >= report.reported_us) {
            return;
        }
        self.report = Some(report);
        self.slots.report(report);
        let sent_before = |at_us| self.queue.iter().filter(|queued| queued.sent_us < at_us).count();
        let known = sent_before(report.reported_us);
        let arrived = sent_before(report.reported_us.saturating_sub(TRANSIT_US));
        let slices = MAX_PARTS_IN_FLIGHT * self.deferred.in_engine();
        self.unknown_waiting = report.waiting_requests.saturating_sub((known + slices) as u32);
        let later = self.queue.iter().filter(|queued| queued.sent_us >= report.reported_us);
        self.tokens_since_report = later.map(|queued| f64::from(queued.booking.request.tokens)).sum();
        // Engines work in order: of the prompts that had arrived, only one can be in progress, and those after it wait.
        for _ in 0..arrived.saturating_sub(report.waiting_requests as usize + 1) {
            self.dequeue(0, report.reported_us);
        }
    }

    fn valid_report(&self, now_us: u64) -> Option<LoadReport> {
        self.report.filter(|report| report.is_valid(now_us))
    }

    /// Tokens that the engine has to compute before it begins a new prompt. `mean_uncached` counts for each waiting
    /// request that the ledger doesn't know.
    pub(super) fn queued_tokens(&self, now_us: u64, us_per_token: f64, mean_uncached: f64) -> f64 {
        let unknown = self.valid_report(now_us).map_or(0, |_| self.unknown_waiting);
        let deferred = self.deferred.remaining_tokens(now_us, us_per_token);
        self.tokens_in_queue(now_us, us_per_token) + deferred + f64::from(unknown) * mean_uncached
    }

    fn tokens_in_queue(&self, now_us: u64, us_per_token: f64) -> f64 {
        let is_visible = self.queue.front().is_some_and(Queued::is_visible);
        let computed = if is_visible { 0.0 } else { now_us.saturating_sub(self.progress_us) as f64 / us_per_token };
        (self.remaining - computed).max(0.0)
    }

    /// True if the engine has reported that it has nothing to do, and has got no request since shortly before that.
    pub(super) fn is_idle(&self, now_us: u64) -> bool {
        self.valid_report(now_us)
            .is_some_and(|report| report.is_idle() && self.used_us + TRANSIT_US < report.reported_us)
    }

    /// Tokens that running requests hold in the KV cache; `None` without a load report.
    pub(super) fn running_tokens(&self, now_us: u64) -> Option<f64> {
        self.valid_report(now_us).map(|report| (report.running_tokens + self.tokens_since_report).max(0.0))
    }

    /// Leading tokens of a prompt that the engine will have: `cached_tokens`, and those of the prompts in flight.
    pub(super) fn with_sent_marks(&self, request: &Request, cached_tokens: u32) -> u32 {
        if self.mark_counts.is_empty() {
            return cached_tokens;
        }
        let new = marks_after(&request.marks, cached_tokens);
        let adapter = xxh3_64(request.adapter.as_bytes());
        let sent = new.iter().take_while(|mark| self.mark_counts.contains_key(&(mark.hash ^ adapter)));
        sent.last().map_or(cached_tokens, |mark| mark.tokens)
    }

    /// Adds a prompt. `is_new` is false for one that another node has known for a while.
    pub(super) fn add(&mut self, now_us: u64, sent_us: u64, booking: Booking, is_new: bool, typical_pace: f64) {
        let uncached = f64::from(booking.uncached);
        self.used_us = now_us;
        if is_new {
            self.sent_tokens.add(now_us, f64::from(booking.request.tokens));
            self.sent_uncached.add(now_us, uncached);
        }
        self.remember_marks(sent_us, &booking.request);
        let deadline_us = deadline_us(sent_us, booking.uncached, typical_pace);
        self.enqueue(
            now_us,
            Queued { booking, sent_us, deadline_us, remaining: uncached, shown: 0, work: None },
            is_new,
        );
    }

    /// Puts a prompt at its position in the queue. `is_timed` is false if the engine may have begun it earlier.
    fn enqueue(&mut self, now_us: u64, mut queued: Queued, is_timed: bool) {
        if self.queue.len() >= MAX_QUEUED {
            return;
        }
        if self.queue.is_empty() {
            self.progress_us = now_us;
        }
        self.remaining += queued.remaining;
        let position = self.position_for(queued.deadline_us, queued.booking.order);
        let mut work = self.remaining;
        for later in self.queue.range_mut(position..) {
            work -= later.remaining;
            later.work = later.work.filter(|_| !queued.booking.pulls).map(|tokens| tokens + queued.remaining);
        }
        // A pull takes time without computing, and a failed pull adds tokens that aren't booked.
        let has_pull = queued.booking.pulls || self.pulls > 0;
        self.pulls += usize::from(queued.booking.pulls);
        let is_work_known = is_timed && !has_pull && self.unknown_waiting == 0 && self.deferred.in_engine() == 0;
        queued.work = is_work_known.then_some(work);
        self.queue.insert(position, queued);
    }

    /// The prompts that aren't computed yet.
    pub(super) fn queue(&self) -> impl Iterator<Item = &Queued> {
        self.queue.iter().chain(&self.parked)
    }

    /// Uncached tokens of the longest prompt that the engine may be computing.
    pub(super) fn longest_prefill(&self) -> u32 {
        let unanswered = self.overdue.iter().chain(self.queue.front());
        let uncached = |Queued { booking, .. }: &Queued| {
            // A booking counts only the beginning of a very long prompt.
            let uncounted = booking.request.claim.tokens.saturating_sub(booking.request.tokens);
            // After a failed pull, the engine may compute the whole prompt.
            let counted = if booking.pulls { booking.request.tokens } else { booking.uncached };
            counted.saturating_add(uncounted)
        };
        unanswered.map(uncached).fold(self.deferred.longest_prefill(), u32::max)
    }

    /// True if the prompt of a request is one of them.
    pub(super) fn has(&self, id: RequestId) -> bool {
        self.queue().any(|queued| queued.booking.request.id == id)
    }

    /// Sets all marks of a prompt of which only the beginning was known.
    pub(super) fn tokenized(&mut self, id: RequestId, marks: &[Mark]) {
        let mut all = self.queue.iter_mut().chain(&mut self.parked);
        let Some(Queued { booking, sent_us, .. }) = all.find(|queued| queued.booking.request.id == id) else {
            return;
        };
        let cached_tokens = booking.request.tokens.saturating_sub(booking.uncached);
        let first = (marks.len() - marks_after(marks, cached_tokens).len()).min(marks.len().saturating_sub(1));
        booking.request.marks = marks[first..].into();
        booking.request.mark_kind = MarkKind::AllBlocks;
        let sent_us = *sent_us;
        let request = booking.request.clone();
        self.forget_marks(id);
        self.remember_marks(sent_us, &request);
    }

    /// Records the first token of a request.
    pub(super) fn first_token(&mut self, now_us: u64, id: RequestId, typical_pace: f64) {
        let overdue = self.take_overdue(id);
        if let Some(queued) = overdue.or_else(|| self.dequeue(self.position(id)?, now_us)) {
            self.computed(now_us, now_us, &queued, typical_pace);
        }
    }

    /// Records that a request has ended.
    pub(super) fn ended(&mut self, now_us: u64, id: RequestId) {
        self.withdraw(now_us, id);
    }

    /// Removes a prompt of which an unknown part was computed, so that the later ones tell nothing about the pace.
    fn withdraw(&mut self, now_us: u64, id: RequestId) -> Option<Queued> {
        if self.deferred.remove(id).is_some() {
            return self.unpark(id);
        }
        let Some(position) = self.position(id) else { return self.take_overdue(id) };
        for later in self.queue.iter_mut().skip(position) {
            later.work = None;
        }
        self.dequeue(position, now_us)
    }

    fn take_overdue(&mut self, id: RequestId) -> Option<Queued> {
        let position = self.overdue.iter().position(|queued| queued.booking.request.id == id)?;
        self.overdue.remove(position)
    }

    /// Forgets a request that the engine didn't work on.
    pub(super) fn cancel(&mut self, now_us: u64, id: RequestId) {
        self.take_back(now_us, id, 0);
    }

    /// Forgets a request that the engine failed, except that it was sent there.
    pub(super) fn fail(&mut self, now_us: u64, id: RequestId) {
        self.take_back(now_us, id, MAX_FAILED_TOKENS);
    }

    /// Forgets a request. Up to `kept_tokens` of it still count as sent.
    fn take_back(&mut self, now_us: u64, id: RequestId, kept_tokens: u32) {
        if let Some(Queued { booking, sent_us, .. }) = self.withdraw(now_us, id) {
            self.sent_tokens.remove(now_us, sent_us, booking.request.tokens.saturating_sub(kept_tokens).into());
            self.sent_uncached.remove(now_us, sent_us, booking.uncached.saturating_sub(kept_tokens).into());
        }
        self.forget_marks(id);
    }

    /// Removes the prompts that are computed or lost, and finds out how far the first of the others is. `is_cached` tells
    /// whether the engine has the block of an adapter.
    pub(super) fn advance(&mut self, now_us: u64, typical_pace: f64, is_cached: impl Fn(&str, u64) -> bool) {
        if now_us < self.checked_us + PROGRESS_INTERVAL_US {
            return;
        }
        let checked_us = std::mem::replace(&mut self.checked_us, now_us);
        while let Some(old) = self.sent_marks.front().filter(|old| now_us > old.sent_us + REMEMBER_US) {
            self.forget_marks(old.id);
        }
        while self.overdue.back().is_some_and(|old| now_us > old.sent_us + OVERDUE_LIMIT_US) {
            self.overdue.pop_back();
        }
        // These have passed the first one, which the engine may have rejected.
        while self.queue.get(1).is_some_and(|next| next.is_computed(&is_cached))
            && self.queue.front().is_some_and(|first| !first.is_computed(&is_cached))
        {
            self.dequeue(1, now_us);
        }
        let report = self.valid_report(now_us);
        let us_per_token = self.pace.us_per_token(now_us, typical_pace);
        while let Some(first) = self.queue.front_mut() {
            let id = first.booking.request.id;
            let request = &first.booking.request;
            if !first.is_visible() {
                let due_us = self.progress_us.max(first.sent_us) + (first.remaining * us_per_token) as u64;
                if now_us < due_us {
                    return;
                }
                let overdue = self.dequeue(0, due_us);
                self.overdue.truncate(MAX_OVERDUE - 1);
                if let Some(queued) = overdue {
                    self.overdue.push_front(queued);
                }
                continue;
            }
            let done = request.marks.partition_point(|mark| is_cached(&request.adapter, mark.hash));
            if done == request.marks.len() {
                let seen_us = now_us.midpoint(checked_us.max(first.sent_us));
                if let Some(queued) = self.dequeue(0, seen_us) {
                    self.computed(now_us, seen_us, &queued, typical_pace);
                }
                self.forget_marks(id);
                self.has_computed = true;
                continue;
            }
            let shown = request.marks[..done].last().map_or(0, |mark| mark.tokens);
            if shown > first.shown {
                // The booking may have counted less than the prompt has, or a pull may have failed.
                let tokens = request.marks.last().map_or(0, |last| last.tokens).max(request.tokens);
                let remaining = f64::from(tokens.saturating_sub(shown));
                let is_longer = (tokens > request.tokens || first.booking.pulls) && remaining > first.remaining;
                let remaining = if is_longer { remaining } else { remaining.min(first.remaining) };
                self.remaining += remaining - first.remaining;
                self.progress_us = now_us.midpoint(checked_us.max(first.sent_us));
                first.remaining = remaining;
                first.shown = shown;
                self.has_computed = true;
                if is_longer {
                    for queued in &mut self.queue {
                        queued.work = None;
                    }
                }
                return;
            }
            let active_us = self.progress_us.max(first.sent_us);
            let is_overdue = now_us > active_us + LOST_US + (first.remaining * LOST_US_PER_TOKEN) as u64;
            let is_lost = match report {
                Some(report) if report.is_idle() => report.reported_us > active_us + TRANSIT_US,
                Some(report) => report.waiting_requests == 0 && is_overdue,
                None => is_overdue,
            };
            if !is_lost && now_us <= first.sent_us + EXPIRE_US {
                return;
            }
            // The next one has waited as long.
            let progress_us = self.progress_us;
            match done {
                0 => {
                    self.has_lost_request = true;
                    self.cancel(now_us, id);
                }
                _ => self.ended(now_us, id),
            }
            self.progress_us = progress_us;
        }
    }

    pub(super) fn history(&self, now_us: u64) -> History {
        History {
            sent_tokens: self.sent_tokens.at(now_us),
            sent_uncached: self.sent_uncached.at(now_us),
            pace_weight: self.pace.weight.at(now_us),
            pace_product: self.pace.product.at(now_us),
        }
    }

    /// Takes over the history of a node that has seen more.
    pub(super) fn merge(&mut self, now_us: u64, other: History) {
        self.sent_tokens.raise(now_us, other.sent_tokens);
        self.sent_uncached.raise(now_us, other.sent_uncached);
        if other.pace_weight > self.pace.weight.at(now_us) {
            self.pace = Pace::default();
            self.pace.weight.raise(now_us, other.pace_weight);
            self.pace.product.raise(now_us, other.pace_product);
        }
    }

    /// Learns from a prompt that was seen to be computed at a time.
    fn computed(&mut self, now_us: u64, at_us: u64, queued: &Queued, typical_pace: f64) {
        self.deferred.other_tokens += queued.remaining;
        if let Some(work) = queued.work {
            let expected = self.pace.us_per_token(now_us, typical_pace);
            self.pace.add(now_us, work, at_us.saturating_sub(queued.sent_us), expected);
        }
        // All that waited before it is done too.
        if self.report.is_some_and(|report| queued.sent_us >= report.reported_us) {
            self.unknown_waiting = 0;
        }
    }

    fn position(&self, id: RequestId) -> Option<usize> {
        self.queue.iter().position(|queued| queued.booking.request.id == id)
    }

    fn dequeue(&mut self, position: usize, at_us: u64) -> Option<Queued> {
        let queued = self.queue.remove(position)?;
        self.pulls -= usize::from(queued.booking.pulls);
        self.remaining = if self.queue.is_empty() { 0.0 } else { self.remaining - queued.remaining };
        if position == 0 {
            self.progress_us = self.progress_us.max(at_us);
        }
        Some(queued)
    }

    fn remember_marks(&mut self, sent_us: u64, request: &Request) {
        if request.marks.is_empty() || request.marks.len() > MAX_MARKS {
            return;
        }
        while self.remembered_marks + request.marks.len() > MAX_MARKS
            && let Some(oldest) = self.sent_marks.front()
        {
            self.forget_marks(oldest.id);
        }
        let adapter = xxh3_64(request.adapter.as_bytes());
        let keys: Box<[u64]> = request.marks.iter().map(|mark| mark.hash ^ adapter).collect();
        for key in &keys {
            *self.mark_counts.entry(*key).or_default() += 1;
        }
        self.remembered_marks += keys.len();
        self.sent_marks.push_back(SentMarks { id: request.id, sent_us, keys });
    }

    fn forget_marks(&mut self, id: RequestId) {
        let position = self.sent_marks.iter().position(|sent| sent.id == id);
        let Some(sent) = position.and_then(|position| self.sent_marks.remove(position)) else { return };
        self.remembered_marks -= sent.keys.len();
        for key in &sent.keys {
            match self.mark_counts.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.mark_counts.remove(key),
            }
        }
    }
}

/// The marks beyond a number of tokens.
pub(super) fn marks_after(marks: &[Mark], tokens: u32) -> &[Mark] {
    &marks[marks.partition_point(|mark| mark.tokens <= tokens)..]
}

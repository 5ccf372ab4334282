//! The work of one replica: the prompts that it has yet to compute, and the tokens that its running requests hold.
//!
//! A prefill is complete when its last block appears in the index, or its first token reaches the gateway. If neither
//! is observable, the prefill is assumed to take its estimated time.

use crate::pick::capacity::{Capacity, Typical};
use crate::pick::decaying::DecayingSum;
use crate::pick::input::{Assignment, HashedPrefix, LoadReport, Order, PrefixKind, Request, RequestId};
use crate::pick::order::{Overtaken, deadline_us};
use crate::pick::slots::SlotUse;
use crate::pick::token_time::TokenTime;
use hashbrown::HashMap;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64;

/// Time after which a request is forgotten whose last block never appeared in the index.
const EXPIRE_US: u64 = 100_000_000;
/// A request is considered lost if nothing waits at the replica and none of its blocks appears for this long, plus the
/// time for its tokens. The replica has probably rejected it.
const LOST_US: u64 = 3_000_000;
const LOST_US_PER_TOKEN: f64 = 50.0;
/// Time that a request may need to reach the replica, and its blocks to reach the index.
const TRANSIT_US: u64 = 1_000_000;
/// Time for which the hashed prefixes of a prompt are assumed to be cached, unless the index confirms them earlier.
const REMEMBER_US: u64 = 30_000_000;
/// Shortest interval at which the index is asked for progress.
const PROGRESS_INTERVAL_US: u64 = 10_000;
/// Maximum number of prompts in the queue, and of hashed prefixes that are remembered.
const MAX_QUEUED: usize = 4_096;
const MAX_PREFIXES: usize = 1 << 15;
/// Maximum number of tokens of a failed request that still count as sent. A prompt that is too long must not repel
/// other requests.
const MAX_FAILED_TOKENS: u32 = 8_192;
/// Maximum number of overdue prompts that are kept, and for how long.
const MAX_OVERDUE: usize = 32;
const OVERDUE_LIMIT_US: u64 = 600_000_000;

/// Decaying sums of a replica's recent work. A starting node copies them from its peers.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct History {
    /// Tokens of the prompts that were sent there.
    pub sent_tokens: f64,
    /// Squared tokens of the prefills that were timed.
    pub token_time_weight: f64,
    /// Their tokens × microseconds.
    pub token_time_product: f64,
}

/// A prompt that isn't computed yet, as far as the ledger knows.
#[derive(Clone, Debug)]
pub(super) struct Queued {
    pub(super) assignment: Assignment,
    pub(super) sent_us: u64,
    /// See [`crate::pick::order`].
    deadline_us: u64,
    /// Tokens that the index doesn't show yet.
    remaining: f64,
    /// Leading tokens that have appeared in the index, if more than were cached initially.
    shown: u32,
    /// Tokens that the replica had to compute until this prompt's end when it was sent; `None` if that isn't known.
    work: Option<f64>,
    /// True once the prompt no longer counts as work, because the index has shown no progress.
    is_lost: bool,
}

impl Queued {
    fn new(assignment: Assignment, sent_us: u64, deadline_us: u64) -> Self {
        let remaining = f64::from(assignment.uncached);
        Self { assignment, sent_us, deadline_us, remaining, shown: 0, work: None, is_lost: false }
    }

    /// True if the index will show the end of the prefill.
    fn is_visible(&self) -> bool {
        let Assignment { request, reports_cache, .. } = &self.assignment;
        *reports_cache && request.prefix_kind == PrefixKind::AllBlocks && !request.prefixes.is_empty()
    }

    fn is_computed(&self, is_cached: impl Fn(&str, u64) -> bool) -> bool {
        let Request { prefixes, adapter, .. } = &self.assignment.request;
        self.is_visible() && prefixes.last().is_some_and(|last| is_cached(adapter, last.hash))
    }
}

/// Hashed prefixes of a prompt that a replica has or will have, although the index may not show them.
#[derive(Debug)]
struct SentPrefixes {
    id: RequestId,
    sent_us: u64,
    keys: Box<[u64]>,
}

/// The ledger's state of one replica.
#[derive(Debug, Default)]
pub(super) struct ReplicaWork {
    /// Hash of the replica's pool and model. Replicas are only compared within a pool.
    pub(super) pool: u64,
    /// Prompts in the order in which the replica computes them.
    queue: VecDeque<Queued>,
    /// Recent prompts that have exceeded their estimated time. Their first token can still provide a timing sample.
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
    /// Position of its latest request among all requests of the ledger.
    pub(super) latest_request: u64,
    report: Option<LoadReport>,
    /// Requests that waited at the time of the report, and that the ledger doesn't know.
    unknown_waiting: u32,
    /// Tokens of the requests that have come since the report, less those that have ended.
    pub(super) tokens_since_report: f64,
    /// Prompt tokens that prefill replicas have transferred to the replica since this was last reset. Its metrics count
    /// them as cache hits.
    pub(super) repeated_tokens: u64,
    pub(super) capacity: Capacity,
    /// True if a request was lost since this was last reset.
    pub(super) has_lost_request: bool,
    /// True if the index has shown progress of a prompt since this was last reset.
    pub(super) has_computed: bool,
    pub(super) token_time: TokenTime,
    pub(super) slots: SlotUse,
    pub(super) sent_tokens: DecayingSum<20>,
    /// Recent requests that were mostly cached. Such requests can hardly go to another replica.
    pub(super) cached_requests: DecayingSum<20>,
    /// Number of prompts in `sent_prefixes` that have each hashed prefix.
    prefix_counts: HashMap<u64, u32>,
    sent_prefixes: VecDeque<SentPrefixes>,
    remembered_prefixes: usize,
}

impl ReplicaWork {
    /// Records the newest report. Duplicates are ignored.
    pub(super) fn report(&mut self, report: LoadReport) {
        if self.report.is_some_and(|old| old.reported_us >= report.reported_us) {
            return;
        }
        self.report = Some(report);
        self.capacity.report(report);
        let sent_before = |at_us| self.queue.iter().filter(|queued| queued.sent_us < at_us).count();
        let known = sent_before(report.reported_us);
        let arrived = sent_before(report.reported_us.saturating_sub(TRANSIT_US));
        self.unknown_waiting = report.waiting_requests.saturating_sub(known as u32);
        let later = self.queue.iter().filter(|queued| queued.sent_us >= report.reported_us);
        self.tokens_since_report = later.map(|queued| f64::from(queued.assignment.request.tokens)).sum();
        // Replicas work in order: of the prompts that had arrived, only one can be in progress, and those after it wait.
        for _ in 0..arrived.saturating_sub(report.waiting_requests as usize + 1) {
            self.dequeue(0, report.reported_us);
        }
    }

    /// The replica's time for any work, relative to a typical replica. Its counters also cover short prompts, and unlike
    /// its first tokens, they include no wait for room.
    pub(super) fn pace(&self, now_us: u64, typical: &Typical, typical_token_time: f64) -> f64 {
        let by_first_tokens =
            || self.capacity.prior_pace(typical) * self.token_time.relative(now_us, typical_token_time);
        self.capacity.pace(typical).unwrap_or_else(by_first_tokens)
    }

    fn valid_report(&self, now_us: u64) -> Option<LoadReport> {
        self.report.filter(|report| report.is_valid(now_us))
    }

    /// Tokens that the replica has to compute before it begins a new prompt. `mean_uncached` is the assumed size of each
    /// waiting request that is missing from the ledger. A request that waits for a transfer delays no other.
    pub(super) fn queued_tokens(&self, now_us: u64, us_per_token: f64, mean_uncached: f64) -> f64 {
        let unknown = self
            .valid_report(now_us)
            .map_or(0, |_| self.unknown_waiting.saturating_sub(self.capacity.blocked_requests()));
        self.tokens_in_queue(now_us, us_per_token) + f64::from(unknown) * mean_uncached
    }

    fn tokens_in_queue(&self, now_us: u64, us_per_token: f64) -> f64 {
        let is_visible = self.queue.front().is_some_and(Queued::is_visible);
        let computed = if is_visible { 0.0 } else { now_us.saturating_sub(self.progress_us) as f64 / us_per_token };
        (self.remaining - computed).max(0.0)
    }

    /// True if the replica has reported being idle, and has received no request since shortly before the report.
    pub(super) fn is_idle(&self, now_us: u64) -> bool {
        self.valid_report(now_us)
            .is_some_and(|report| report.is_idle() && self.used_us + TRANSIT_US < report.reported_us)
    }

    /// Tokens that running requests hold in the KV cache; `None` without a load report.
    pub(super) fn running_tokens(&self, now_us: u64) -> Option<f64> {
        self.valid_report(now_us).map(|report| (report.running_tokens + self.tokens_since_report).max(0.0))
    }

    /// Leading tokens of a prompt that the replica will have: `cached_tokens`, and those of the prompts in flight.
    pub(super) fn with_sent_prefixes(&self, request: &Request, cached_tokens: u32) -> u32 {
        if self.prefix_counts.is_empty() {
            return cached_tokens;
        }
        let new = prefixes_after(&request.prefixes, cached_tokens);
        let adapter = xxh3_64(request.adapter.as_bytes());
        let sent = new.iter().take_while(|prefix| self.prefix_counts.contains_key(&(prefix.hash ^ adapter)));
        sent.last().map_or(cached_tokens, |prefix| prefix.tokens)
    }

    /// Adds a prompt that is being sent now.
    pub(super) fn add_new(&mut self, now_us: u64, assignment: Assignment, deadline_us: u64) {
        self.used_us = now_us;
        self.sent_tokens.add(now_us, f64::from(assignment.request.tokens));
        let is_mostly_cached = assignment.uncached < assignment.request.tokens / 2;
        self.cached_requests.add(now_us, is_mostly_cached.into());
        self.remember_prefixes(now_us, &assignment.request);
        // A pull takes time without computing, and a failed pull adds tokens that aren't assigned.
        let has_pull = assignment.pulls || self.pulls > 0;
        let can_be_timed = !has_pull && self.unknown_waiting == 0;
        self.enqueue(now_us, Queued::new(assignment, now_us, deadline_us), can_be_timed);
    }

    /// Adds a prompt from a peer's snapshot. Its prefill isn't timed, because the replica may have begun it.
    pub(super) fn add_restored(&mut self, now_us: u64, sent_us: u64, assignment: Assignment, deadline_us: u64) {
        self.used_us = now_us;
        self.remember_prefixes(sent_us, &assignment.request);
        self.enqueue(now_us, Queued::new(assignment, sent_us, deadline_us), false);
    }

    /// Puts a prompt at its position in the queue. If `can_be_timed`, its prefill will yield a timing sample.
    fn enqueue(&mut self, now_us: u64, mut queued: Queued, can_be_timed: bool) {
        if self.queue.len() >= MAX_QUEUED {
            return;
        }
        if self.queue.is_empty() {
            self.progress_us = now_us;
        }
        self.remaining += queued.remaining;
        let position = self.position_for(queued.deadline_us, queued.assignment.order);
        let mut work = self.remaining;
        for later in self.queue.range_mut(position..) {
            work -= later.remaining;
            later.work = later.work.filter(|_| !queued.assignment.pulls).map(|tokens| tokens + queued.remaining);
        }
        self.pulls += usize::from(queued.assignment.pulls);
        queued.work = can_be_timed.then_some(work);
        self.queue.insert(position, queued);
    }

    /// Position in the queue for a prompt with this deadline. The first prompt has begun, and is never interrupted.
    fn position_for(&self, deadline_us: u64, order: Order) -> usize {
        if order != Order::Priority {
            return self.queue.len();
        }
        let later = self.queue.iter().skip(1).rev().take_while(|queued| queued.deadline_us > deadline_us);
        self.queue.len() - later.count()
    }

    /// The work that a request with `tokens` uncached tokens would overtake. Its deadline counts from `start_us`.
    pub(super) fn overtaken(&self, start_us: u64, tokens: u32, typical_token_time: f64, order: Order) -> Overtaken {
        let deadline_us = deadline_us(start_us, tokens, typical_token_time);
        let mut overtaken = Overtaken::default();
        for queued in self.queue.range(self.position_for(deadline_us, order)..) {
            overtaken.prompts += 1.0;
            overtaken.tokens += queued.remaining;
        }
        overtaken
    }

    /// The prompts that aren't computed yet.
    pub(super) fn queue(&self) -> impl Iterator<Item = &Queued> {
        self.queue.iter()
    }

    /// Number of these prompts and of the overdue prompts.
    pub(super) fn unanswered_prompts(&self) -> usize {
        self.queue.len() + self.overdue.iter().filter(|queued| !queued.is_lost).count()
    }

    /// Uncached tokens of the longest prompt that the replica may be computing.
    pub(super) fn longest_prefill(&self, includes_lost: bool) -> u32 {
        let overdue = self.overdue.iter().filter(|queued| includes_lost || !queued.is_lost);
        let unanswered = overdue.chain(self.queue.front());
        let uncached = |Queued { assignment, .. }: &Queued| {
            // An assignment counts only the beginning of a very long prompt.
            let uncounted = assignment.request.claim.tokens.saturating_sub(assignment.request.tokens);
            // After a failed pull, the replica may compute the whole prompt.
            let counted = if assignment.pulls { assignment.request.tokens } else { assignment.uncached };
            counted.saturating_add(uncounted)
        };
        unanswered.map(uncached).max().unwrap_or(0)
    }

    /// True if the prompt of a request is one of them.
    pub(super) fn has(&self, id: RequestId) -> bool {
        self.queue().any(|queued| queued.assignment.request.id == id)
    }

    /// Sets all hashed prefixes of a prompt of which only the beginning was known.
    pub(super) fn tokenized(&mut self, id: RequestId, prefixes: &[HashedPrefix]) {
        let Some(position) = self.position(id) else { return };
        let Queued { assignment, sent_us, .. } = &mut self.queue[position];
        let cached_tokens = assignment.request.tokens.saturating_sub(assignment.uncached);
        let first =
            (prefixes.len() - prefixes_after(prefixes, cached_tokens).len()).min(prefixes.len().saturating_sub(1));
        assignment.request.prefixes = prefixes[first..].into();
        assignment.request.prefix_kind = PrefixKind::AllBlocks;
        let sent_us = *sent_us;
        let request = assignment.request.clone();
        self.forget_prefixes(id);
        self.remember_prefixes(sent_us, &request);
    }

    /// Records the first token of a request.
    pub(super) fn first_token(&mut self, now_us: u64, id: RequestId, typical_token_time: f64) {
        let overdue = self.take_overdue(id);
        if let Some(queued) = overdue.or_else(|| self.dequeue(self.position(id)?, now_us)) {
            self.computed(now_us, now_us, &queued, typical_token_time);
        }
    }

    /// Records that a request has ended.
    pub(super) fn ended(&mut self, now_us: u64, id: RequestId) {
        self.withdraw(now_us, id);
    }

    /// Removes a partially computed prompt. The computed share is unknown, so the prompts behind it yield no timing
    /// samples.
    fn withdraw(&mut self, now_us: u64, id: RequestId) -> Option<Queued> {
        let Some(position) = self.position(id) else { return self.take_overdue(id) };
        for later in self.queue.iter_mut().skip(position) {
            later.work = None;
        }
        self.dequeue(position, now_us)
    }

    fn add_overdue(&mut self, queued: Queued) {
        self.overdue.truncate(MAX_OVERDUE - 1);
        self.overdue.push_front(queued);
    }

    fn take_overdue(&mut self, id: RequestId) -> Option<Queued> {
        let position = self.overdue.iter().position(|queued| queued.assignment.request.id == id)?;
        self.overdue.remove(position)
    }

    /// Forgets a request that the replica didn't work on.
    pub(super) fn cancel(&mut self, now_us: u64, id: RequestId) {
        self.take_back(now_us, id, 0);
    }

    /// Forgets a request that the replica failed, except that it was sent there.
    pub(super) fn fail(&mut self, now_us: u64, id: RequestId) {
        self.take_back(now_us, id, MAX_FAILED_TOKENS);
    }

    /// Forgets a request. Up to `kept_tokens` of it still count as sent.
    fn take_back(&mut self, now_us: u64, id: RequestId, kept_tokens: u32) {
        if let Some(Queued { assignment, sent_us, is_lost: false, .. }) = self.withdraw(now_us, id) {
            self.sent_tokens.remove(now_us, sent_us, assignment.request.tokens.saturating_sub(kept_tokens).into());
        }
        self.forget_prefixes(id);
    }

    /// Removes the prompts that are computed or lost, and updates the progress of the first remaining prompt.
    /// `is_cached` returns whether the replica has the block of an adapter.
    pub(super) fn advance(&mut self, now_us: u64, typical_token_time: f64, is_cached: impl Fn(&str, u64) -> bool) {
        if now_us < self.checked_us + PROGRESS_INTERVAL_US {
            return;
        }
        let checked_us = std::mem::replace(&mut self.checked_us, now_us);
        while let Some(old) = self.sent_prefixes.front().filter(|old| now_us > old.sent_us + REMEMBER_US) {
            self.forget_prefixes(old.id);
        }
        while self.overdue.back().is_some_and(|old| now_us > old.sent_us + OVERDUE_LIMIT_US) {
            self.overdue.pop_back();
        }
        // These prompts have overtaken the first prompt, which the replica may have rejected.
        while self.queue.get(1).is_some_and(|next| next.is_computed(&is_cached))
            && self.queue.front().is_some_and(|first| !first.is_computed(&is_cached))
        {
            self.dequeue(1, now_us);
        }
        let report = self.valid_report(now_us);
        let us_per_token = self.token_time.us_per_token(now_us, typical_token_time);
        while let Some(first) = self.queue.front_mut() {
            let id = first.assignment.request.id;
            let request = &first.assignment.request;
            if !first.is_visible() {
                let due_us = self.progress_us.max(first.sent_us) + (first.remaining * us_per_token) as u64;
                if now_us < due_us {
                    return;
                }
                if let Some(queued) = self.dequeue(0, due_us) {
                    self.add_overdue(queued);
                }
                continue;
            }
            let done = request.prefixes.partition_point(|prefix| is_cached(&request.adapter, prefix.hash));
            if done == request.prefixes.len() {
                let seen_us = now_us.midpoint(checked_us.max(first.sent_us));
                if let Some(queued) = self.dequeue(0, seen_us) {
                    self.computed(now_us, seen_us, &queued, typical_token_time);
                }
                self.forget_prefixes(id);
                self.has_computed = true;
                continue;
            }
            let shown = request.prefixes[..done].last().map_or(0, |prefix| prefix.tokens);
            if shown > first.shown {
                // The assignment may have counted less than the prompt has, or a pull may have failed.
                let tokens = request.prefixes.last().map_or(0, |last| last.tokens).max(request.tokens);
                let remaining = f64::from(tokens.saturating_sub(shown));
                let is_longer = (tokens > request.tokens || first.assignment.pulls) && remaining > first.remaining;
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
            let lost = Queued { work: None, is_lost: true, ..first.clone() };
            // The next prompt has waited equally long.
            let progress_us = self.progress_us;
            match done {
                0 => {
                    self.has_lost_request = true;
                    self.cancel(now_us, id);
                }
                _ => self.ended(now_us, id),
            }
            self.progress_us = progress_us;
            self.add_overdue(lost);
        }
    }

    pub(super) fn history(&self, now_us: u64) -> History {
        History {
            sent_tokens: self.sent_tokens.at(now_us),
            token_time_weight: self.token_time.weight.at(now_us),
            token_time_product: self.token_time.product.at(now_us),
        }
    }

    /// Takes over the history of a node that has seen more.
    pub(super) fn merge(&mut self, now_us: u64, other: History) {
        self.sent_tokens.raise(now_us, other.sent_tokens);
        if other.token_time_weight > self.token_time.weight.at(now_us) {
            self.token_time = TokenTime::default();
            self.token_time.weight.raise(now_us, other.token_time_weight);
            self.token_time.product.raise(now_us, other.token_time_product);
        }
    }

    /// Learns from a prompt that was seen to be computed at a time.
    fn computed(&mut self, now_us: u64, at_us: u64, queued: &Queued, typical_token_time: f64) {
        if let Some(work) = queued.work {
            let expected = self.token_time.us_per_token(now_us, typical_token_time);
            self.token_time.add(now_us, work, at_us.saturating_sub(queued.sent_us), expected);
        }
        // All that waited before it is done too.
        if self.report.is_some_and(|report| queued.sent_us >= report.reported_us) {
            self.unknown_waiting = 0;
        }
    }

    fn position(&self, id: RequestId) -> Option<usize> {
        self.queue.iter().position(|queued| queued.assignment.request.id == id)
    }

    fn dequeue(&mut self, position: usize, at_us: u64) -> Option<Queued> {
        let queued = self.queue.remove(position)?;
        self.pulls -= usize::from(queued.assignment.pulls);
        self.remaining = if self.queue.is_empty() { 0.0 } else { self.remaining - queued.remaining };
        if position == 0 {
            self.progress_us = self.progress_us.max(at_us);
        }
        Some(queued)
    }

    fn remember_prefixes(&mut self, sent_us: u64, request: &Request) {
        if request.prefixes.is_empty() || request.prefixes.len() > MAX_PREFIXES {
            return;
        }
        while self.remembered_prefixes + request.prefixes.len() > MAX_PREFIXES
            && let Some(oldest) = self.sent_prefixes.front()
        {
            self.forget_prefixes(oldest.id);
        }
        let adapter = xxh3_64(request.adapter.as_bytes());
        let keys: Box<[u64]> = request.prefixes.iter().map(|prefix| prefix.hash ^ adapter).collect();
        for key in &keys {
            *self.prefix_counts.entry(*key).or_default() += 1;
        }
        self.remembered_prefixes += keys.len();
        self.sent_prefixes.push_back(SentPrefixes { id: request.id, sent_us, keys });
    }

    fn forget_prefixes(&mut self, id: RequestId) {
        let position = self.sent_prefixes.iter().position(|sent| sent.id == id);
        let Some(sent) = position.and_then(|position| self.sent_prefixes.remove(position)) else { return };
        self.remembered_prefixes -= sent.keys.len();
        for key in &sent.keys {
            match self.prefix_counts.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.prefix_counts.remove(key),
            }
        }
    }
}

/// The hashed prefixes beyond a number of tokens.
pub(super) fn prefixes_after(prefixes: &[HashedPrefix], tokens: u32) -> &[HashedPrefix] {
    &prefixes[prefixes.partition_point(|prefix| prefix.tokens <= tokens)..]
}

//! Work that is queued on one engine, estimated from its reports, from the index, and from the requests that this picker sent there.
//! The index tells when a request's prompt is computed: its last block appears.

use crate::pick::input::{Candidate, LoadReport, PromptBlocks};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Weight of a token that a running request holds in the KV cache, compared with a token that is to be computed.
const RUNNING_WEIGHT: f64 = 0.05;
/// Weight of the uncached tokens sent recently, for an engine without reports.
const SENT_UNCACHED_WEIGHT: f64 = 0.2;
/// Time constant with which they fade.
const SENT_FADE_US: f64 = 20e6;
/// Time after which a request is forgotten whose last block never appeared in the index.
const EXPIRE_US: u64 = 100_000_000;
/// A request counts as lost if nothing waits at the engine and none of its blocks appears for this long, plus the time
/// for its tokens. The engine has probably rejected it.
const LOST_US: u64 = 3_000_000;
const LOST_US_PER_TOKEN: f64 = 50.0;
/// Time that a request may need to reach the engine, and its blocks to reach the index.
const TRANSIT_US: u64 = 1_000_000;
/// Most tokens that count for a request whose end can't be seen, so that one that the engine rejects does little harm.
const MAX_UNSEEN_TOKENS: f64 = 8_192.0;
/// Time for which sent blocks count as cached although the index doesn't have them yet.
const REMEMBER_US: u64 = 30_000_000;
/// Interval at which the index is asked for the progress of the oldest request.
const PROGRESS_INTERVAL_US: u64 = 20_000;
/// Most blocks that are remembered for one engine.
const MAX_SENT_BLOCKS: usize = 1 << 17;

/// What the picker has counted for a request.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct Booking {
    pub(super) request_id: u64,
    pub(super) sent_us: u64,
    /// Tokens of the prompt.
    pub(super) tokens: f64,
    /// Those that the engine has to compute.
    pub(super) uncached: f64,
}

/// Tokens of work that a new request would find on an engine.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(super) struct Work {
    /// What the index and the engine's reports show; `None` if there are neither.
    pub(super) observed: Option<f64>,
    /// True if that includes a load report.
    pub(super) has_report: bool,
    /// What this picker has sent there, which can be compared between all engines.
    pub(super) sent: f64,
}

/// Request whose prompt isn't computed yet, as far as the picker knows.
#[derive(Debug)]
struct Sent {
    booking: Booking,
    /// When it was sent, or last made progress.
    active_us: u64,
    /// Blocks that it has to compute. Empty if the last one is unknown: then the request counts until the next report.
    blocks: Arc<[u64]>,
    /// Number of blocks that were cached before.
    cached_blocks: usize,
    /// Tokens that the index doesn't show yet.
    remaining_tokens: f64,
}

/// Sum of tokens that fade with time.
#[derive(Copy, Clone, Debug, Default)]
struct FadingSum {
    sum: f64,
    at_us: u64,
}

impl FadingSum {
    fn at(&self, now_us: u64) -> f64 {
        self.sum * (-(now_us.saturating_sub(self.at_us) as f64) / SENT_FADE_US).exp()
    }

    fn add(&mut self, now_us: u64, tokens: f64) {
        *self = Self { sum: self.at(now_us) + tokens, at_us: now_us };
    }

    /// Takes back what is left of tokens that were added earlier.
    fn remove(&mut self, now_us: u64, added_us: u64, tokens: f64) {
        let remaining = Self { sum: tokens, at_us: added_us }.at(now_us);
        *self = Self { sum: (self.at(now_us) - remaining).max(0.0), at_us: now_us };
    }
}

/// Estimate of the work that is queued on one engine.
#[derive(Debug, Default)]
pub(super) struct EngineQueue {
    report: Option<LoadReport>,
    /// Requests in the order in which they were sent.
    queue: VecDeque<Sent>,
    /// Length of the queue at the time of the report; `None` until the first choice after it.
    queued_at_report: Option<usize>,
    /// True if a request that was sent after the report is done. Engines work in order, so all that waited then is done too.
    reported_queue_drained: bool,
    /// Requests sent since the report.
    since_report: VecDeque<Booking>,
    /// Prompt tokens of the requests that gateways show to be in flight.
    pub(super) in_flight_tokens: f64,
    /// True if a request was lost since this was last reset.
    pub(super) has_lost_request: bool,
    /// Uncached tokens sent recently.
    sent_uncached: FadingSum,
    /// Tokens of the prompts sent recently.
    sent_tokens: FadingSum,
    progress_checked_us: u64,
    /// When each block was sent, and the requests in order, to forget them again.
    sent_blocks: HashMap<u64, u64>,
    sent_prompts: VecDeque<(Booking, Box<[u64]>)>,
    /// Blocks in `sent_prompts`.
    remembered_blocks: usize,
}

impl EngineQueue {
    /// Records the newest report. A repeated one changes nothing.
    pub(super) fn report(&mut self, report: LoadReport) {
        if self.report.is_some_and(|old| old.reported_us >= report.reported_us) {
            return;
        }
        self.report = Some(report);
        self.queued_at_report = None;
        self.reported_queue_drained = false;
        self.queue.retain(|sent| !sent.blocks.is_empty() || sent.booking.sent_us >= report.reported_us);
        // Engines work in order: of the requests sent before, only one can be in flight, and those after it wait.
        let unfinished = report.waiting_requests as usize + 1;
        self.queue.drain(..self.sent_before(report.reported_us).saturating_sub(unfinished));
        while self.since_report.front().is_some_and(|booking| booking.sent_us < report.reported_us) {
            self.since_report.pop_front();
        }
    }

    /// Estimates the work that a new request would find here. `is_cached` tells whether the engine has a block.
    pub(super) fn queued_work(
        &mut self,
        now_us: u64,
        mean_uncached: f64,
        reports_cache: bool,
        is_cached: impl FnMut(u64) -> bool,
    ) -> Work {
        if !reports_cache {
            self.queue.clear();
        }
        if !self.queue.is_empty() && now_us >= self.progress_checked_us + PROGRESS_INTERVAL_US {
            self.progress_checked_us = now_us;
            self.update_progress(now_us, is_cached);
        }
        let own: f64 = self.queue.iter().map(|sent| sent.remaining_tokens).sum();
        let sent = SENT_UNCACHED_WEIGHT * self.sent_uncached.at(now_us) + RUNNING_WEIGHT * self.in_flight_tokens;
        let Some(report) = self.valid_report(now_us) else {
            return Work { observed: reports_cache.then_some(own), has_report: false, sent };
        };
        let before = self.sent_before(report.reported_us);
        let at_report = *self.queued_at_report.get_or_insert(before);
        // When the requests that this picker had there are done, so are those of others.
        let share = match at_report {
            _ if self.reported_queue_drained => 0.0,
            0 => 1.0,
            _ => before as f64 / at_report as f64,
        };
        let others = f64::from(report.waiting_requests) - at_report as f64;
        let others = others.max(0.0) * share * mean_uncached;
        // Other gateways have the same reports and choose alike: they have probably sent as much since then.
        let others_since_report: f64 = self.queue.iter().skip(before).map(|sent| sent.remaining_tokens).sum();
        let since_report: f64 = self.since_report.iter().map(|booking| booking.tokens).sum();
        let observed = own + others + others_since_report + RUNNING_WEIGHT * (report.running_tokens + since_report);
        Work { observed: Some(observed), has_report: true, sent }
    }

    /// Number of requests in the queue that were sent before this time.
    fn sent_before(&self, at_us: u64) -> usize {
        self.queue.iter().take_while(|sent| sent.booking.sent_us < at_us).count()
    }

    fn valid_report(&self, now_us: u64) -> Option<LoadReport> {
        self.report.filter(|report| report.is_valid(now_us))
    }

    /// Removes requests whose prompt is computed, and asks how far the oldest of the others is.
    fn update_progress(&mut self, now_us: u64, mut is_cached: impl FnMut(u64) -> bool) {
        let report = self.valid_report(now_us);
        while let Some(first) = self.queue.front_mut() {
            let booking = first.booking;
            if first.blocks.last().is_some_and(|last| is_cached(*last)) {
                self.reported_queue_drained |= self.report.is_some_and(|report| booking.sent_us >= report.reported_us);
            } else {
                let new = first.blocks.get(first.cached_blocks..).unwrap_or(&[]);
                let done = new.partition_point(|block| is_cached(*block));
                let remaining_tokens = booking.uncached * (1.0 - done as f64 / new.len().max(1) as f64);
                if remaining_tokens < first.remaining_tokens {
                    first.active_us = now_us;
                }
                first.remaining_tokens = remaining_tokens;
                let is_overdue = now_us > first.active_us + LOST_US + (remaining_tokens * LOST_US_PER_TOKEN) as u64;
                let is_lost = match report {
                    Some(report) if report.is_idle => report.reported_us > first.active_us + TRANSIT_US,
                    Some(report) => report.waiting_requests == 0 && is_overdue,
                    None => is_overdue,
                };
                if !is_lost && now_us <= booking.sent_us + EXPIRE_US {
                    return;
                }
                if done == 0 && !new.is_empty() {
                    self.has_lost_request = true;
                    self.take_back(now_us, &booking);
                }
            }
            self.queue.pop_front();
        }
    }

    fn take_back(&mut self, now_us: u64, booking: &Booking) {
        self.sent_uncached.remove(now_us, booking.sent_us, booking.uncached);
        self.sent_tokens.remove(now_us, booking.sent_us, booking.tokens);
        self.since_report.retain(|other| other.request_id != booking.request_id);
    }

    /// Records that the prompt of a request is computed.
    pub(super) fn computed(&mut self, booking: &Booking) {
        self.queue.retain(|sent| sent.booking.request_id != booking.request_id);
    }

    /// Forgets a request that the engine didn't work on.
    pub(super) fn cancel(&mut self, now_us: u64, booking: &Booking) {
        self.computed(booking);
        self.take_back(now_us, booking);
        let position = self.sent_prompts.iter().rposition(|(other, _)| other.request_id == booking.request_id);
        if let Some((booking, blocks)) = position.and_then(|position| self.sent_prompts.remove(position)) {
            self.forget_blocks(booking.sent_us, &blocks);
        }
    }

    /// Tokens of the prompts that were sent here recently.
    pub(super) fn sent_tokens(&self, now_us: u64) -> f64 {
        self.sent_tokens.at(now_us)
    }

    /// Number of leading blocks that the engine has or will have: `cached_blocks` of the index, and those that were sent there.
    pub(super) fn with_sent_blocks(&self, now_us: u64, blocks: &[u64], cached_blocks: u32) -> u32 {
        let is_sent = |block: &&u64| self.sent_blocks.get(block).is_some_and(|sent| now_us <= sent + REMEMBER_US);
        let rest = blocks.get(cached_blocks as usize..).unwrap_or(&[]);
        cached_blocks + rest.iter().take_while(is_sent).count() as u32
    }

    /// Records a request that was sent to the engine. Returns what was counted for it.
    pub(super) fn send(&mut self, mut booking: Booking, prompt: &PromptBlocks, candidate: &Candidate<'_>) -> Booking {
        let (now_us, cached_blocks) = (booking.sent_us, candidate.cached_blocks as usize);
        if prompt.blocks.is_empty() {
            booking.tokens = booking.tokens.min(MAX_UNSEEN_TOKENS);
            booking.uncached = booking.uncached.min(MAX_UNSEEN_TOKENS);
        }
        self.sent_uncached.add(now_us, booking.uncached);
        self.sent_tokens.add(now_us, booking.tokens);
        match self.valid_report(now_us) {
            Some(_) => self.since_report.push_back(booking),
            None => self.since_report.clear(),
        }
        if prompt.blocks.is_empty() {
            return booking;
        }
        let blocks = if prompt.is_complete { Arc::clone(&prompt.blocks) } else { Arc::default() };
        self.queue.push_back(Sent {
            booking,
            active_us: now_us,
            blocks,
            cached_blocks,
            remaining_tokens: booking.uncached,
        });
        while let Some((old, blocks)) = self.sent_prompts.pop_front_if(|(old, _)| now_us > old.sent_us + REMEMBER_US) {
            self.forget_blocks(old.sent_us, &blocks);
        }
        // A prompt that is sent again adds no block to the map, but takes memory in the list.
        let new = prompt.blocks.get(cached_blocks..).unwrap_or(&[]);
        if !new.is_empty() && self.remembered_blocks + new.len() <= MAX_SENT_BLOCKS {
            self.remembered_blocks += new.len();
            self.sent_blocks.extend(new.iter().map(|block| (*block, now_us)));
            self.sent_prompts.push_back((booking, new.into()));
        }
        booking
    }

    /// Sets all blocks of a request of which only the beginning was known.
    pub(super) fn complete(&mut self, booking: &Booking, blocks: &Arc<[u64]>) {
        if let Some(sent) = self.queue.iter_mut().find(|sent| sent.booking.request_id == booking.request_id) {
            sent.blocks = Arc::clone(blocks);
        }
    }

    fn forget_blocks(&mut self, sent_us: u64, blocks: &[u64]) {
        self.remembered_blocks -= blocks.len();
        for block in blocks {
            if self.sent_blocks.get(block) == Some(&sent_us) {
                self.sent_blocks.remove(block);
            }
        }
    }
}

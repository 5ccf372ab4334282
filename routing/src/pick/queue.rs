//! Work that is queued on one engine, estimated from its reports, from the index, and from the requests that this picker sent there.
//! The index tells when a request's prompt is computed: its last block appears.

use crate::pick::input::{LoadReport, PromptBlocks};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Weight of a token that a running request holds in the KV cache, compared with a token that is to be computed.
const RUNNING_WEIGHT: f64 = 0.05;
/// Weight of the uncached tokens sent recently, for an engine without reports.
const SENT_UNCACHED_WEIGHT: f64 = 0.2;
/// Time constant with which they fade.
const SENT_FADE_US: f64 = 20e6;
/// Older reports are ignored.
const REPORT_VALID_US: u64 = 5_000_000;
/// Time after which a request is forgotten whose last block never appeared in the index.
const EXPIRE_US: u64 = 100_000_000;
/// Time for which sent blocks count as cached although the index doesn't have them yet.
const REMEMBER_US: u64 = 30_000_000;
/// Interval at which the index is asked for the progress of the oldest request.
const PROGRESS_INTERVAL_US: u64 = 20_000;
/// Most blocks that are remembered for one engine.
const MAX_SENT_BLOCKS: usize = 1 << 17;

/// Request whose prompt isn't computed yet, as far as the picker knows.
#[derive(Debug)]
struct Sent {
    request_id: u64,
    sent_us: u64,
    /// Tokens that the engine has to compute.
    uncached: f64,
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
}

/// Estimate of the work that is queued on one engine.
#[derive(Debug)]
pub(super) struct EngineQueue {
    name: Arc<str>,
    report: Option<LoadReport>,
    /// Requests in the order in which they were sent.
    queue: VecDeque<Sent>,
    /// Length of the queue at the time of the report; `None` until the first choice after it.
    queued_at_report: Option<usize>,
    /// True if a request that was sent after the report is done. Engines work in order, so all that waited then is done too.
    reported_queue_drained: bool,
    /// Time and prompt tokens of the requests sent since the report.
    since_report: VecDeque<(u64, f64)>,
    /// Uncached tokens sent recently.
    sent_uncached: FadingSum,
    /// Tokens of the prompts sent recently.
    sent_tokens: FadingSum,
    progress_checked_us: u64,
    /// When each block was sent, and the requests in order, to forget them again.
    sent_blocks: HashMap<u64, u64>,
    sent_prompts: VecDeque<(u64, Arc<[u64]>)>,
}

impl EngineQueue {
    pub(super) fn new(name: Arc<str>) -> Self {
        Self {
            name,
            report: None,
            queue: VecDeque::new(),
            queued_at_report: None,
            reported_queue_drained: false,
            since_report: VecDeque::new(),
            sent_uncached: FadingSum::default(),
            sent_tokens: FadingSum::default(),
            progress_checked_us: 0,
            sent_blocks: HashMap::new(),
            sent_prompts: VecDeque::new(),
        }
    }

    pub(super) fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Records the newest report. A repeated one changes nothing.
    pub(super) fn report(&mut self, report: LoadReport) {
        if self.report.is_some_and(|old| old.reported_us >= report.reported_us) {
            return;
        }
        self.report = Some(report);
        self.queued_at_report = None;
        self.reported_queue_drained = false;
        self.queue.retain(|sent| !sent.blocks.is_empty() || sent.sent_us >= report.reported_us);
        // Engines work in order: of the requests sent before, only one can be in flight, and those after it wait.
        let unfinished = report.waiting_requests as usize + 1;
        self.queue.drain(..self.sent_before(report.reported_us).saturating_sub(unfinished));
        while self.since_report.front().is_some_and(|(sent_us, _)| *sent_us < report.reported_us) {
            self.since_report.pop_front();
        }
    }

    /// Tokens of work that a new request would find here. `is_cached` tells whether the engine has a block.
    pub(super) fn queued_work(&mut self, now_us: u64, mean_uncached: f64, is_cached: impl FnMut(u64) -> bool) -> f64 {
        if !self.queue.is_empty() && now_us >= self.progress_checked_us + PROGRESS_INTERVAL_US {
            self.progress_checked_us = now_us;
            self.update_progress(now_us, is_cached);
        }
        let own: f64 = self.queue.iter().map(|sent| sent.remaining_tokens).sum();
        let Some(report) = self.valid_report(now_us) else {
            return own + SENT_UNCACHED_WEIGHT * self.sent_uncached.at(now_us);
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
        let since_report: f64 = self.since_report.iter().map(|(_, tokens)| tokens).sum();
        own + others + others_since_report + RUNNING_WEIGHT * (report.running_tokens + since_report)
    }

    /// Number of requests in the queue that were sent before this time.
    fn sent_before(&self, at_us: u64) -> usize {
        self.queue.iter().take_while(|sent| sent.sent_us < at_us).count()
    }

    fn valid_report(&self, now_us: u64) -> Option<LoadReport> {
        self.report.filter(|report| now_us <= report.reported_us + REPORT_VALID_US)
    }

    /// Removes requests whose prompt is computed, and asks how far the oldest of the others is.
    fn update_progress(&mut self, now_us: u64, mut is_cached: impl FnMut(u64) -> bool) {
        while let Some(first) = self.queue.front_mut() {
            let is_expired = now_us > first.sent_us + EXPIRE_US;
            if !is_expired && !first.blocks.last().is_some_and(|last| is_cached(*last)) {
                let new = first.blocks.get(first.cached_blocks..).unwrap_or(&[]);
                let done = new.partition_point(|block| is_cached(*block));
                first.remaining_tokens = first.uncached * (1.0 - done as f64 / new.len().max(1) as f64);
                return;
            }
            let is_new = self.report.is_some_and(|report| first.sent_us >= report.reported_us);
            self.reported_queue_drained |= is_new && !is_expired;
            self.queue.pop_front();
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

    /// Records a request that was sent to the engine.
    pub(super) fn send(
        &mut self,
        request_id: u64,
        now_us: u64,
        prompt: &PromptBlocks,
        uncached: f64,
        cached_blocks: u32,
    ) {
        self.sent_uncached.add(now_us, uncached);
        self.sent_tokens.add(now_us, f64::from(prompt.tokens));
        match self.valid_report(now_us) {
            Some(_) => self.since_report.push_back((now_us, f64::from(prompt.tokens))),
            None => self.since_report.clear(),
        }
        if prompt.blocks.is_empty() {
            return;
        }
        let blocks = if prompt.is_complete { Arc::clone(&prompt.blocks) } else { Arc::default() };
        let cached_blocks = cached_blocks as usize;
        self.queue.push_back(Sent {
            request_id,
            sent_us: now_us,
            uncached,
            blocks,
            cached_blocks,
            remaining_tokens: uncached,
        });
        self.forget_old_blocks(now_us);
        if self.sent_blocks.len() + prompt.blocks.len() <= MAX_SENT_BLOCKS {
            let new = prompt.blocks.get(cached_blocks..).unwrap_or(&[]);
            self.sent_blocks.extend(new.iter().map(|block| (*block, now_us)));
            self.sent_prompts.push_back((now_us, Arc::clone(&prompt.blocks)));
        }
    }

    /// Sets all blocks of a request of which only the beginning was known. Returns false if it isn't in this queue.
    pub(super) fn complete(&mut self, request_id: u64, blocks: &Arc<[u64]>) -> bool {
        let sent = self.queue.iter_mut().find(|sent| sent.request_id == request_id);
        sent.map(|sent| sent.blocks = Arc::clone(blocks)).is_some()
    }

    fn forget_old_blocks(&mut self, now_us: u64) {
        while let Some((sent_us, _)) = self.sent_prompts.front()
            && now_us > sent_us + REMEMBER_US
            && let Some((sent_us, blocks)) = self.sent_prompts.pop_front()
        {
            for block in blocks.iter() {
                if self.sent_blocks.get(block) == Some(&sent_us) {
                    self.sent_blocks.remove(block);
                }
            }
        }
    }
}

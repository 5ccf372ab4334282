//! Requests that a gateway has sent to one engine. It knows exactly when they get their first and their last token.

use crate::replay::workload::Request;
use std::collections::{HashMap, VecDeque};

/// Requests of one gateway on one engine.
#[derive(Debug, Default)]
pub struct OwnRequests {
    /// Requests without their last token.
    pub in_flight: u32,
    /// Tokens to compute for requests without their first token.
    pub uncached_tokens: u64,
    /// Blocks of requests in flight, and how many use them.
    blocks: HashMap<u64, u32>,
    /// Time and prompt tokens of requests that the engine may not have reported yet.
    since_report: VecDeque<(u64, u64)>,
}

impl OwnRequests {
    /// Adds a request.
    pub fn sent(&mut self, now_us: u64, request: &Request, uncached_tokens: u64) {
        self.in_flight += 1;
        self.uncached_tokens += uncached_tokens;
        for block in request.blocks.iter() {
            *self.blocks.entry(*block).or_default() += 1;
        }
        self.since_report.push_back((now_us, request.tokens));
    }

    /// Records the first token of a request.
    pub fn answered(&mut self, uncached_tokens: u64) {
        self.uncached_tokens -= uncached_tokens;
    }

    /// Removes a request that has its last token.
    pub fn finished(&mut self, request: &Request) {
        self.in_flight -= 1;
        for block in request.blocks.iter() {
            if let Some(users) = self.blocks.get_mut(block) {
                *users -= 1;
                if *users == 0 {
                    self.blocks.remove(block);
                }
            }
        }
    }

    /// Forgets when requests were sent that the engine has seen before its newest report.
    pub fn reported(&mut self, reported_us: u64) {
        while self.since_report.front().is_some_and(|(sent_us, _)| *sent_us < reported_us) {
            self.since_report.pop_front();
        }
    }

    /// Returns the number of requests sent since the newest report, and their prompt tokens.
    pub fn since_report(&self) -> (usize, u64) {
        (self.since_report.len(), self.since_report.iter().map(|(_, tokens)| tokens).sum())
    }

    /// Returns the number of distinct blocks in flight if a request is added.
    pub fn blocks_with(&self, request: &Request) -> usize {
        self.blocks.len() + request.blocks.iter().filter(|block| !self.blocks.contains_key(block)).count()
    }
}

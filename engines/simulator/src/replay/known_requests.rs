//! Requests to one engine that a gateway knows of. It knows exactly when they get their first and their last token.

use crate::replay::workload::Request;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Time for which a sent prompt may count as cached.
const REMEMBER_US: u64 = 5_000_000;

/// Requests on one engine: those of one gateway, or of all if they tell each other.
#[derive(Debug, Default)]
pub struct KnownRequests {
    /// Requests without their last token.
    pub in_flight: u32,
    /// Tokens to compute for requests without their first token.
    pub uncached_tokens: u64,
    /// Blocks of requests in flight, and how many use them.
    blocks: HashMap<u64, u32>,
    /// Time and prompt tokens of requests that the engine may not have reported yet.
    since_report: VecDeque<(u64, u64)>,
    /// Time and blocks of the latest prompts.
    recent: VecDeque<(u64, Arc<[u64]>)>,
}

impl KnownRequests {
    /// Adds a request.
    pub fn sent(&mut self, now_us: u64, request: &Request, uncached_tokens: u64) {
        self.in_flight += 1;
        self.uncached_tokens += uncached_tokens;
        for block in request.blocks.iter() {
            *self.blocks.entry(*block).or_default() += 1;
        }
        self.since_report.push_back((now_us, request.tokens));
        while self.recent.pop_front_if(|(sent_us, _)| now_us > *sent_us + REMEMBER_US).is_some() {}
        self.recent.push_back((now_us, Arc::clone(&request.blocks)));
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

    /// Returns the prompt tokens of the requests sent since the newest report.
    pub fn tokens_since_report(&self) -> u64 {
        self.since_report.iter().map(|(_, tokens)| tokens).sum()
    }

    /// Returns how many leading blocks of a prompt were sent here recently.
    pub fn sent_blocks(&self, now_us: u64, blocks: &[u64]) -> usize {
        let recent = self.recent.iter().filter(|(sent_us, _)| now_us <= sent_us + REMEMBER_US);
        recent.map(|(_, sent)| sent.iter().zip(blocks).take_while(|(a, b)| a == b).count()).max().unwrap_or(0)
    }

    /// Returns the number of distinct blocks in flight if a request is added.
    pub fn blocks_with(&self, request: &Request) -> usize {
        self.blocks.len() + request.blocks.iter().filter(|block| !self.blocks.contains_key(block)).count()
    }
}

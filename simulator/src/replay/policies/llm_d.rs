//! Scores of llm-d's scheduler: 3 for cached blocks, 2 for a short queue and 2 for free KV memory.

use super::{Policy, View};
use rand::rngs::StdRng;
use std::collections::VecDeque;
use std::sync::Arc;

/// Time for which sent prompts count as cached.
const REMEMBER_US: u64 = 5_000_000;

/// The policy.
pub struct LlmD {
    /// Adds what this gateway has sent and no report or index shows yet, which gave shorter times on the Mooncake traces.
    is_tuned: bool,
    /// Time, engine and blocks of the last prompts.
    sent: VecDeque<(u64, usize, Arc<[u64]>)>,
}

impl LlmD {
    /// Creates the policy.
    pub fn new(is_tuned: bool) -> Self {
        Self { is_tuned, sent: VecDeque::new() }
    }

    /// Returns the cached share of the prompt.
    fn cached_share(&self, view: &View<'_>, engine: usize) -> f64 {
        let blocks = &view.request.blocks;
        let common = |sent: &[u64]| sent.iter().zip(blocks.iter()).take_while(|(a, b)| a == b).count();
        let sent = self.sent.iter().filter(|(_, to, _)| *to == engine).map(|(_, _, sent)| common(sent)).max();
        sent.unwrap_or(0).max(view.cached_blocks[engine] as usize) as f64 / blocks.len().max(1) as f64
    }
}

impl Policy for LlmD {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        while self.sent.front().is_some_and(|(sent_us, _, _)| view.now_us > sent_us + REMEMBER_US) {
            self.sent.pop_front();
        }
        let load = |engine: usize| {
            let report = &view.knowledge.reports[engine];
            let (requests, tokens) = if self.is_tuned { view.own[engine].since_report() } else { (0, 0) };
            (report.waiting_requests as f64 + requests as f64, (report.running_tokens + tokens) as f64)
        };
        let queues = || (0..view.own.len()).map(|engine| load(engine).0);
        let (shortest, longest) = (queues().fold(f64::INFINITY, f64::min), queues().fold(0.0, f64::max));
        let best = view.lowest(rng, |engine| {
            let (queue, running_tokens) = load(engine);
            let free_queue = if longest > shortest { (longest - queue) / (longest - shortest) } else { 1.0 };
            let free_memory = 1.0 - running_tokens / view.max_running_tokens as f64;
            -(3.0 * self.cached_share(view, engine) + 2.0 * free_queue + 2.0 * free_memory)
        });
        if self.is_tuned {
            self.sent.push_back((view.now_us, best, Arc::clone(&view.request.blocks)));
        }
        best
    }
}

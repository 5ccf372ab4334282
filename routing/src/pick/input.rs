//! Inputs of the cost function: the prompt, the candidates and their load reports.

use std::sync::Arc;

/// Older reports are ignored.
const REPORT_VALID_US: u64 = 5_000_000;

/// Load that an engine reported.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct LoadReport {
    /// Time of the report in microseconds.
    pub reported_us: u64,
    /// Requests that wait in the engine's queue.
    pub waiting_requests: u32,
    /// Tokens in the KV cache that belong to running requests.
    pub running_tokens: f64,
    /// True if the engine says that no request runs or waits.
    pub is_idle: bool,
}

impl LoadReport {
    /// False if the report is too old to say anything about the engine.
    pub fn is_valid(&self, now_us: u64) -> bool {
        now_us <= self.reported_us + REPORT_VALID_US
    }
}

/// Prompt of a request.
#[derive(Clone, Debug)]
pub struct PromptBlocks {
    /// Number of tokens, at least 1.
    pub tokens: u32,
    /// Tokens of a full block.
    pub block_tokens: u32,
    /// Hashes of the full blocks. Each stands for its block and all blocks before it.
    pub blocks: Arc<[u64]>,
    /// False if only the beginning of the prompt is known, so that `blocks` lacks the last full block.
    pub is_complete: bool,
    /// Decides near-ties if there are no blocks. It is the same for all turns of a conversation.
    pub conversation: u64,
}

/// Engine that may get the request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Candidate<'a> {
    /// Name of the engine.
    pub engine: &'a Arc<str>,
    /// True if the index shows what the engine computes.
    pub reports_cache: bool,
    /// Leading blocks of the prompt that the engine has, according to the index.
    pub cached_blocks: u32,
    /// Tokens that it has according to other knowledge. The larger amount counts.
    pub expected_tokens: u32,
}

impl Candidate<'_> {
    /// Tokens of a prompt that the engine has, if it has this number of its blocks.
    pub(super) fn tokens(&self, prompt: &PromptBlocks, blocks: u32) -> u32 {
        blocks.saturating_mul(prompt.block_tokens).max(self.expected_tokens)
    }
}

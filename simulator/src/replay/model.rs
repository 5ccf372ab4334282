//! Speed and memory of the simulated engines.

use crate::replay::trace::MOONCAKE_BLOCK_TOKENS;

/// Most tokens of a step by default. vLLM takes 2,048 on an A100 and smaller GPUs, but 8,192 on an H100.
const STEP_TOKENS: u64 = 2048;
/// Most requests that run at the same time.
pub const MAX_RUNNING: usize = 256;
/// Line rate of an engine's network by default, in Gb/s.
const NETWORK_GBPS: f64 = 100.0;
/// Share of the line rate that a transfer reaches.
const NETWORK_EFFICIENCY: f64 = 0.8;

/// A model on its GPUs. Times are in microseconds.
///
/// They follow from the sizes of Llama 3.1 and the data sheet of the H100, of which 33 to 75% is assumed to be reached.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Model {
    /// Fixed part of a step.
    overhead: f64,
    /// Reading the weights, once a step.
    weights: f64,
    /// Matrix multiplications, for each token.
    token: f64,
    /// Attention of a prompt token, for each token before it.
    attention: f64,
    /// Reading the KV cache for a new token, for each token before it.
    kv_read: f64,
    /// Loading a token from the host tier, at 25 GB/s for each GPU.
    host_load: f64,
    /// Size of a token in the KV cache.
    token_bytes: f64,
    /// Line rate between engines in Gb/s, for each engine and direction.
    pub network_gbps: f64,
    /// Tokens of the host tier, which gets a copy of every prompt; 0 for no such tier.
    pub host_tokens: u64,
    /// Tokens that running requests can hold.
    pub running_tokens: u64,
    /// Tokens that can be cached, those of running requests included.
    pub cache_tokens: u64,
    /// Tokens of a block, in the cache and in the trace.
    pub block_tokens: u64,
    /// Most tokens that an engine processes in one step: vLLM's `--max-num-batched-tokens`.
    pub step_tokens: u64,
}

/// 8 billion parameters on one GPU, with 134 GB of main memory for the cache.
pub const MODEL_8B: Model = Model {
    overhead: 1_500.0,
    weights: 6_400.0,
    token: 29.5,
    attention: 0.001_33,
    kv_read: 0.06,
    host_load: 5.2,
    token_bytes: 131_072.0,
    network_gbps: NETWORK_GBPS,
    host_tokens: 0,
    running_tokens: 409_600,
    cache_tokens: 1_433_600,
    block_tokens: MOONCAKE_BLOCK_TOKENS,
    step_tokens: STEP_TOKENS,
};

/// 70 billion parameters on eight GPUs.
pub const MODEL_70B: Model = Model {
    overhead: 4_000.0,
    weights: 8_100.0,
    token: 39.7,
    attention: 0.000_95,
    kv_read: 0.02,
    host_load: 1.6,
    token_bytes: 327_680.0,
    network_gbps: NETWORK_GBPS,
    host_tokens: 0,
    running_tokens: 1_280_000,
    cache_tokens: 1_280_000,
    block_tokens: MOONCAKE_BLOCK_TOKENS,
    step_tokens: STEP_TOKENS,
};

/// The engine of benches/race, whose figures are made up.
pub const MODEL_RACE: Model = Model {
    overhead: 15_000.0,
    weights: 0.0,
    token: 100.0,
    attention: 0.0,
    kv_read: 0.1,
    host_load: 5.2,
    token_bytes: 131_072.0,
    network_gbps: NETWORK_GBPS,
    host_tokens: 0,
    running_tokens: 262_144,
    cache_tokens: 262_144,
    block_tokens: MOONCAKE_BLOCK_TOKENS,
    step_tokens: STEP_TOKENS,
};

/// Work of one step.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
pub struct Step {
    /// Processed tokens: one for each answer, and parts of prompts.
    pub tokens: u64,
    /// Tokens before the new tokens of all answers.
    pub answer_context: u64,
    /// For each prompt token the number of tokens before it, in total.
    pub prompt_context: f64,
}

impl Step {
    /// Adds `tokens` of a prompt, after `done` earlier ones.
    pub fn add_prompt(&mut self, tokens: u64, done: u64) {
        self.tokens += tokens;
        self.prompt_context += tokens as f64 * (done as f64 + tokens as f64 / 2.0);
    }
}

impl Model {
    /// Returns the model with a cache of this size, which also limits the running requests.
    #[must_use]
    pub fn with_cache_tokens(self, cache_tokens: u64) -> Self {
        Self { cache_tokens, running_tokens: self.running_tokens.min(cache_tokens), ..self }
    }

    /// Returns the prompt tokens that an engine computes in a second, at the beginning of a prompt.
    pub fn prefill_tokens_per_s(&self) -> f64 {
        self.step_tokens as f64 * 1e6 / self.step_us(&Step { tokens: self.step_tokens, ..Step::default() }) as f64
    }

    /// Returns the microseconds to load tokens from the host tier.
    pub fn load_us(&self, tokens: u64) -> u64 {
        (tokens as f64 * self.host_load) as u64
    }

    /// Returns the microseconds to send tokens to another engine over an idle network.
    pub fn transfer_us(&self, tokens: u64) -> u64 {
        let bits_per_us = 1e3 * self.network_gbps * NETWORK_EFFICIENCY;
        (tokens as f64 * self.token_bytes * 8.0 / bits_per_us) as u64
    }

    /// Returns the duration of a step in microseconds.
    pub fn step_us(&self, step: &Step) -> u64 {
        let dense = self.weights.max(step.tokens as f64 * self.token);
        let attention = step.prompt_context * self.attention + step.answer_context as f64 * self.kv_read;
        (self.overhead + dense + attention) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_tokens_take_the_time_to_read_the_weights() {
        let step = Step { tokens: 8, answer_context: 100_000, prompt_context: 0.0 };
        assert_eq!(MODEL_8B.step_us(&step), 1_500 + 6_400 + 6_000);
        assert_eq!(MODEL_70B.step_us(&step), 4_000 + 8_100 + 2_000);
    }

    #[test]
    fn later_parts_of_a_prompt_take_longer() {
        let mut step = Step::default();
        step.add_prompt(2_000, 0);
        assert_eq!(MODEL_8B.step_us(&step), 1_500 + 59_000 + 2_660);
        let mut step = Step::default();
        step.add_prompt(2_000, 10_000);
        assert_eq!(MODEL_8B.step_us(&step), 1_500 + 59_000 + 29_260);
    }
}

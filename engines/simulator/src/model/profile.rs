//! Speed and memory of the simulated engines.

/// Tokens of a block by default, as in vLLM 0.32.
const BLOCK_TOKENS: u64 = 16;
/// Most tokens of a step by default. vLLM takes 2,048 on an A100 and smaller GPUs, but 8,192 on an H100.
const STEP_TOKENS: u64 = 2048;
/// Most requests that run at the same time by default.
const SLOTS: usize = 256;
/// Full steps in a second of an engine that is given by its rates, and the fewest tokens of such a step.
const STEPS_PER_SECOND: u64 = 10;
const MIN_STEP_TOKENS: u64 = 64;
/// Tokens of context that take such an engine as long to read as one token takes to compute.
const CONTEXT_PER_TOKEN: f64 = 1_000.0;
/// Line rate of an engine's network by default, in Gb/s.
const NETWORK_GBPS: f64 = 100.0;
/// Share of the line rate that a transfer reaches.
const NETWORK_EFFICIENCY: f64 = 0.8;

/// A model on its GPUs. Times are in microseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Profile {
    /// Fixed part of a step.
    pub overhead: f64,
    /// Reading the weights, once a step.
    pub weights: f64,
    /// Matrix multiplications, for each token.
    pub token: f64,
    /// Attention of a prompt token, for each token before it.
    pub attention: f64,
    /// Reading the KV cache for a new token, for each token before it.
    pub kv_read: f64,
    /// Time of the API server for each request.
    pub server_request: f64,
    /// Time of the API server for each prompt token, including its tokenization.
    pub server_token: f64,
    /// Loading a token from the host tier, at 25 GB/s for each GPU.
    pub host_load: f64,
    /// Size of a token in the KV cache.
    pub token_bytes: f64,
    /// Line rate between engines in Gb/s, for each engine and direction.
    pub network_gbps: f64,
    /// Tokens of the host tier, which gets a copy of every prompt; 0 for no such tier.
    pub host_tokens: u64,
    /// Tokens that can be cached, those of running requests included.
    pub cache_tokens: u64,
    /// Tokens of a block, in the cache and in the trace.
    pub block_tokens: u64,
    /// Most tokens that an engine processes in one step: vLLM's `--max-num-batched-tokens`.
    pub step_tokens: u64,
    /// Most requests that run at the same time: `--max-num-seqs`.
    pub slots: usize,
    /// Most adapters of the running requests: `--max-loras`.
    pub adapter_places: usize,
    /// True for `--scheduling-policy priority`.
    pub has_priorities: bool,
    /// True if each step is scheduled when the previous step begins: `--async-scheduling`.
    pub schedules_ahead: bool,
    /// True if a step reads the blocks that requests share only once (cascade attention).
    pub reads_shared_blocks_once: bool,
    /// True if the router of a replay knows `cache_tokens`, as it does for vLLM and SGLang.
    pub reports_cache_size: bool,
    /// Slots that the router of a replay assumes, as it does for llama.cpp and Ollama; 0 for other engines.
    pub reported_slots: u32,
}

/// Llama 3.1 8B on one H100.
///
/// The times of a step follow from the size of the model and the data sheet, of which 33 to 75% is assumed to be
/// reached. The API server has the time per token of benches/race. Its time per request is fitted to benches/gpus.
pub const LLAMA_8B: Profile = Profile {
    overhead: 1_500.0,
    weights: 6_400.0,
    token: 29.5,
    attention: 0.001_33,
    kv_read: 0.06,
    server_request: 4_000.0,
    server_token: 2.5,
    host_load: 5.2,
    token_bytes: 131_072.0,
    network_gbps: NETWORK_GBPS,
    host_tokens: 0,
    cache_tokens: 409_600,
    block_tokens: BLOCK_TOKENS,
    step_tokens: STEP_TOKENS,
    slots: SLOTS,
    adapter_places: 1,
    has_priorities: false,
    schedules_ahead: true,
    reads_shared_blocks_once: false,
    reports_cache_size: true,
    reported_slots: 0,
};

/// Llama 3.1 70B on eight H100s, derived in the same way.
pub const LLAMA_70B: Profile = Profile {
    overhead: 4_000.0,
    weights: 8_100.0,
    token: 39.7,
    attention: 0.000_95,
    kv_read: 0.02,
    host_load: 1.6,
    token_bytes: 327_680.0,
    cache_tokens: 1_280_000,
    ..LLAMA_8B
};

/// The engine of benches/race, whose step times are made up.
pub const RACE: Profile = Profile {
    overhead: 15_000.0,
    weights: 0.0,
    token: 100.0,
    attention: 0.0,
    kv_read: 0.1,
    server_request: 14_000.0,
    cache_tokens: 262_144,
    ..LLAMA_8B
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

impl Profile {
    /// An engine that computes `prefill_rate` prompt tokens in a second, and generates `decode_rate` tokens in a second
    /// for a short request that is alone. Its API server takes no time.
    pub fn from_rates(cache_tokens: u64, prefill_rate: u32, decode_rate: u32) -> Self {
        let token = 1e6 / f64::from(prefill_rate);
        let steps_per_second = STEPS_PER_SECOND.min(decode_rate.max(1).into());
        Self {
            overhead: 0.0,
            weights: 1e6 / f64::from(decode_rate),
            token,
            attention: 0.0,
            kv_read: token / CONTEXT_PER_TOKEN,
            server_request: 0.0,
            server_token: 0.0,
            cache_tokens,
            step_tokens: (u64::from(prefill_rate) / steps_per_second).max(MIN_STEP_TOKENS),
            schedules_ahead: false,
            ..LLAMA_8B
        }
    }

    /// Returns the profile of GPUs that are `speed` times as fast.
    #[must_use]
    pub fn with_speed(self, speed: f64) -> Self {
        Self {
            overhead: self.overhead / speed,
            weights: self.weights / speed,
            token: self.token / speed,
            attention: self.attention / speed,
            kv_read: self.kv_read / speed,
            ..self
        }
    }

    /// Returns the microseconds that the API server takes for a prompt.
    pub fn server_us(&self, tokens: u64) -> u64 {
        (self.server_request + tokens as f64 * self.server_token) as u64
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
        ((self.overhead + dense + attention) as u64).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_tokens_take_the_time_to_read_the_weights() {
        let step = Step { tokens: 8, answer_context: 100_000, prompt_context: 0.0 };
        assert_eq!(LLAMA_8B.step_us(&step), 1_500 + 6_400 + 6_000);
        assert_eq!(LLAMA_70B.step_us(&step), 4_000 + 8_100 + 2_000);
    }

    #[test]
    fn later_parts_of_a_prompt_take_longer() {
        let mut step = Step::default();
        step.add_prompt(2_000, 0);
        assert_eq!(LLAMA_8B.step_us(&step), 1_500 + 59_000 + 2_660);
        let mut step = Step::default();
        step.add_prompt(2_000, 10_000);
        assert_eq!(LLAMA_8B.step_us(&step), 1_500 + 59_000 + 29_260);
    }
}

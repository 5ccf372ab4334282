//! Cost function of NVIDIA Dynamo's KV router (1.6.1).

use super::{Policy, View};
use rand::rngs::StdRng;

/// Settings of the router.
pub struct Dynamo {
    /// `--router-prefill-load-scale`: weight of tokens to compute, against tokens in the KV cache.
    prefill_scale: f64,
    /// `--router-kv-overlap-score-credit`: credit for a cached token.
    overlap_credit: f64,
    /// `--router-predicted-ttl-secs`: whether sent prompts count as cached.
    counts_sent: bool,
}

/// Default settings.
pub const DEFAULT: Dynamo = Dynamo { prefill_scale: 1.0, overlap_credit: 1.0, counts_sent: false };
/// Settings that gave the shortest times on the Mooncake traces.
pub const TUNED: Dynamo = Dynamo { prefill_scale: 8.0, overlap_credit: 2.0, counts_sent: true };

impl Policy for Dynamo {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        view.lowest(rng, |engine| {
            let known = &view.known[engine];
            let cached = if self.counts_sent { view.cached_or_sent_tokens(engine) } else { view.cached_tokens(engine) };
            let prefill = (known.uncached_tokens + view.request.tokens) as f64 - self.overlap_credit * cached as f64;
            let held = known.blocks_with(view.request) as u64 * view.model.block_tokens;
            self.prefill_scale * prefill.max(0.0) + held as f64
        })
    }
}

//! Cost function of NVIDIA Dynamo's KV router (1.6.1), without replication between routers.

use super::{Policy, View};
use crate::replay::trace::BLOCK_TOKENS;
use rand::rngs::StdRng;

/// Weights of the cost function.
pub struct Dynamo {
    /// Weight of tokens to compute, against tokens in the KV cache.
    prefill_scale: f64,
    /// Credit for a cached token.
    overlap_credit: f64,
}

/// Default weights.
pub const DEFAULT: Dynamo = Dynamo { prefill_scale: 1.0, overlap_credit: 1.0 };
/// Weights that gave the shortest times on the Mooncake traces.
pub const TUNED: Dynamo = Dynamo { prefill_scale: 8.0, overlap_credit: 2.0 };

impl Policy for Dynamo {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        view.lowest(rng, |engine| {
            let own = &view.own[engine];
            let prefill = (own.uncached_tokens + view.request.tokens) as f64;
            let prefill = (prefill - self.overlap_credit * view.cached_tokens(engine) as f64).max(0.0);
            self.prefill_scale * prefill + own.blocks_with(view.request) as f64 * BLOCK_TOKENS as f64
        })
    }
}

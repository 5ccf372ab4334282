//! Cost function of NVIDIA Dynamo's KV router (1.6.1).

use super::{Policy, Route, View};
use rand::rngs::StdRng;

/// Credit for a token in the host tier, relative to a token on the GPU.
const HOST_CREDIT: f64 = 0.75;
/// Fewest tokens that are pulled.
const MIN_PULLED_TOKENS: u64 = 2_048;

/// Settings of the router.
pub struct Dynamo {
    /// `--router-prefill-load-scale`: weight of tokens to compute, against tokens in the KV cache.
    prefill_scale: f64,
    /// `--router-kv-overlap-score-credit`: credit for a cached token.
    overlap_credit: f64,
    /// `--router-predicted-ttl-secs`: whether sent prompts count as cached.
    counts_sent: bool,
    /// Credit for a token that an engine could pull, relative to a token on the GPU; `None` without pulls.
    pull_credit: Option<f64>,
}

/// Default settings.
pub const DEFAULT: Dynamo = Dynamo { prefill_scale: 1.0, overlap_credit: 1.0, counts_sent: false, pull_credit: None };
/// Settings that gave the shortest times on the Mooncake traces.
pub const TUNED: Dynamo = Dynamo { prefill_scale: 8.0, overlap_credit: 2.0, counts_sent: true, pull_credit: None };
/// Settings that gave the shortest times with pulls on a trace of coding agents. Version 1.6 has no credit for pulls yet.
pub const RETUNED: Dynamo =
    Dynamo { prefill_scale: 128.0, overlap_credit: 1.0, counts_sent: true, pull_credit: Some(0.5) };

impl Dynamo {
    /// Lets the chosen engine pull the longest prefix. The choice ignores pulls.
    pub fn with_pulls(self) -> Self {
        Self { pull_credit: Some(0.0), ..self }
    }
}

impl Policy for Dynamo {
    fn admit(&mut self, view: &View<'_>, rng: &mut StdRng) -> Result<Route, u64> {
        let engine = self.choose(view, rng);
        let (_, peer_tokens) = view.best_peer();
        let pulls = self.pull_credit.is_some() && peer_tokens >= view.cached_or_sent_tokens(engine) + MIN_PULLED_TOKENS;
        Ok(Route { engine, prefill: None, pulls })
    }

    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        let (_, peer_tokens) = view.best_peer();
        view.lowest(rng, |engine| {
            let known = &view.known[engine];
            let cached = if self.counts_sent { view.cached_or_sent_tokens(engine) } else { view.cached_tokens(engine) };
            let pulled = self.pull_credit.unwrap_or(0.0) * peer_tokens.saturating_sub(cached) as f64;
            let credited = cached as f64 - (1.0 - HOST_CREDIT) * view.offloaded_tokens(engine) as f64 + pulled;
            let prefill = (known.uncached_tokens + view.request.tokens) as f64 - self.overlap_credit * credited;
            let held = known.blocks_with(view.request) as u64 * view.profile.block_tokens;
            self.prefill_scale * prefill.max(0.0) + held as f64
        })
    }
}

//! Spreads the cost of copying a popular prefix to another replica over the requests that will use the copy.
//!
//! A replica computes its copy of a prefix once, and the copy serves all later requests with that prefix. A prefix is
//! expected to be used as often as it has been used recently. The discount applies only to idle replicas: in a busy
//! pool, each copy displaces other prefixes.

use crate::pick::decaying::DecayingSum;
use crate::pick::input::{Candidate, HashedPrefix, Request};
use hashbrown::HashMap;

/// Maximum number of prefixes whose uses are counted.
const MAX_PREFIXES: usize = 1 << 14;
/// A prefix is forgotten when its recent uses have decayed to this number.
const MIN_USES: f64 = 0.5;

/// The beginning of a prompt that later requests will use too.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct PopularPrefix {
    tokens: u32,
    /// Requests that are expected to use a copy, including this request.
    uses: f64,
}

impl PopularPrefix {
    /// The system prompt and the tools of an agent's first turn, which are assumed to get `uses` uses; `None` for other
    /// requests. Agents must spread over the replicas from the start, or they would later move with their whole
    /// history.
    pub(super) fn of_agent(request: &Request, uses: f64) -> Option<Self> {
        let is_first_turn_of_agent = request.system_prompt_tokens > 0;
        (is_first_turn_of_agent && uses > 0.0).then_some(Self { tokens: request.system_prompt_tokens, uses })
    }

    /// Of the tokens from `start` to `end` of the prompt, the number that is charged to later requests.
    pub(super) fn amortized_tokens(self, start: u32, end: u32) -> f64 {
        let tokens = f64::from(self.tokens.min(end).saturating_sub(start));
        tokens - tokens * self.own_share()
    }

    /// The share of a copy that is charged to this request.
    pub(super) fn own_share(self) -> f64 {
        1.0 / self.uses.max(1.0)
    }
}

/// Counts how often each prefix was the longest match of a request. The turns of a conversation all have different
/// matches, so only prefixes that many conversations share become popular.
#[derive(Debug, Default)]
pub(super) struct Popularity(HashMap<u64, DecayingSum<60>>);

impl Popularity {
    /// Counts a use of the longest prefix of a request that any candidate has cached.
    pub(super) fn record(&mut self, now_us: u64, request: &Request, candidates: &[Candidate]) {
        let Some(HashedPrefix { hash, .. }) = longest_match(request, candidates) else { return };
        if self.0.len() < MAX_PREFIXES || self.0.contains_key(&hash) {
            self.0.entry(hash).or_default().add(now_us, 1.0);
        }
    }

    /// The longest cached prefix of a request, with its expected uses on one replica. `weight` is the number of
    /// expected uses for each recent use.
    pub(super) fn of(&self, now_us: u64, request: &Request, candidates: &[Candidate], weight: f64) -> PopularPrefix {
        let Some(prefix) = longest_match(request, candidates) else { return PopularPrefix::default() };
        let recent_uses = self.0.get(&prefix.hash).map_or(0.0, |uses| uses.at(now_us));
        PopularPrefix { tokens: prefix.tokens, uses: weight * recent_uses / candidates.len() as f64 }
    }

    pub(super) fn absorb(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Forgets the prefixes that are no longer used.
    pub(super) fn sweep(&mut self, now_us: u64) {
        self.0.retain(|_, uses| uses.at(now_us) > MIN_USES);
    }
}

/// The longest hashed prefix of a request that some candidate has cached.
fn longest_match(request: &Request, candidates: &[Candidate]) -> Option<HashedPrefix> {
    let cached_tokens = candidates.iter().map(|candidate| candidate.cached_tokens).max()?;
    let count = request.prefixes.partition_point(|prefix| prefix.tokens <= cached_tokens);
    request.prefixes[..count].last().copied()
}

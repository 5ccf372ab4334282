//! Sums the tokens that the active reservations occupy on one replica. A prefix that several reservations share is
//! counted once.

use crate::pick::input::{Claim, HashedPrefix};
use std::collections::{BTreeSet, HashMap};

/// The part of a prompt between two consecutive hashed prefixes of its outline.
#[derive(Debug)]
struct Segment {
    tokens: u32,
    /// Number of the active reservations whose prompts contain the segment.
    reservations: u32,
}

/// The active reservations on one replica.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// Keys of the reservations.
    pub(super) keys: BTreeSet<u64>,
    /// The segments of their prompts, by the hash of the prefix that ends each segment.
    segments: HashMap<u64, Segment>,
    /// Tokens that the reservations occupy in total.
    pub(super) tokens: u64,
}

impl Cache {
    /// Adds the reservation with this key and prompt.
    pub(super) fn add(&mut self, key: u64, claim: &Claim) {
        self.keys.insert(key);
        let mut segment_start = 0;
        for prefix in claim.outline.iter() {
            let tokens = prefix.tokens.saturating_sub(segment_start);
            let segment = self.segments.entry(prefix.hash).or_insert(Segment { tokens, reservations: 0 });
            if segment.reservations == 0 {
                self.tokens += u64::from(segment.tokens);
            }
            segment.reservations += 1;
            segment_start = prefix.tokens;
        }
        self.tokens += tail_tokens(claim);
    }

    /// Removes a reservation, if it is active here. `claim` must be the claim with which it was added.
    pub(super) fn remove(&mut self, key: u64, claim: &Claim) {
        if !self.keys.remove(&key) {
            return;
        }
        for prefix in claim.outline.iter() {
            let Some(segment) = self.segments.get_mut(&prefix.hash) else { continue };
            segment.reservations -= 1;
            if segment.reservations == 0 {
                self.tokens -= u64::from(segment.tokens);
                self.segments.remove(&prefix.hash);
            }
        }
        self.tokens -= tail_tokens(claim);
    }

    /// Leading tokens of a prompt that at least `min_reservations` reservations contain.
    pub(super) fn shared_tokens(&self, claim: &Claim, min_reservations: u32) -> u32 {
        let is_shared = |prefix: &HashedPrefix| {
            self.segments.get(&prefix.hash).is_some_and(|segment| segment.reservations >= min_reservations)
        };
        let shared_prefixes = &claim.outline[..claim.outline.partition_point(is_shared)];
        shared_prefixes.last().map_or(0, |prefix| prefix.tokens)
    }
}

/// Tokens of a prompt after its last hashed prefix. They are assumed to be unshared.
fn tail_tokens(claim: &Claim) -> u64 {
    let outlined_tokens = claim.outline.last().map_or(0, |prefix| prefix.tokens);
    claim.tokens.saturating_sub(outlined_tokens).into()
}

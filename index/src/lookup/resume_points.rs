//! Shortens the matches of hybrid models to what their engines can use.
//!
//! Layers with a sliding window or a recurrent state keep their cache for only some positions of a prompt, the *resume
//! points*. The sidecar of such an engine reports the blocks of the other layers as usual. It also reports one entry
//! for each [`resume_point`], and the entry [`HYBRID_MARKER`], which identifies the replica as hybrid.

use crate::fingerprint::{HYBRID_MARKER, resume_point, to_bytes};
use crate::lookup::match_rule::of_slot;
use crate::store::SharedStore;
use crate::store::chain_lookup::{ChainProbe, Match};
use std::cmp::Reverse;

/// Ends the match of each hybrid replica at its last resume point, or removes the match if it contains none. `matches`
/// stays sorted by slot.
#[inline]
pub(crate) fn shorten<B: AsRef<[u8]>>(probe: &ChainProbe, store: &SharedStore, hashes: &[B], matches: &mut Vec<Match>) {
    // A search of the warmer tiers measures a part of a match, which can end anywhere.
    if matches.is_empty() || probe.max_coldness != ChainProbe::ALL_TIERS {
        return;
    }
    let mut hybrid = Vec::new();
    probe.exact(store, &to_bytes(HYBRID_MARKER), &mut hybrid);
    if !hybrid.is_empty() {
        shorten_hybrid(probe, store, hashes, matches, &hybrid);
    }
}

/// Walks back from the longest match, so that each position is looked up once for all replicas.
#[cold]
fn shorten_hybrid<B: AsRef<[u8]>>(
    probe: &ChainProbe,
    store: &SharedStore,
    hashes: &[B],
    matches: &mut Vec<Match>,
    hybrid: &[Match],
) {
    // `ChainProbe::exact` returns its matches sorted by slot, as `of_slot` requires.
    let contains = |replicas: &[Match], slot| of_slot(replicas, slot).is_some();
    let mut unresolved: Vec<Match> = matches.extract_if(.., |found| contains(hybrid, found.slot)).collect();
    unresolved.sort_unstable_by_key(|found| Reverse(found.depth));
    let max_depth = unresolved.first().map_or(0, |longest| longest.depth);
    let mut holders = Vec::new();
    for (depth, hash) in (1..max_depth + 1).zip(hashes).rev() {
        let Some(longest) = unresolved.first() else { break };
        if longest.depth < depth {
            continue;
        }
        // Resume points are derived from 8-byte fingerprints, so a chain of other hashes has none.
        let Ok(fingerprint) = hash.as_ref().try_into().map(u64::from_be_bytes) else { break };
        probe.exact(store, &to_bytes(resume_point(fingerprint)), &mut holders);
        if !holders.is_empty() {
            let resumed = unresolved.extract_if(.., |found| found.depth >= depth && contains(&holders, found.slot));
            matches.extend(resumed.map(|found| Match { depth, ..found }));
        }
    }
    matches.sort_unstable_by_key(|found| found.slot);
}

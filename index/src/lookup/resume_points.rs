//! Shortens the matches of hybrid models to what their engines can use.
//!
//! Layers with a sliding window or a recurrent state keep their cache for only some positions of a prompt, the *resume
//! points*. The sidecar of such an engine reports the blocks of the other layers as usual. It also reports one entry
//! for each [`resume_point`], and the entry [`HYBRID_MARKER`], which identifies the replica as hybrid.

use crate::fingerprint::{HYBRID_MARKER, resume_point, to_bytes};
use crate::store::SharedStore;
use crate::store::chain_lookup::{ChainProbe, Match};
use std::cmp::Reverse;

/// Ends the match of each hybrid replica at its last resume point, and removes those without any.
#[inline]
pub(crate) fn shorten<B: AsRef<[u8]>>(probe: &ChainProbe, store: &SharedStore, hashes: &[B], matches: &mut Vec<Match>) {
    if matches.is_empty() {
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
    let contains = |replicas: &[Match], slot: u32| replicas.binary_search_by_key(&slot, |found| found.slot).is_ok();
    let mut unresolved: Vec<&mut Match> = matches.iter_mut().filter(|found| contains(hybrid, found.slot)).collect();
    unresolved.sort_unstable_by_key(|found| Reverse(found.depth));
    let mut depth = u32::MAX;
    let mut holders = Vec::new();
    while let Some(longest) = unresolved.first() {
        depth = depth.min(longest.depth);
        let Some(hash) = fingerprint_at(hashes, depth) else { break };
        probe.exact(store, &to_bytes(resume_point(hash)), &mut holders);
        if !holders.is_empty() {
            let resumed = unresolved.extract_if(.., |found| found.depth >= depth && contains(&holders, found.slot));
            for found in resumed {
                found.depth = depth;
            }
        }
        depth -= 1;
    }
    for found in unresolved {
        found.depth = 0;
    }
    matches.retain(|found| found.depth > 0);
}

/// Returns the hash of the block at `depth`, counted from 1, if it has the length of a fingerprint.
fn fingerprint_at<B: AsRef<[u8]>>(hashes: &[B], depth: u32) -> Option<u64> {
    let hash = hashes.get(depth.checked_sub(1)? as usize)?;
    hash.as_ref().try_into().ok().map(u64::from_be_bytes)
}

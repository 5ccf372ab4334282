//! Buffers that a thread reuses for its lookups.

use crate::lookup::ranking::Ranking;
use crate::lookup::scope_cache::ScopeCache;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Reusable buffers and caches, with which most lookups allocate nothing. Keep one for each thread.
pub struct LookupScratch {
    /// Block hashes that were computed from the request's tokens.
    pub(crate) fingerprints: Vec<[u8; 8]>,
    pub(crate) ranking: Ranking,
    /// Cumulative token counts of the request's blocks.
    pub(crate) token_sums: Vec<i32>,
    pub(crate) scope_cache: ScopeCache,
    /// Reader slot that this thread tries first, so that threads don't contend for the same one.
    pub(crate) reader_slot_hint: usize,
    /// Buffers for a second search within the same lookup, with other block sizes. Allocated on first use.
    pub(crate) spare: Option<Box<LookupScratch>>,
}

/// Reader slot that the infrequent queries without a scratch try first.
pub(crate) const SHARED_READER_SLOT_HINT: usize = 0;
/// Gives each scratch a different `reader_slot_hint`.
static NEXT_READER_SLOT_HINT: AtomicUsize = AtomicUsize::new(SHARED_READER_SLOT_HINT + 1);

impl Default for LookupScratch {
    fn default() -> Self {
        Self {
            fingerprints: Vec::new(),
            ranking: Ranking::default(),
            token_sums: Vec::new(),
            scope_cache: ScopeCache::default(),
            reader_slot_hint: NEXT_READER_SLOT_HINT.fetch_add(1, Ordering::Relaxed),
            spare: None,
        }
    }
}

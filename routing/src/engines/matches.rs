//! Asks the index which replicas of a model have the first blocks of a prompt, and in which tier.

use crate::engines::pool::RegisteredModel;
use crate::pick::HOST_LOAD_SHARE;
use crate::{Freshness, IndexView};
use prefixd_index::fingerprint::{self, GPU_ONLY_STRIDE, gpu_only_mark};
use prefixd_index::{HeldBlocks, Holders, LookupRequest, LookupScratch};
use std::cell::RefCell;

/// Tiers as the contract numbers them: the GPU, host memory, and remote storage or disks.
const GPU_TIER: i32 = 1;
const HOST_TIER: i32 = 2;
/// Like [`HOST_LOAD_SHARE`], for storage. Other routers give this tier about 0.3 of the credit.
const STORAGE_LOAD_SHARE: f64 = 0.7;

thread_local! {
    /// Per-thread scratch buffers. A lookup never awaits, so they are never borrowed twice
    /// unless one is made within another.
    static SCRATCH: RefCell<LookupScratch> = RefCell::default();
}

/// Part of the index in which hashes are looked up.
#[derive(Copy, Clone)]
pub(crate) struct Scope<'a> {
    model: &'a RegisteredModel,
    /// Adapter; empty for the base model.
    adapter: &'a str,
}

impl<'a> Scope<'a> {
    /// Where the engines of a model report the blocks of an adapter.
    pub(crate) fn new(model: &'a RegisteredModel, adapter: &'a str) -> Self {
        Self { model, adapter }
    }

    /// Gives `take` the replicas that can use the first blocks of a chain. It must not look anything up.
    pub(crate) fn holders<R>(self, index: &IndexView, hashes: &[[u8; 8]], take: impl FnOnce(Holders<'_>) -> R) -> R {
        // An index that takes no reports has missed evictions.
        let hashes = if index.freshness == Freshness::ReadOnly { &[] } else { hashes };
        self.find(index, LookupRequest { block_hashes: hashes, ..LookupRequest::default() }, None, take)
    }

    /// The tier in which a replica holds a block, whether or not it could resume a prompt there.
    pub(crate) fn tier(self, index: &IndexView, replica: &str, hash: [u8; 8]) -> Option<i32> {
        let request = LookupRequest { prefix_hash: &hash, ..LookupRequest::default() };
        self.find(index, request, None, |holders| Some(holders.get(replica)?.tier))
    }

    /// True if any replica holds a block.
    pub(crate) fn is_cached(self, index: &IndexView, hash: [u8; 8]) -> bool {
        let request = LookupRequest { prefix_hash: &hash, ..LookupRequest::default() };
        self.find(index, request, None, |holders| holders.iter().next().is_some())
    }

    /// Time to load the blocks of a run that aren't on the GPU, as the blocks that could be computed in it.
    pub(crate) fn load_blocks(self, index: &IndexView, replica: &str, hashes: &[[u8; 8]], run: HeldBlocks) -> f64 {
        let hashes = hashes.get(..run.blocks as usize).unwrap_or_default();
        let request = LookupRequest { block_hashes: hashes, ..LookupRequest::default() };
        let colder_than = |tier: i32| {
            if run.tier <= tier {
                return 0.0;
            }
            let warm = self.find(index, request, Some(tier), |holders| holders.get(replica)).unwrap_or_default();
            hashes.len() as f64 - f64::from(warm.blocks)
        };
        HOST_LOAD_SHARE * colder_than(GPU_TIER) + (STORAGE_LOAD_SHARE - HOST_LOAD_SHARE) * colder_than(HOST_TIER)
    }

    /// How many of the leading blocks that a replica holds are offloaded, to within [`GPU_ONLY_STRIDE`] blocks. Tiers
    /// evict the end of a prompt first, so the last block without a mark decides.
    pub(crate) fn offloaded_blocks(self, index: &IndexView, replica: &str, cached: &[u64]) -> usize {
        let stride = GPU_ONLY_STRIDE as usize;
        let mut blocks = cached.len();
        for end in (1..=cached.len() / stride).rev().map(|number| number * stride) {
            if self.tier(index, replica, fingerprint::to_bytes(gpu_only_mark(cached[end - 1]))).is_none() {
                break;
            }
            blocks = end - stride;
        }
        blocks
    }

    fn find<R>(
        self,
        index: &IndexView,
        hashes: LookupRequest<'_, [u8; 8]>,
        coldest_tier: Option<i32>,
        take: impl FnOnce(Holders<'_>) -> R,
    ) -> R {
        let Self { model, adapter } = self;
        let scheme = &*model.scheme;
        let request = LookupRequest { tenant: &model.tenant, model: &model.name, scheme, adapter, ..hashes };
        SCRATCH.with_borrow_mut(|scratch| {
            index.view.matches(&request, index.match_rule, coldest_tier, index.now_us, scratch, take)
        })
    }
}

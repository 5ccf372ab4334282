//! Asks the index which replicas of a model have the first blocks of a prompt.

use crate::IndexView;
use crate::engines::pool::RegisteredModel;
use prefixd_index::{LookupRequest, LookupScratch};
use std::cell::RefCell;

thread_local! {
    /// Per-thread scratch buffers. A lookup never awaits, so they are never borrowed twice.
    static SCRATCH: RefCell<LookupScratch> = RefCell::default();
}

/// Part of the index in which hashes are looked up.
pub(crate) struct Scope<'a> {
    pub(crate) model: &'a RegisteredModel,
    /// Scheme of the hashes.
    pub(crate) scheme: &'a str,
    /// Adapter; empty for the base model.
    pub(crate) adapter: &'a str,
}

/// Calls `each` with the position of every replica that can use the first blocks of a chain, and with the number of these
/// blocks.
pub(crate) fn for_each_match(index: &IndexView, scope: &Scope<'_>, hashes: &[[u8; 8]], each: impl FnMut(usize, u32)) {
    find(index, scope, LookupRequest { block_hashes: hashes, ..LookupRequest::default() }, each);
}

/// True if the replica at a position holds a block, whether or not it could resume a prompt there.
pub(crate) fn holds(index: &IndexView, scope: &Scope<'_>, position: usize, hash: [u8; 8]) -> bool {
    let (request, mut is_found) = (LookupRequest { prefix_hash: &hash, ..LookupRequest::default() }, false);
    find(index, scope, request, |found, _| is_found |= found == position);
    is_found
}

fn find(index: &IndexView, scope: &Scope<'_>, hashes: LookupRequest<'_, [u8; 8]>, mut each: impl FnMut(usize, u32)) {
    let Scope { model, scheme, adapter } = *scope;
    let request = LookupRequest { tenant: &model.tenant, model: &model.name, scheme, adapter, ..hashes };
    SCRATCH.with_borrow_mut(|scratch| {
        index.view.matches(&request, index.now_us, scratch, |replica, blocks| {
            if let Some(&position) = model.positions.get(replica) {
                each(position, blocks);
            }
        });
    });
}

//! Asks the index which engines of a fleet have the first blocks of a prompt.

use crate::engines::registry::Fleet;
use prefixd_index::{LookupRequest, LookupScratch, View};
use std::cell::RefCell;
use std::sync::Arc;

thread_local! {
    /// Buffers of a thread. A question to the index never yields, so that one at a time uses them.
    static SCRATCH: RefCell<LookupScratch> = RefCell::default();
}

/// Calls `each` with the position of every engine that has the first blocks of a chain, and with the number of these blocks. The index
/// comes with the cluster time, and `scheme` is that of the hashes.
pub(crate) fn for_each_engine(
    (view, now_us): &(Arc<View>, u64),
    fleet: &Fleet,
    (scheme, adapter): (&str, &str),
    block_hashes: &[[u8; 8]],
    mut each: impl FnMut(usize, u32),
) {
    let request = LookupRequest {
        tenant: &fleet.tenant,
        model: &fleet.model,
        scheme,
        adapter,
        block_hashes,
        ..LookupRequest::default()
    };
    SCRATCH.with_borrow_mut(|scratch| {
        view.matches(&request, *now_us, scratch, |replica, blocks| {
            if let Some(engine) = fleet.position(replica) {
                each(engine, blocks);
            }
        });
    });
}

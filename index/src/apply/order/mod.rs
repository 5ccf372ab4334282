//! The order in which entries and stats are evicted or expire.
//!
//! - `lazy_heap` orders the slabs of one replica.
//! - `eviction_order` orders all replicas by their next entry to evict.
//! - `replica` keeps both orders up to date.
//! - `tenant_sizes` chooses the tenant that a full index evicts from.

pub(crate) mod eviction_order;
pub(crate) mod lazy_heap;
pub(crate) mod replica;
pub(crate) mod tenant_sizes;

//! Order in which entries and stats rows are removed. Each replica has a heap of its slabs (`lazy_heap`). Ordered sets
//! over all replicas contain the first entry of each (`eviction_order`). `replica` keeps both up to date.
//! `tenant_sizes` finds the tenant that entries are evicted from first.

pub(crate) mod eviction_order;
pub(crate) mod lazy_heap;
pub(crate) mod replica;
pub(crate) mod tenant_sizes;

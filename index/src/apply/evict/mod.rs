//! Removes entries. The *cap* limits the entries of the whole index, and a *quota* the prefixes of one tenant.
//!
//! - `limits` enforces the cap, `quota` the quotas, and `sweep` the times to live. They choose the entries.
//! - `same_age` evicts entries with equal last-seen times together.
//! - `deferred` postpones evictions at the cap to the end of a log entry.
//! - `reported` removes entries that a producer reports as evicted, `cleared_replicas` all entries of a replica.

pub(crate) mod cleared_replicas;
pub(crate) mod deferred;
pub(crate) mod limits;
pub(crate) mod quota;
pub(crate) mod reported;
pub(crate) mod same_age;
pub(crate) mod sweep;

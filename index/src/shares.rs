//! The shares of the tenants in the memory of the index.
//!
//! The memory of a tenant depends on the layout of its entries, which differs between nodes. So the leader measures it
//! ([`TenantMemory`]), and writes the result to the log ([`EntryWeights`]). A full index evicts from the tenant whose
//! entries weigh most, if that is more than an equal share.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Bytes of an entry whose memory wasn't measured.
pub const USUAL_ENTRY_BYTES: u64 = 32;
/// Weight of one byte. Weights are finer than bytes, because an entry can take less than a byte if many replicas share
/// its prefix.
pub const WEIGHT_PER_BYTE: u64 = 1_024;
/// Weight of an entry whose memory wasn't measured.
pub const USUAL_WEIGHT: u64 = USUAL_ENTRY_BYTES * WEIGHT_PER_BYTE;
/// Maximum number of tenants with a weight of their own. Their names fit into one record of a snapshot.
pub const MAX_WEIGHTS: usize = 512;

/// Weight of one entry, by tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryWeights(pub BTreeMap<String, u64>);

impl EntryWeights {
    /// Returns the weight of an entry of this tenant, which is never 0.
    pub fn of(&self, tenant: &str) -> u64 {
        self.0.get(tenant).map_or(USUAL_WEIGHT, |weight| (*weight).max(1))
    }
}

/// The memory that a tenant uses on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantMemory {
    /// Name of the tenant.
    pub tenant: Arc<str>,
    /// Number of entries, including those of cleared replicas that aren't purged yet.
    pub entries: u64,
    /// Bytes of these entries, of all names and of the registrations.
    pub bytes: u64,
}

//! Changes that operators make to the engines at run time. The index only stores them; the router interprets them.

use serde::{Deserialize, Serialize};

/// Maximum of [`EngineOverrides::bytes`].
pub const MAX_OVERRIDE_BYTES: usize = 256 << 10;
/// Size of an override besides its names.
const ROW_BYTES: usize = 32;

/// All overrides of a cluster. A command replaces them as a whole, by compare-and-swap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineOverrides {
    /// Number of replacements so far.
    pub revision: u64,
    /// The overrides, oldest first. An engine may have several.
    pub rows: Vec<EngineOverride>,
}

/// One change to one engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineOverride {
    /// Tenant of the engine.
    pub tenant: String,
    /// A URL or a replica id.
    pub engine: String,
    /// Cluster time of the change, in microseconds.
    pub since_us: u64,
    /// The change.
    pub action: Action,
}

/// What an operator has done with an engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// The engine is a member of a pool.
    Add {
        /// Name of the pool.
        pool: String,
    },
    /// The engine gets no new conversations.
    Drain {
        /// Cluster time from which the engine gets no requests, in microseconds.
        deadline_us: u64,
    },
    /// The engine is excluded from all pools, even if the settings, a sidecar or a gateway name it.
    Remove,
    /// The engine has this role, which overrides the settings, its pod and its sidecar.
    SetRole {
        /// `prefill`, `decode` or `both`. Stored as text, because the router defines the roles.
        role: String,
    },
}

impl EngineOverrides {
    /// Approximate size in bytes.
    pub fn bytes(&self) -> usize {
        let mut bytes = 0;
        for row in &self.rows {
            bytes += ROW_BYTES + row.tenant.len() + row.engine.len();
            bytes += match &row.action {
                Action::Add { pool } => pool.len(),
                Action::SetRole { role } => role.len(),
                Action::Drain { .. } | Action::Remove => 0,
            };
        }
        bytes
    }

    /// True if these overrides may replace `current`. A concurrent, repeated or late command has the wrong revision.
    pub(crate) fn may_replace(&self, current: &Self) -> bool {
        current.revision.checked_add(1) == Some(self.revision) && self.bytes() <= MAX_OVERRIDE_BYTES
    }
}

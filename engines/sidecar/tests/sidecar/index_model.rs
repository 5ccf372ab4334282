//! The index as the reports of one engine leave it.

use prefixd_sidecar::blocks::{BlockMap, Changes};
use std::collections::BTreeMap;

/// Tier of each prefix, by adapter and hash.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Index(pub BTreeMap<(String, u64), u8>);

impl Index {
    /// Applies everything that waits in the map.
    pub fn take_all(&mut self, map: &mut BlockMap) {
        let changes = map.take_changes(usize::MAX);
        self.apply(&changes, map);
    }

    /// Applies a report as the nodes do: cleared, removed, stored.
    pub fn apply(&mut self, changes: &Changes, map: &BlockMap) {
        if changes.cleared {
            self.0.clear();
        }
        for (adapter, hash) in &changes.removed {
            self.0.remove(&(map.adapter_name(*adapter).to_owned(), *hash));
        }
        for chain in &changes.stored {
            let adapter = map.adapter_name(chain.adapter);
            self.0.extend(chain.hashes.iter().map(|hash| ((adapter.to_owned(), *hash), chain.tier)));
        }
    }
}

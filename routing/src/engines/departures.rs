//! Remembers the registrations that have left the index, since an engine can outlive its sidecar.

use crate::engines::engine::Engine;
use crate::engines::pool::Registered;
use prefixd_index::engine::{RegisteredEngine, ReplicaId};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which an engine that the node doesn't contact is kept without a successful request. Its address may go to
/// another engine later.
const UNUSED_LIMIT: Duration = Duration::from_secs(600);
/// Maximum number of former registrations of a tenant.
const MAX_FORMER: usize = 1_024;

/// The current and former registrations of a tenant's sidecars.
#[derive(Default)]
pub(super) struct SeenRegistrations(BTreeMap<ReplicaId, Seen>);

struct Seen {
    record: RegisteredEngine,
    engine: Arc<Engine>,
    /// When the registration was last in the index.
    seen_at: Instant,
}

impl SeenRegistrations {
    /// Records the current registrations, and returns the former ones whose engines still work.
    pub(super) fn update(&mut self, current: &[Registered]) -> Vec<RegisteredEngine> {
        let now = Instant::now();
        let mut ids = HashSet::new();
        let mut places = HashSet::new();
        for Registered { record, engine, .. } in current {
            let id = &record.registration.id;
            ids.insert(id);
            places.insert((&engine.id, record.registration.info.rank));
            match self.0.get_mut(id) {
                Some(seen) if seen.record.epoch == record.epoch && Arc::ptr_eq(&seen.engine, engine) => {
                    seen.seen_at = now;
                }
                _ => {
                    _ = self.0.insert(id.clone(), Seen { record: record.clone(), engine: engine.clone(), seen_at: now })
                }
            }
        }
        let mut former = Vec::new();
        self.0.retain(|id, seen| {
            if ids.contains(id) {
                return true;
            }
            let is_replaced = places.contains(&(&seen.engine.id, seen.record.registration.info.rank));
            let is_kept = !is_replaced && seen.is_worth_keeping() && former.len() < MAX_FORMER;
            if is_kept {
                former.push(seen.record.clone());
            }
            is_kept
        });
        former
    }
}

impl Seen {
    fn is_worth_keeping(&self) -> bool {
        // A listed engine needs no registration.
        if self.record.registration.info.is_from_node || self.engine.is_listed() {
            return false;
        }
        if self.engine.may_be_contacted() {
            return !self.engine.is_unreachable();
        }
        let health = self.engine.health();
        let used_at = health.progress_at().map_or(self.seen_at, |at| at.max(self.seen_at));
        !health.keeps_failing() && used_at.elapsed() < UNUSED_LIMIT
    }
}

//! Heartbeats of registered engines, which reach a node outside the log. Lookups and aggregates show them, but applying
//! never reads them, and neither the digest nor a snapshot has them.

use crate::catalog::tables::Tables;
use crate::delta::Heartbeat;
use crate::engine::{EngineStatus, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Keeps a heartbeat unless a later one is known. Returns false if the engine isn't registered with its epoch.
pub(crate) fn record(tables: &Tables, id: &ReplicaId, heartbeat: Heartbeat) -> bool {
    let engines = tables.engines.load();
    let Some(engine) = engines.get(id).filter(|engine| engine.engine.epoch == heartbeat.epoch) else { return false };
    if engine.heartbeat.load().as_ref().is_some_and(|known| known.at_us > heartbeat.at_us) {
        return true;
    }
    let heartbeat = Arc::new(heartbeat);
    engine.heartbeat.store(Some(Arc::clone(&heartbeat)));
    tables.heartbeats.fetch_add(1, Ordering::Release);
    // A replica that has no entries yet gets the next heartbeat.
    let guard = tables.names.guard();
    if let Some((domain, directory)) = tables.directory(&id.tenant, &id.model, &guard)
        && let Some(replica) = tables.replica(domain.id, &id.replica, &guard)
    {
        replica.live.set(heartbeat);
        directory.has_live_stats.store(true, Ordering::Relaxed);
    }
    true
}

/// True if a report of this epoch must be logged even if it has no changes.
pub(crate) fn needs_report(tables: &Tables, id: &ReplicaId, epoch: u64) -> bool {
    tables.engines.load().get(id).is_none_or(|engine| {
        let state = engine.state.load();
        (engine.engine.epoch, state.status) != (epoch, EngineStatus::Active) || state.sequence == 0
    })
}

//! Heartbeats of registered engines, which reach a node outside the log. Lookups and aggregates show them, but applying
//! the log never reads them, and neither the digest nor a snapshot has them.

use crate::catalog::other_names::OtherNames;
use crate::catalog::tables::Tables;
use crate::delta::Heartbeat;
use crate::engine::{EngineStatus, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The engine isn't registered with the epoch of its heartbeat.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the engine isn't registered with the heartbeat's epoch")]
pub struct NotRegistered;

/// Stores a heartbeat, unless a later heartbeat is known.
///
/// Of two concurrent calls for one engine, the older heartbeat may win. That has the effect of a lost heartbeat, which
/// the next one repairs.
pub(crate) fn record(tables: &Tables, id: &ReplicaId, heartbeat: Heartbeat) -> Result<(), NotRegistered> {
    let engines = tables.engines.load();
    let registered =
        engines.get(id).filter(|registered| registered.engine.epoch == heartbeat.epoch).ok_or(NotRegistered)?;
    if registered.heartbeat.load().as_ref().is_some_and(|known| known.at_us > heartbeat.at_us) {
        return Ok(());
    }
    let heartbeat = Arc::new(heartbeat);
    registered.heartbeat.store(Some(Arc::clone(&heartbeat)));
    let is_listed = |name: &String| tables.other_names.load().models(&id.tenant, name).any(|model| *model == id.model);
    if !heartbeat.other_names.iter().all(is_listed) {
        tables.other_names.rcu(|_| OtherNames::of(&tables.engines.load()));
    }
    // Pairs with the load in `View::heartbeat_count`: a reader that sees the new count also sees the store above.
    tables.heartbeat_count.fetch_add(1, Ordering::Release);

    // Only lookups read the replica's copy, and they don't use the count. A replica that doesn't exist yet receives a
    // later heartbeat.
    let guard = tables.names.guard();
    if let Some((domain, directory)) = tables.directory(&id.tenant, &id.model, &guard)
        && let Some(replica) = tables.replica(domain.id, &id.replica, &guard)
    {
        replica.live_stats.set(heartbeat);
        directory.record_heartbeat();
    }
    Ok(())
}

/// True if the engine's next delta must be logged even without changes. A heartbeat can replace it only if the engine
/// is registered with `epoch`, is active, and has reported before.
pub(crate) fn needs_report(tables: &Tables, id: &ReplicaId, epoch: u64) -> bool {
    let engines = tables.engines.load();
    let Some(registered) = engines.get(id) else { return true };
    let state = registered.state.load();
    let is_first_report = state.sequence == 0;
    registered.engine.epoch != epoch || state.status != EngineStatus::Active || is_first_report
}

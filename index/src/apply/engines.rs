//! Applies registrations and deltas of engines. A replica is hidden from lookups exactly while its engine is
//! registered and *inactive*: silent or leaving.
//!
//! Each registration has a higher *epoch* than the registration that it replaces. Deltas of other epochs are skipped.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::engines::SharedEngine;
use crate::catalog::names::Replica;
use crate::delta::{EngineDelta, Update};
use crate::digest;
use crate::engine::{
    DisplacedEngine, EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId, SilentEngine,
};
use crate::limits::{MAX_ENGINES, MAX_REGISTRATION_BYTES, RESERVED_TENANT, is_valid_name};
use std::sync::Arc;

/// Longest time that an engine stays registered after it has said that it stops, in microseconds.
const MAX_LEAVING_US: u64 = 180_000_000;
/// The stored sequence number of an engine that hasn't reported since it registered.
const BEFORE_FIRST_REPORT: u64 = 0;
/// Cluster id in the registration of a cleared engine. No cluster has it, so its producer must register again.
const CLEARED_CLUSTER_ID: u128 = u128::MAX;

impl Index {
    /// Registers an engine, or replaces its registration. A retry has the same random `number`, and changes nothing.
    pub(crate) fn register_engine(&mut self, log_index: u64, new: &Registration, applied: &mut Applied) {
        let old = self.engine(&new.id);
        if old.as_ref().is_some_and(|old| old.engine.registration.number == new.number) {
            return;
        }
        if !is_valid_registration(new) {
            applied.refused += 1;
            return;
        }
        let has_room = old.is_some() || self.make_room_for_engine(&new.id.tenant);
        if !has_room || !self.admits_registration(new, old.as_ref().map(|old| &old.engine.registration)) {
            applied.refuse_replica(new.id.clone());
            return;
        }
        let engine = match &old {
            Some(old) => renewed_engine(old, new, log_index, self.time_us),
            None => RegisteredEngine {
                // A first registration clears the replica, because entries from other producers may be stale.
                registration: Registration { is_new_cache: true, ..new.clone() },
                epoch: log_index,
                registered_us: self.time_us,
                displaced: None,
            },
        };
        // An inactive engine stays hidden until its next report.
        let status = old.map_or(EngineStatus::Active, |old| old.state.load().status);
        let state = EngineState { sequence: BEFORE_FIRST_REPORT, last_report_us: self.time_us, status };
        self.set_engines(vec![(engine, state)]);
    }

    /// Returns true if a tenant may register another engine. At a limit, removes the tenant's engine that has been
    /// inactive longest, if there is one.
    fn make_room_for_engine(&mut self, tenant: &str) -> bool {
        let engines = self.tables.engines.load_full();
        let limit = self.meta.tenant_limits.replica_limit().map_or(MAX_ENGINES, |limit| limit as usize);
        // The first comparison usually avoids counting the tenant's engines.
        let tenant_has_room = engines.len() < limit || engines.of_tenant(tenant).count() < limit;
        if tenant_has_room && engines.len() < MAX_ENGINES {
            return true;
        }
        let inactive = engines.of_tenant(tenant).filter(|engine| !engine.is_active());
        let Some(oldest) = inactive.min_by_key(|engine| engine.state.load().last_report_us) else { return false };
        let tables = Arc::clone(&self.tables);
        self.remove_engines(&CatalogGuard::new(&tables), &[oldest]);
        true
    }

    /// Applies a delta of a registered engine.
    pub(crate) fn apply_engine_delta(&mut self, guard: &CatalogGuard<'_>, delta: &EngineDelta, applied: &mut Applied) {
        let Some(shared) = self.engine(&delta.replica_id()) else {
            applied.stale_reports += 1;
            return;
        };
        let last = **shared.state.load();
        if delta.epoch != shared.engine.epoch || delta.sequence <= last.sequence {
            applied.stale_reports += 1;
            return;
        }
        let Update { tenant, model, replica, .. } = &delta.update;
        if delta.is_cleared || awaits_clear(&shared) {
            self.apply_all_cleared(guard, tenant, model, replica, applied);
        }
        for removed in &delta.removed {
            self.remove_blocks(guard, &delta.update, removed);
        }
        self.apply_engine_update(guard, delta, shared.engine.registration.info.block_tokens, applied);
        let status = if delta.is_leaving { EngineStatus::Leaving } else { EngineStatus::Active };
        let state = EngineState { sequence: delta.sequence, last_report_us: self.time_us, status };
        self.set_engine_state(&shared, state);
        self.update_visibility(guard, &shared);
    }

    /// Hides an engine that the leader found silent, unless it has reported since.
    pub(crate) fn silence_engine(&mut self, silent: &SilentEngine) {
        let Some(shared) = self.engine(&silent.id) else { return };
        let state = **shared.state.load();
        let is_unchanged = shared.engine.epoch == silent.epoch && state.sequence == silent.sequence;
        if is_unchanged && state.status == EngineStatus::Active {
            // Expiry counts from the start of the silence, which lies between the last applied delta and now.
            let last_report_us = silent.since_us.min(self.time_us).max(state.last_report_us);
            self.set_engine_state(&shared, EngineState { status: EngineStatus::Silent, last_report_us, ..state });
            let tables = Arc::clone(&self.tables);
            self.update_visibility(&CatalogGuard::new(&tables), &shared);
        }
    }

    /// Removes up to `limit` engines that have been inactive for too long. Returns how many.
    pub(crate) fn expire_engines(&mut self, guard: &CatalogGuard<'_>, limit: u64) -> u64 {
        let engines = self.tables.engines.load_full();
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let expired: Vec<_> = engines.iter().filter(|engine| self.is_engine_expired(engine)).take(limit).collect();
        if !expired.is_empty() {
            self.remove_engines(guard, &expired);
        }
        expired.len() as u64
    }

    fn is_engine_expired(&self, engine: &SharedEngine) -> bool {
        let ttl_us = self.ttl_us(&engine.id().tenant);
        let state = engine.state.load();
        let inactive_us = self.time_us.saturating_sub(state.last_report_us);
        match state.status {
            EngineStatus::Active => false,
            EngineStatus::Silent => inactive_us >= ttl_us,
            EngineStatus::Leaving => inactive_us >= ttl_us.min(MAX_LEAVING_US),
        }
    }

    /// Clears replicas, and makes their registered producers register again and resend all blocks. An inactive engine
    /// loses its registration. An active engine stays listed meanwhile, because gateways need its address.
    pub(crate) fn clear_replicas(&mut self, ids: &[ReplicaId]) {
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        for id in ids {
            if let Some(replica) = self.find_replica(&guard, &id.tenant, &id.model, &id.replica) {
                self.clear_replica(&guard, &replica);
            }
        }
        let engines = tables.engines.load_full();
        let mut active = Vec::new();
        let mut inactive = Vec::new();
        for shared in engines.iter().filter(|shared| ids.contains(shared.id())) {
            if shared.is_active() {
                let mut engine = shared.engine.clone();
                engine.registration.cluster_id = CLEARED_CLUSTER_ID;
                // The engine's heartbeat is dropped, so an earlier time would make it look silent.
                active.push((engine, EngineState { last_report_us: self.time_us, ..**shared.state.load() }));
            } else {
                inactive.push(shared);
            }
        }
        self.set_engines(active);
        self.remove_engines(&guard, &inactive);
    }

    /// Removes registrations, and clears their replicas.
    fn remove_engines(&mut self, guard: &CatalogGuard<'_>, engines: &[&Arc<SharedEngine>]) {
        let remaining = self.tables.engines.load().without(engines.iter().map(|engine| engine.id()));
        for shared in engines {
            self.digest = self.digest.wrapping_sub(digest::engine(&shared.engine, &shared.state.load()));
            let ReplicaId { tenant, model, replica } = shared.id();
            if let Some(replica) = self.find_replica(guard, tenant, model, replica) {
                self.clear_replica(guard, &replica);
            }
        }
        self.tables.engines.store(Arc::new(remaining));
    }

    /// Adds registered engines, or replaces them.
    pub(crate) fn set_engines(&mut self, new: Vec<(RegisteredEngine, EngineState)>) {
        let engines = self.tables.engines.load_full();
        for (engine, state) in &new {
            if let Some(old) = engines.get(&engine.registration.id) {
                self.digest = self.digest.wrapping_sub(digest::engine(&old.engine, &old.state.load()));
            }
            self.digest = self.digest.wrapping_add(digest::engine(engine, state));
        }
        self.tables.engines.store(Arc::new(engines.with(new)));
    }

    fn set_engine_state(&mut self, shared: &SharedEngine, new: EngineState) {
        let SharedEngine { engine, state, .. } = shared;
        self.digest = self.digest.wrapping_sub(digest::engine(engine, &state.load()));
        self.digest = self.digest.wrapping_add(digest::engine(engine, &new));
        state.store(Arc::new(new));
    }

    pub(super) fn engine(&self, id: &ReplicaId) -> Option<Arc<SharedEngine>> {
        self.tables.engines.load().get(id).cloned()
    }

    /// Hides all replicas whose engines are registered and not active.
    pub(crate) fn hide_inactive_replicas(&mut self) {
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        for engine in tables.engines.load().iter() {
            self.update_visibility(&guard, engine);
        }
    }

    /// Hides a new replica if its engine is registered and not active.
    pub(crate) fn hide_if_inactive(&mut self, replica: &Arc<Replica>) {
        let engines = self.tables.engines.load();
        // Avoids allocating the id.
        if engines.is_empty() {
            return;
        }
        if engines.get(&replica.id()).is_some_and(|engine| !engine.is_active()) {
            self.hide_replica(replica);
        }
    }

    fn update_visibility(&mut self, guard: &CatalogGuard<'_>, engine: &SharedEngine) {
        let ReplicaId { tenant, model, replica } = engine.id();
        let Some(replica) = self.find_replica(guard, tenant, model, replica) else { return };
        if engine.is_active() {
            self.show_replica(&replica);
        } else {
            self.hide_replica(&replica);
        }
    }

    /// Hides a replica from lookups. Its entries stay.
    fn hide_replica(&mut self, replica: &Arc<Replica>) {
        let state = &mut self.replicas[replica.number];
        if state.is_hidden {
            return;
        }
        state.is_hidden = true;
        let scopes: Vec<u32> = state.scopes.keys().copied().collect();
        self.hide_slot(replica);
        for scope in scopes {
            self.remove_serving(scope, replica);
        }
    }

    /// Makes a hidden replica visible to lookups again.
    fn show_replica(&mut self, replica: &Arc<Replica>) {
        let state = &mut self.replicas[replica.number];
        if !state.is_hidden {
            return;
        }
        state.is_hidden = false;
        let scopes: Vec<u32> = state.scopes.keys().copied().collect();
        self.fill_slot(replica);
        for scope in scopes {
            self.add_serving(scope, replica);
        }
    }
}

/// Returns the engine that results when `new` replaces the registration of `old`. If `old` is still active at
/// another address, it is recorded as *displaced*.
fn renewed_engine(old: &SharedEngine, new: &Registration, log_index: u64, now_us: u64) -> RegisteredEngine {
    // The previous producer may have registered a new cache, and stopped before its first report.
    let is_new_cache = new.is_new_cache || awaits_clear(old);
    let old_address = &old.engine.registration.info.address;
    let displaces_old = old.state.load().status == EngineStatus::Active && *old_address != new.info.address;
    RegisteredEngine {
        registration: Registration { is_new_cache, ..new.clone() },
        // The epoch must rise even if the old epoch is ahead of this log.
        epoch: log_index.max(old.engine.epoch + 1),
        registered_us: old.engine.registered_us,
        displaced: displaces_old.then(|| DisplacedEngine { address: old_address.clone(), at_us: now_us }),
    }
}

/// True if the engine has registered a new cache, and its first report, which clears the replica, is still to come.
fn awaits_clear(shared: &SharedEngine) -> bool {
    shared.engine.registration.is_new_cache && shared.state.load().sequence == BEFORE_FIRST_REPORT
}

pub(super) fn is_valid_registration(registration: &Registration) -> bool {
    let ReplicaId { tenant, model, replica } = &registration.id;
    [tenant, model, replica, &registration.info.scheme].iter().all(|name| is_valid_name(name))
        && tenant != RESERVED_TENANT
        && registration.estimated_bytes() <= MAX_REGISTRATION_BYTES
}

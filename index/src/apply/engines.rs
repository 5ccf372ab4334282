//! Applies registrations and reports of engines. A replica is hidden from lookups exactly while its engine is
//! registered and not active.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::engines::SharedEngine;
use crate::catalog::names::Replica;
use crate::catalog::settings;
use crate::delta::{EngineDelta, EventKind, Update};
use crate::digest;
use crate::engine::{EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId, SilentEngine};
use crate::limits::{MAX_ENGINES, MAX_ID_BYTES, MAX_REGISTRATION_BYTES, RESERVED_TENANT};
use std::sync::Arc;

/// Longest time that an engine stays registered after it has said that it stops, in microseconds.
const MAX_LEAVING_US: u64 = 180_000_000;

impl Index {
    /// Registers an engine. `index` is that of the log entry.
    pub(crate) fn register_engine(&mut self, log_index: u64, new: &Registration, applied: &mut Applied) {
        let old = self.engine(&new.id);
        if old.as_ref().is_some_and(|old| old.engine.registration.number == new.number) {
            return;
        }
        if !is_valid(new) {
            applied.refused += 1;
            return;
        }
        let has_place = old.is_some() || self.make_room_for_engine(&new.id.tenant);
        if !has_place || !self.admits_registration(new, old.as_ref().map(|old| &old.engine.registration)) {
            applied.refuse_replica(new.id.clone());
            return;
        }
        let old = old.map(|old| (old.engine.clone(), **old.state.load()));
        let is_new_cache = match &old {
            // An earlier sidecar may have registered a new cache, and stopped before its first report.
            Some((old, state)) => new.is_new_cache || old.registration.is_new_cache && state.sequence == 0,
            // Nothing is known about entries that other producers reported.
            None => true,
        };
        let displaced = old.as_ref().and_then(|(old, state)| {
            let address = &old.registration.info.address;
            let is_other = state.status == EngineStatus::Active && *address != new.info.address;
            is_other.then(|| (address.clone(), self.time_us))
        });
        let engine = RegisteredEngine {
            registration: Registration { is_new_cache, ..new.clone() },
            epoch: old.as_ref().map_or(0, |(old, _)| old.epoch + 1).max(log_index),
            registered_us: old.as_ref().map_or(self.time_us, |(old, _)| old.registered_us),
            displaced,
        };
        let status = old.map_or(EngineStatus::Active, |(_, state)| state.status);
        self.set_engines(vec![(engine, EngineState { sequence: 0, last_report_us: self.time_us, status })]);
    }

    /// True if a tenant may register another engine. At a limit, it replaces the one that has been away longest.
    fn make_room_for_engine(&mut self, tenant: &str) -> bool {
        let engines = self.tables.engines.load_full();
        let limit = match self.meta.tenant_limits.max_replicas {
            0 => MAX_ENGINES,
            limit => limit as usize,
        };
        if engines.len() < limit.min(MAX_ENGINES)
            || engines.len() < MAX_ENGINES && engines.of_tenant(tenant).count() < limit
        {
            return true;
        }
        let away = engines.of_tenant(tenant).filter(|engine| engine.is_hidden());
        let Some(oldest) = away.min_by_key(|engine| engine.state.load().last_report_us) else { return false };
        let tables = Arc::clone(&self.tables);
        self.remove_engines(&CatalogGuard::new(&tables), &[oldest]);
        true
    }

    /// Applies a report of a registered engine.
    pub(crate) fn apply_engine_report(
        &mut self,
        guard: &CatalogGuard<'_>,
        report: &EngineDelta,
        applied: &mut Applied,
    ) {
        let Some(engine) = self.engine(&report.replica_id()) else {
            applied.stale_reports += 1;
            return;
        };
        let last = **engine.state.load();
        if report.epoch != engine.engine.epoch || report.sequence <= last.sequence {
            applied.stale_reports += 1;
            return;
        }
        let Update { tenant, model, replica, .. } = &report.update;
        if report.is_cleared || engine.engine.registration.is_new_cache && last.sequence == 0 {
            self.apply_event(guard, (tenant, model, replica), &EventKind::AllCleared, self.time_us, applied);
        }
        report.removed.iter().for_each(|removed| self.remove_blocks(guard, &report.update, removed));
        self.store_blocks(guard, report, engine.engine.registration.info.block_tokens, applied);
        let status = if report.is_leaving { EngineStatus::Leaving } else { EngineStatus::Active };
        let state = EngineState { sequence: report.sequence, last_report_us: self.time_us, status };
        self.set_engine_state(&engine, state);
        self.update_visibility(guard, &engine);
    }

    /// Hides an engine that the leader found silent, unless it has reported since.
    pub(crate) fn silence_engine(&mut self, silent: &SilentEngine) {
        let Some(engine) = self.engine(&silent.id) else { return };
        let state = **engine.state.load();
        if (engine.engine.epoch, state.sequence, state.status) == (silent.epoch, silent.sequence, EngineStatus::Active)
        {
            let last_report_us = silent.since_us.min(self.time_us).max(state.last_report_us);
            self.set_engine_state(&engine, EngineState { status: EngineStatus::Silent, last_report_us, ..state });
            let tables = Arc::clone(&self.tables);
            self.update_visibility(&CatalogGuard::new(&tables), &engine);
        }
    }

    /// Removes engines that have been away for their tenant's TTL, or have left a few minutes ago. Returns how many.
    pub(crate) fn expire_engines(&mut self, guard: &CatalogGuard<'_>, limit: u64) -> u64 {
        let engines = self.tables.engines.load_full();
        let is_expired = |engine: &&Arc<SharedEngine>| {
            let ttl_us =
                settings::policy_ttl_us(&self.policies, &engine.id().tenant).unwrap_or(self.meta.default_ttl_us);
            let state = engine.state.load();
            let away_us = self.time_us.saturating_sub(state.last_report_us);
            match state.status {
                EngineStatus::Active => false,
                EngineStatus::Silent => away_us >= ttl_us,
                EngineStatus::Leaving => away_us >= ttl_us.min(MAX_LEAVING_US),
            }
        };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let expired: Vec<_> = engines.iter().filter(is_expired).take(limit).collect();
        if !expired.is_empty() {
            self.remove_engines(guard, &expired);
        }
        expired.len() as u64
    }

    /// Removes registrations, and clears their replicas.
    pub(super) fn remove_engines(&mut self, guard: &CatalogGuard<'_>, gone: &[&Arc<SharedEngine>]) {
        let left = self.tables.engines.load().without(gone.iter().map(|engine| engine.id()));
        for engine in gone {
            self.digest = self.digest.wrapping_sub(digest::engine(&engine.engine, &engine.state.load()));
            let ReplicaId { tenant, model, replica } = engine.id();
            if let Some(replica) = self.find_replica(guard, tenant, model, replica) {
                self.clear_replica(guard, &replica);
            }
        }
        self.tables.engines.store(Arc::new(left));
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
    pub(crate) fn hide_inactive_engines(&mut self) {
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        for engine in tables.engines.load().iter() {
            self.update_visibility(&guard, engine);
        }
    }

    /// Hides a new replica if its engine is registered and not active.
    pub(crate) fn hide_if_inactive(&mut self, replica: &Arc<Replica>) {
        let engines = self.tables.engines.load();
        if engines.len() == 0 {
            return;
        }
        if engines.get(&replica.id()).is_some_and(|engine| engine.is_hidden()) {
            self.set_hidden(replica, true);
        }
    }

    fn update_visibility(&mut self, guard: &CatalogGuard<'_>, engine: &SharedEngine) {
        let ReplicaId { tenant, model, replica } = engine.id();
        if let Some(replica) = self.find_replica(guard, tenant, model, replica) {
            self.set_hidden(&replica, engine.is_hidden());
        }
    }

    /// Hides a replica from lookups, or shows it again. Its entries stay.
    fn set_hidden(&mut self, replica: &Arc<Replica>, is_hidden: bool) {
        let state = &mut self.replicas[replica.number];
        if std::mem::replace(&mut state.is_hidden, is_hidden) == is_hidden {
            return;
        }
        let scopes: Vec<u32> = state.scopes.keys().copied().collect();
        match is_hidden {
            true => self.hide_slot(replica),
            false => self.set_slot(replica, true),
        }
        for scope in scopes {
            self.set_serving(scope, replica, !is_hidden);
        }
    }
}

pub(super) fn is_valid(registration: &Registration) -> bool {
    let ReplicaId { tenant, model, replica } = &registration.id;
    [tenant, model, replica, &registration.info.scheme].iter().all(|id| (1..=MAX_ID_BYTES).contains(&id.len()))
        && tenant != RESERVED_TENANT
        && registration.estimated_bytes() <= MAX_REGISTRATION_BYTES
}

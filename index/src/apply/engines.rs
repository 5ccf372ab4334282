//! Applies registrations and reports of engines. A replica is hidden from lookups exactly while its engine is registered
//! and not active.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::ingest::PendingRun;
use crate::apply::registry::CatalogGuard;
use crate::catalog::engines::{EngineCatalog, SharedEngine};
use crate::catalog::names::Replica;
use crate::catalog::settings;
use crate::delta::{EngineReport, EventKind, Update};
use crate::digest;
use crate::engine::{EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId, SilentEngine};
use crate::limits::{MAX_ENGINES, MAX_ID_BYTES, MAX_REGISTRATION_BYTES, RESERVED_TENANT};
use std::sync::Arc;

impl Index {
    /// Registers an engine. `index` is that of the log entry.
    pub(crate) fn register_engine(&mut self, index: u64, new: &Registration, applied: &mut Applied) {
        let old = self.engine(&new.id);
        if old.as_ref().is_some_and(|old| old.engine.registration.number == new.number) {
            return;
        }
        if !self.admits_engine(new, old.is_some()) {
            applied.refused += 1;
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
            epoch: old.as_ref().map_or(0, |(old, _)| old.epoch + 1).max(index),
            registered_us: old.as_ref().map_or(self.time_us, |(old, _)| old.registered_us),
            displaced,
        };
        let status = old.map_or(EngineStatus::Active, |(_, state)| state.status);
        self.set_engine(engine, EngineState { sequence: 0, last_report_us: self.time_us, status });
    }

    fn admits_engine(&self, new: &Registration, is_known: bool) -> bool {
        let ReplicaId { tenant, model, replica } = &new.id;
        let are_ids =
            [tenant, model, replica, &new.info.scheme].iter().all(|id| (1..=MAX_ID_BYTES).contains(&id.len()));
        let engines = self.tables.engines.load();
        let limit = match self.meta.tenant_limits.max_replicas {
            0 => usize::MAX,
            limit => limit as usize,
        };
        are_ids
            && tenant != RESERVED_TENANT
            && new.estimated_bytes() <= MAX_REGISTRATION_BYTES
            && (is_known || engines.len() < MAX_ENGINES && engines.of_tenant(tenant).take(limit).count() < limit)
    }

    /// Applies a report of a registered engine.
    pub(crate) fn apply_engine_report<'u>(
        &mut self,
        guard: &CatalogGuard<'_>,
        report: &'u EngineReport,
        stamp_us: u64,
        run: &mut PendingRun<'u>,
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
        self.write_run(guard, run, applied);
        self.evict_deferred(guard, applied);
        let Update { tenant, model, replica, .. } = &report.update;
        if report.is_cleared || engine.engine.registration.is_new_cache && last.sequence == 0 {
            self.apply_event(guard, (tenant, model, replica), &EventKind::AllCleared, stamp_us, applied);
        }
        for removed in &report.removed {
            for hash in removed.hashes.iter() {
                self.evict_reported(guard, (tenant, model, replica), hash, Some(&removed.adapter));
            }
        }
        self.apply_update(guard, &report.update, stamp_us, run, applied);
        self.write_run(guard, run, applied);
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
            self.set_engine_state(&engine, EngineState { status: EngineStatus::Silent, ..state });
            let tables = Arc::clone(&self.tables);
            self.update_visibility(&CatalogGuard::new(&tables), &engine);
        }
    }

    /// Removes registrations of engines that have been away for longer than their tenant's TTL. Returns how many.
    pub(crate) fn expire_engines(&mut self, guard: &CatalogGuard<'_>, limit: u64) -> u64 {
        let engines = self.tables.engines.load_full();
        let is_expired = |engine: &&Arc<SharedEngine>| {
            let ttl_us =
                settings::policy_ttl_us(&self.policies, &engine.id().tenant).unwrap_or(self.meta.default_ttl_us);
            engine.is_hidden() && self.time_us.saturating_sub(engine.state.load().last_report_us) >= ttl_us
        };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let expired: Vec<Arc<SharedEngine>> = engines.iter().filter(is_expired).take(limit).cloned().collect();
        if expired.is_empty() {
            return 0;
        }
        let mut left = (*engines).clone();
        for engine in &expired {
            self.digest = self.digest.wrapping_sub(digest::engine(&engine.engine, &engine.state.load()));
            left.remove(engine.id());
        }
        self.tables.engines.store(Arc::new(left));
        for engine in &expired {
            // Another producer may still report for the replica.
            let ReplicaId { tenant, model, replica } = engine.id();
            if let Some(replica) = self.find_replica(guard, tenant, model, replica) {
                self.set_hidden(&replica, false);
            }
        }
        expired.len() as u64
    }

    /// Adds a registered engine, or replaces it.
    pub(crate) fn set_engine(&mut self, engine: RegisteredEngine, state: EngineState) {
        let mut engines = EngineCatalog::clone(&self.tables.engines.load());
        if let Some(old) = engines.get(&engine.registration.id) {
            self.digest = self.digest.wrapping_sub(digest::engine(&old.engine, &old.state.load()));
        }
        self.digest = self.digest.wrapping_add(digest::engine(&engine, &state));
        engines.insert(engine, state);
        self.tables.engines.store(Arc::new(engines));
    }

    fn set_engine_state(&mut self, shared: &SharedEngine, new: EngineState) {
        let SharedEngine { engine, state, .. } = shared;
        self.digest = self.digest.wrapping_sub(digest::engine(engine, &state.load()));
        self.digest = self.digest.wrapping_add(digest::engine(engine, &new));
        state.store(Arc::new(new));
    }

    fn engine(&self, id: &ReplicaId) -> Option<Arc<SharedEngine>> {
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
        let (tenant, model) = (replica.domain.tenant.name.to_string(), replica.domain.model.to_string());
        let id = ReplicaId { tenant, model, replica: replica.name.to_string() };
        if engines.get(&id).is_some_and(|engine| engine.is_hidden()) {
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

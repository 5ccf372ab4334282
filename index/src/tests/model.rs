//! Simple model of the index: ordered maps, full scans and full sorts. It specifies the details of the rules in
//! docs/contributing/formats.md. The model shares the command types with the index, but no logic. Lookups are in
//! [`crate::tests::model_lookup`].

use crate::command::{ClusterMeta, Command, EntryAccesses, Probe, StampedCommand};
use crate::delta::{Delta, EngineDelta, Event, EventKind, Stats, Update};
use crate::engine::{
    DisplacedEngine, EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId, SilentEngine,
};
use crate::policy::{EvictionPolicy, PolicySet};
use crate::shares::EntryWeights;
use crate::template::{Template, TemplateChange, TemplateId};
use crate::{Applied, BatchOutcome, Totals};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_128;

pub(super) const PROBE: &str = "inferencecache.io/probe";

/// Tenant, model, scheme, adapter and hash.
pub(super) type Key = (String, String, String, String, Vec<u8>);
/// Tenant, model and replica.
pub(super) type Who = (String, String, String);

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) seen: u64,
    pub(super) tokens: i32,
    pub(super) tier: i32,
    pub(super) accesses: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Row {
    pub(super) stats: Stats,
    pub(super) payload: u64,
    pub(super) liveness: u64,
}

#[derive(Clone, Default)]
pub(super) struct Model {
    pub(super) time: u64,
    pub(super) meta: ClusterMeta,
    pub(super) policies: PolicySet,
    /// Sequence number and time of each session.
    sessions: BTreeMap<u128, (u64, u64)>,
    pub(super) live: BTreeMap<(Key, String), Entry>,
    /// Dead entries, by the number of the ALL_CLEARED event.
    dead: BTreeMap<u64, BTreeMap<(Key, String), Entry>>,
    pub(super) stats: BTreeMap<Who, Row>,
    pub(super) engines: BTreeMap<Who, (RegisteredEngine, EngineState)>,
    pub(super) templates: BTreeMap<TemplateId, Template>,
    weights: EntryWeights,
    retirements: u64,
    sweep_was_full: bool,
}

fn who(id: &ReplicaId) -> Who {
    (id.tenant.clone(), id.model.clone(), id.replica.clone())
}

impl Model {
    pub(super) fn apply(&mut self, index: u64, stamped: &StampedCommand) -> Applied {
        self.time = self.time.max(stamped.stamp_us);
        let mut out = Applied::default();
        match &stamped.command {
            Command::Deltas(batches) => {
                for batch in batches {
                    let last = self.sessions.get(&batch.session).map(|row| row.0);
                    let fresh = last.is_none() || last.is_some_and(|last| batch.sequence > last);
                    let sequence = last.unwrap_or(0).max(batch.sequence);
                    self.sessions.insert(batch.session, (sequence, self.time));
                    if fresh {
                        batch.deltas.iter().for_each(|delta| self.delta(delta, &mut out));
                        out.batches.push(BatchOutcome::Applied);
                    } else {
                        out.batches.push(BatchOutcome::Duplicate);
                    }
                }
            }
            Command::Sweep => self.sweep(&mut out),
            Command::SetPolicy(policies) => {
                self.policies = policies.clone();
                self.policies.policies.retain(|name, _| !name.is_empty() && name.len() <= 1024);
                self.policies.quotas.retain(|name, _| !name.is_empty() && name.len() <= 1024);
            }
            Command::ChangeTenant(change) if change.tenant.is_empty() || change.tenant.len() > 1024 => {}
            Command::ChangeTenant(change) => {
                let PolicySet { policies, quotas } = &mut self.policies;
                let quota = change.quota.unwrap_or(quotas.remove(&change.tenant));
                quotas.extend(quota.map(|quota| (change.tenant.clone(), quota)));
                if let Some(ttl_us) = change.ttl_us {
                    policies.entry(change.tenant.clone()).or_default().ttl_us = ttl_us;
                    policies.retain(|name, policy| *name != change.tenant || *policy != Default::default());
                }
            }
            Command::ClearReplicas(ids) => ids.iter().for_each(|id| self.clear_for_operator(&who(id))),
            Command::AccessCounts(accesses) => {
                accesses.iter().for_each(|entry_accesses| self.entry_accesses(entry_accesses))
            }
            Command::ClusterMeta(meta) => self.meta = meta.clone(),
            Command::SetEntryWeights(weights) => self.weights = weights.clone(),
            Command::Audit => {}
            Command::Probe(probe) => self.probe(probe, &mut out),
            Command::RegisterEngine(registration) => self.register(index, registration, &mut out),
            Command::SilenceEngine(SilentEngine { id, epoch, sequence, since_us }) => {
                if let Some((engine, state)) = self.engines.get_mut(&who(id))
                    && (engine.epoch, state.sequence, state.status) == (*epoch, *sequence, EngineStatus::Active)
                {
                    state.status = EngineStatus::Silent;
                    state.last_report_us = state.last_report_us.max(self.time.min(*since_us));
                }
            }
            Command::SetEngineOverrides(_) | Command::Restore(_) => unreachable!("these have their own tests"),
            Command::ChangeTemplate(TemplateChange { id, text: None }) => drop(self.templates.remove(id)),
            Command::ChangeTemplate(TemplateChange { id, text: Some(text) }) => {
                let is_id = |id: &String| !id.is_empty() && id.len() <= 1024;
                let is_valid = is_id(&id.tenant) && is_id(&id.name) && id.tenant != PROBE && text.len() <= 65_536;
                let is_new = self.templates.get(id).is_none_or(|old| old.text != *text);
                if is_valid && is_new {
                    let template = Template { id: id.clone(), text: text.clone(), revision: index };
                    self.templates.insert(id.clone(), template);
                }
            }
        }
        out
    }

    fn delta(&mut self, delta: &Delta, out: &mut Applied) {
        let names = match delta {
            Delta::Update(u) => [&u.tenant, &u.replica, &u.model],
            Delta::Event(e) => [&e.tenant, &e.replica, &e.model],
            Delta::Engine(r) => [&r.update.tenant, &r.update.replica, &r.update.model],
        };
        if names[0] == PROBE {
            return;
        }
        if names.iter().any(|name| name.is_empty() || name.len() > 1024) {
            out.refused += 1;
            return;
        }
        match delta {
            Delta::Update(update) => {
                let seen = self.at(update.timestamp_us);
                self.update(update, (seen, seen), out);
            }
            Delta::Event(event) => self.event(event, out),
            Delta::Engine(report) => self.engine_report(report, out),
        }
    }

    fn register(&mut self, index: u64, new: &Registration, out: &mut Applied) {
        let old = self.engines.get(&who(&new.id)).cloned();
        if old.as_ref().is_some_and(|(old, _)| old.registration.number == new.number) {
            return;
        }
        let ids = [&new.id.tenant, &new.id.model, &new.id.replica, &new.info.scheme];
        let of_tenant = self.engines.keys().filter(|who| who.0 == new.id.tenant).count();
        let limit = self.meta.tenant_limits.max_replicas as usize;
        let is_full = old.is_none() && limit > 0 && of_tenant >= limit;
        let away = self
            .engines
            .iter()
            .filter(|(who, (_, state))| who.0 == new.id.tenant && state.status != EngineStatus::Active);
        let replaced = away.min_by_key(|(_, (_, state))| state.last_report_us).map(|(who, _)| who.clone());
        let has_room = !is_full || replaced.is_some();
        if ids.iter().any(|id| id.is_empty() || id.len() > 1024) || new.id.tenant == PROBE {
            out.refused += 1;
            return;
        }
        if !has_room {
            out.refuse_replica(new.id.clone());
            return;
        }
        replaced.into_iter().filter(|_| is_full).for_each(|who| self.unregister(&who));
        let (mut registration, time) = (new.clone(), self.time);
        let mut state = EngineState { sequence: 0, last_report_us: time, status: EngineStatus::Active };
        let (mut epoch, mut registered_us, mut displaced) = (index, time, None);
        match old {
            None => registration.is_new_cache = true,
            Some((old, last)) => {
                registration.is_new_cache |= old.registration.is_new_cache && last.sequence == 0;
                state.status = last.status;
                epoch = epoch.max(old.epoch + 1);
                registered_us = old.registered_us;
                let address = old.registration.info.address;
                if last.status == EngineStatus::Active && address != new.info.address {
                    displaced = Some(DisplacedEngine { address, at_us: time });
                }
            }
        }
        self.engines.insert(who(&new.id), (RegisteredEngine { registration, epoch, registered_us, displaced }, state));
    }

    fn clear_for_operator(&mut self, who: &Who) {
        match self.engines.get_mut(who) {
            Some((engine, state)) if state.status == EngineStatus::Active => {
                engine.registration.cluster_id = u128::MAX;
                state.last_report_us = self.time;
                self.clear(who);
            }
            _ => self.unregister(who),
        }
    }

    fn unregister(&mut self, who: &Who) {
        self.engines.remove(who);
        self.clear(who);
    }

    fn clear(&mut self, who: &Who) {
        self.stats.remove(who);
        let is_match =
            |(key, replica): &(Key, String), _: &mut Entry| (&key.0, &key.1, replica) == (&who.0, &who.1, &who.2);
        let gone: BTreeMap<_, _> = self.live.extract_if(.., is_match).collect();
        if !gone.is_empty() {
            self.dead.insert(self.retirements, gone);
            self.retirements += 1;
        }
    }

    fn engine_report(&mut self, report: &EngineDelta, out: &mut Applied) {
        let id = who(&report.replica_id());
        let current = self.engines.get(&id).cloned();
        let Some((engine, last)) =
            current.filter(|(engine, last)| report.epoch == engine.epoch && report.sequence > last.sequence)
        else {
            out.stale_reports += 1;
            return;
        };
        if report.is_cleared || (engine.registration.is_new_cache && last.sequence == 0) {
            let (tenant, model, replica) = id.clone();
            self.event(&Event { kind: EventKind::AllCleared, tenant, model, replica }, out);
        }
        for removed in &report.removed {
            for hash in removed.hashes.iter() {
                self.live.retain(|(key, replica), _| {
                    let is_match = (&key.0, &key.1, replica) == (&id.0, &id.1, &id.2);
                    !(is_match && *key.3 == *removed.adapter && key.4 == hash)
                });
            }
        }
        // Without a period, whole chains are as new as their report, and later blocks are the oldest of all.
        let (chains, later) = match report.period_us.min(self.time) {
            _ if report.period_us == 0 => (self.time, 0),
            period => (period, period),
        };
        self.update(&report.update, (chains | 1 << 63, later | 1 << 63), out);
        let status = if report.is_leaving { EngineStatus::Leaving } else { EngineStatus::Active };
        let state = EngineState { sequence: report.sequence, last_report_us: self.time, status };
        self.engines.insert(id, (engine, state));
    }

    /// True if the replica must not be returned.
    pub(super) fn is_hidden(&self, tenant: &str, model: &str, replica: &str) -> bool {
        let engine = self.engines.get(&(tenant.to_owned(), model.to_owned(), replica.to_owned()));
        engine.is_some_and(|(_, state)| state.status != EngineStatus::Active)
    }

    fn at(&self, timestamp: u64) -> u64 {
        if timestamp == 0 || timestamp > self.time { self.time } else { timestamp }
    }

    /// Applies an update whose chains and single hashes get these last-seen times.
    fn update(&mut self, update: &Update, (chain_seen, single_seen): (u64, u64), out: &mut Applied) {
        let limit = u64::from(self.meta.tenant_limits.max_replicas);
        let replicas = self.members().into_iter().filter(|who| who.0 == update.tenant).count() as u64;
        let is_new = !self.members().contains(&(&update.tenant, &update.model, &update.replica));
        if limit > 0 && replicas >= limit && is_new {
            out.refuse_replica(update.replica_id());
            return;
        }
        let seen = self.at(update.timestamp_us);
        let mut added = 0;
        for entry in &update.entries {
            let good_hash = |hash: &[u8]| !hash.is_empty() && hash.len() <= 128;
            let blocks: Vec<(Vec<u8>, i32)> =
                entry.chain.iter().flat_map(|chain| chain.blocks()).map(|(h, t)| (h.to_vec(), t)).collect();
            let mut before = 0i32;
            let mut negative = false;
            for (_, sum) in &blocks {
                negative |= *sum < before;
                before = *sum;
            }
            let bad_chain = entry.chain.is_some()
                && (blocks.is_empty() || blocks.len() > 65_536 || negative || blocks.iter().any(|b| !good_hash(&b.0)));
            let is_empty = entry.chain.is_none() && entry.singles.is_empty();
            let bad_scheme = update.scheme.is_empty() || update.scheme.len() > 1024;
            if bad_scheme || is_empty || bad_chain || entry.adapter.len() > 1024 {
                out.refused += 1;
                continue;
            }
            let mut write: Vec<_> = blocks.into_iter().map(|(hash, tokens)| (hash, tokens, chain_seen)).collect();
            for (hash, tokens) in entry.singles.iter() {
                match good_hash(hash) && tokens >= 0 {
                    true => write.push((hash.to_vec(), tokens, single_seen)),
                    false => out.refused += 1,
                }
            }
            let tier = if entry.tier == 0 { 1 } else { entry.tier };
            for (hash, tokens, seen) in write {
                let key = (
                    update.tenant.clone(),
                    update.model.clone(),
                    update.scheme.clone(),
                    entry.adapter.to_string(),
                    hash,
                );
                let id = (key, update.replica.clone());
                let accesses = self.live.get(&id).map(|e| e.accesses);
                added += u64::from(accesses.is_none());
                self.live.insert(id, Entry { seen, tokens, tier, accesses: accesses.unwrap_or(0) });
            }
        }
        if let Some(stats) = &update.stats {
            let clean = |v: f32| if v.is_nan() || v.is_infinite() { 0.0 } else { v };
            let mut stats = *stats;
            if stats.load.kv_usage.is_some_and(|v| v.is_nan() || v.is_infinite()) {
                stats.load.kv_usage = None;
            }
            (stats.hit_rate, stats.pressure) = (clean(stats.hit_rate), clean(stats.pressure));
            let who = (update.tenant.clone(), update.model.clone(), update.replica.clone());
            let liveness = self.stats.get(&who).map_or(seen, |row| row.liveness.max(seen));
            self.stats.insert(who, Row { stats, payload: seen, liveness });
        }
        out.purged += self.purge(added);
        let budget = added + self.slice();
        self.quota(&update.tenant, budget, out);
        self.cap(budget, out);
    }

    fn event(&mut self, event: &Event, out: &mut Applied) {
        let is_match =
            |key: &Key, replica: &String| key.0 == event.tenant && key.1 == event.model && *replica == event.replica;
        match &event.kind {
            EventKind::PrefixEvicted { hash, adapter } => self.live.retain(|(key, replica), _| {
                let named = is_match(key, replica) && key.4 == *hash && (adapter.is_empty() || key.3 == *adapter);
                !named
            }),
            EventKind::AllCleared => {
                self.clear(&(event.tenant.clone(), event.model.clone(), event.replica.clone()));
                out.purged += self.purge(self.slice());
            }
            EventKind::ReplicaUpdated { timestamp_us } => {
                let at = self.at(*timestamp_us);
                let who = (event.tenant.clone(), event.model.clone(), event.replica.clone());
                if let Some(row) = self.stats.get_mut(&who) {
                    row.liveness = row.liveness.max(at);
                }
            }
        }
    }

    fn entry_accesses(&mut self, entry_accesses: &EntryAccesses) {
        if !self.is_lfu(&entry_accesses.tenant) {
            return;
        }
        for (hash, count) in entry_accesses.hashes.iter().zip(&entry_accesses.counts) {
            let key = (
                entry_accesses.tenant.clone(),
                entry_accesses.model.clone(),
                entry_accesses.scheme.clone(),
                entry_accesses.adapter.clone(),
                hash.to_vec(),
            );
            if let Some(entry) = self.live.get_mut(&(key, entry_accesses.replica.clone()))
                && entry.tokens != 0
            {
                entry.accesses = entry.accesses.saturating_add(*count);
            }
        }
    }

    fn probe(&mut self, probe: &Probe, out: &mut Applied) {
        let ids = [&probe.replica, &probe.model, &probe.scheme];
        if ids.iter().any(|id| id.is_empty() || id.len() > 1024) || probe.hash.is_empty() || probe.hash.len() > 128 {
            out.refused += 1;
            return;
        }
        let key = (PROBE.to_owned(), probe.model.clone(), probe.scheme.clone(), String::new(), probe.hash.clone());
        let id = (key, probe.replica.clone());
        if probe.present {
            self.live.insert(id, Entry { seen: self.time, tokens: 1, tier: 1, accesses: 0 });
        } else {
            self.live.remove(&id);
        }
    }

    // --- limits ---------------------------------------------------------------------------------------------------

    fn slice(&self) -> u64 {
        u64::from(self.meta.slice_entries.max(1))
    }

    pub(super) fn ttl(&self, tenant: &str) -> u64 {
        let own = match tenant {
            PROBE => None,
            _ => self.policies.policies.get(tenant).and_then(|p| p.ttl_us),
        };
        own.filter(|ttl| *ttl > 0).unwrap_or(self.meta.default_ttl_us)
    }

    pub(super) fn is_lfu(&self, tenant: &str) -> bool {
        tenant != PROBE && self.policies.policies.get(tenant).is_some_and(|p| p.eviction == EvictionPolicy::Lfu)
    }

    /// Removes dead entries: the earliest ALL_CLEARED event first, then oldest first, larger token counts first, then
    /// by key.
    fn purge(&mut self, limit: u64) -> u64 {
        let mut purged = 0;
        while purged < limit {
            let Some(number) = self.dead.keys().next().copied() else { break };
            self.purge_one(number);
            purged += 1;
        }
        purged
    }

    fn purge_one(&mut self, number: u64) {
        let entries = self.dead.get_mut(&number).unwrap();
        let first = entries.iter().min_by_key(|((key, _), e)| (e.seen, Reverse(e.tokens), (*key).clone()));
        let first = first.map(|(id, _)| id.clone()).unwrap();
        entries.remove(&first);
        if entries.is_empty() {
            self.dead.remove(&number);
        }
    }

    /// All prefixes, including those of dead entries.
    pub(super) fn prefixes(&self) -> BTreeSet<&Key> {
        let dead = self.dead.values().flat_map(|entries| entries.keys());
        self.live.keys().chain(dead).map(|(key, _)| key).collect()
    }

    fn tenant_prefixes(&self, tenant: &str) -> u64 {
        self.prefixes().iter().filter(|key| key.0 == tenant).count() as u64
    }

    fn quota(&mut self, tenant: &str, budget: u64, out: &mut Applied) -> u64 {
        let Some(&quota) = self.policies.quotas.get(tenant).filter(|_| tenant != PROBE) else { return 0 };
        let (mut removed, mut gone) = (0, 0);
        while removed < budget && self.tenant_prefixes(tenant) > quota {
            let clear_number = self.dead.iter().find(|(_, entries)| entries.keys().any(|(key, _)| key.0 == tenant));
            if let Some((&number, _)) = clear_number {
                self.purge_one(number);
                out.purged += 1;
                removed += 1;
                continue;
            }
            // A prefix is as old as its most recently seen entry; on a tie, the larger token count decides.
            let mut ages: BTreeMap<&Key, (u64, i32)> = BTreeMap::new();
            for ((key, _), entry) in self.live.iter().filter(|((key, _), _)| key.0 == tenant) {
                let age = ages.entry(key).or_insert((entry.seen, entry.tokens));
                *age = (*age).max((entry.seen, entry.tokens));
            }
            let oldest = ages.into_iter().min_by_key(|(key, (seen, tokens))| (*seen, Reverse(*tokens), *key));
            let oldest = oldest.map(|(key, _)| key.clone()).unwrap();
            let before = self.live.len();
            self.live.retain(|(key, _), _| *key != oldest);
            removed += (before - self.live.len()) as u64;
            gone += 1;
        }
        if gone > 0 {
            *out.evictions.over_quota.entry(tenant.to_owned()).or_default() += gone;
        }
        let each = u64::from(self.meta.tenant_limits.entries_per_prefix);
        let is_over = |model: &Self| model.sizes().get(tenant).is_some_and(|size| *size > quota * each);
        while each > 0 && removed < budget && is_over(self) {
            removed += self.evict_first(tenant, 1, out);
        }
        removed
    }

    /// Entries of each tenant.
    fn sizes(&self) -> BTreeMap<String, u64> {
        let mut sizes = BTreeMap::new();
        for (key, _) in self.live.keys().filter(|(key, _)| key.0 != PROBE) {
            *sizes.entry(key.0.clone()).or_default() += 1;
        }
        sizes
    }

    fn is_over_cap(&self) -> bool {
        self.meta.max_entries > 0 && self.sizes().values().sum::<u64>() > self.meta.max_entries
    }

    /// Evicts the first entry of a tenant. If that is an entry of a registered engine and an LRU tenant, evicts up to
    /// `batch` entries of that engine and period. Returns how many.
    fn evict_first(&mut self, tenant: &str, batch: u64, out: &mut Applied) -> u64 {
        let is_lfu = self.is_lfu(tenant);
        let mut entries: Vec<_> = self.live.iter().filter(|((key, _), _)| key.0 == tenant).collect();
        entries.sort_by_key(|(id, e)| (if is_lfu { e.accesses } else { 0 }, e.seen, Reverse(e.tokens), *id));
        let Some(&((first_key, first_replica), first)) = entries.first() else { return 0 };
        let count = if !is_lfu && first.seen >= 1 << 63 { batch.max(1) } else { 1 };
        entries.retain(|((key, replica), e)| key.1 == first_key.1 && replica == first_replica && e.seen == first.seen);
        let victims: Vec<_> = entries.into_iter().take(count as usize).map(|(id, _)| id.clone()).collect();
        for id in &victims {
            self.live.remove(id);
        }
        *(if is_lfu { &mut out.evictions.lfu_cap } else { &mut out.evictions.lru_cap }) += victims.len() as u64;
        victims.len() as u64
    }

    fn cap(&mut self, budget: u64, out: &mut Applied) -> u64 {
        let mut removed = 0;
        while removed < budget && self.is_over_cap() {
            let sizes = self.sizes();
            let share = self.meta.max_bytes * 1_024 / sizes.len() as u64;
            let largest = sizes.iter().max_by_key(|(tenant, size)| {
                let excess = (**size * self.weights.of(tenant)).saturating_sub(share);
                (excess, if excess == 0 { **size } else { 0 }, Reverse(*tenant))
            });
            let (tenant, size) = largest.unwrap();
            let batch = (size / 4_096).min(self.slice()).min(budget - removed);
            removed += self.evict_first(tenant, batch, out);
        }
        removed
    }

    fn sweep(&mut self, out: &mut Applied) {
        let slice = self.slice();
        let mut left = slice;
        let purged = self.purge(left);
        out.purged += purged;
        left -= purged;
        while left > 0 {
            let expired =
                |((key, _), e): &(&(Key, String), &Entry)| self.time.saturating_sub(e.seen) >= self.ttl(&key.0);
            let order = |((key, replica), e): &(&(Key, String), &Entry)| {
                (e.seen, Reverse(e.tokens), key.clone(), replica.clone())
            };
            let Some((id, _)) = self.live.iter().filter(expired).min_by_key(order) else { break };
            let id = id.clone();
            *(if self.is_lfu(&id.0.0) { &mut out.evictions.lfu_ttl } else { &mut out.evictions.lru_ttl }) += 1;
            self.live.remove(&id);
            left -= 1;
        }
        for tenant in self.policies.quotas.keys().cloned().collect::<Vec<_>>() {
            left = left.saturating_sub(self.quota(&tenant, left, out));
        }
        left -= self.cap(left, out);
        let mut rows: Vec<(u64, Who)> = self
            .stats
            .iter()
            .filter(|(who, row)| self.time - row.liveness >= self.ttl(&who.0))
            .map(|(who, row)| (row.liveness, who.clone()))
            .collect();
        rows.sort();
        rows.truncate(slice as usize);
        for (_, who) in &rows {
            self.stats.remove(who);
        }
        out.expired_stats += rows.len() as u64;
        let mut quiet: Vec<(u64, u128)> = self
            .sessions
            .iter()
            .filter(|(_, (_, stamp))| self.time - stamp > self.meta.session_ttl_us)
            .map(|(session, (_, stamp))| (*stamp, *session))
            .collect();
        quiet.sort();
        quiet.truncate(slice as usize);
        self.sessions.retain(|session, (_, stamp)| !quiet.contains(&(*stamp, *session)));
        let gone = self.engines.iter().filter(|(who, (_, state))| {
            let longest = if state.status == EngineStatus::Leaving { 180_000_000 } else { u64::MAX };
            state.status != EngineStatus::Active && self.time - state.last_report_us >= self.ttl(&who.0).min(longest)
        });
        let gone: Vec<Who> = gone.take(slice as usize).map(|(who, _)| who.clone()).collect();
        gone.iter().for_each(|who| self.unregister(who));
        let removed = [rows.len(), quiet.len(), gone.len()];
        self.sweep_was_full = left == 0 || removed.iter().any(|removed| *removed as u64 == slice);
    }

    // --- results --------------------------------------------------------------------------------------------------

    pub(super) fn wants_sweep(&self) -> bool {
        !self.dead.is_empty() || self.sweep_was_full || self.is_over_cap()
    }

    /// Tenant, model and name of each replica with entries or stats.
    fn members(&self) -> BTreeSet<(&str, &str, &str)> {
        let mut members: BTreeSet<(&str, &str, &str)> =
            self.stats.keys().map(|(t, m, r)| (t.as_str(), m.as_str(), r.as_str())).collect();
        members.extend(self.live.keys().map(|(key, replica)| (key.0.as_str(), key.1.as_str(), replica.as_str())));
        members
    }

    pub(super) fn totals(&self) -> Totals {
        let members = self.members();
        let ours = |tenant: &str| tenant != PROBE;
        Totals {
            entries: self.live.len() as u64,
            reserved_entries: self.live.keys().filter(|(key, _)| !ours(&key.0)).count() as u64,
            prefixes: self.prefixes().len() as u64,
            dead_entries: self.dead.values().map(|entries| entries.len() as u64).sum(),
            stats_rows: self.stats.len() as u64,
            replicas: members.len() as u64,
            sessions: self.sessions.len() as u64,
        }
    }

    pub(super) fn digest(&self) -> u128 {
        let text = |tag: u8, names: &[&String]| {
            let mut bytes = vec![tag, 1];
            for name in names {
                bytes.extend((name.len() as u32).to_le_bytes());
                bytes.extend(name.as_bytes());
            }
            bytes
        };
        let mut sum = 0u128;
        let mut add = |bytes: Vec<u8>| sum = sum.wrapping_add(xxh3_128(&bytes));
        for (tenant, weight) in &self.weights.0 {
            add([text(11, &[tenant]), weight.to_le_bytes().to_vec()].concat());
        }
        for (((tenant, model, scheme, adapter, hash), replica), e) in &self.live {
            let mut bytes = vec![1, 1];
            bytes.extend(xxh3_128(&text(5, &[tenant, model, replica])).to_le_bytes());
            bytes.extend(xxh3_128(&text(6, &[scheme, adapter])).to_le_bytes());
            bytes.extend(e.seen.to_le_bytes());
            bytes.extend(e.tokens.to_le_bytes());
            bytes.extend(e.tier.to_le_bytes());
            bytes.extend(e.accesses.to_le_bytes());
            bytes.extend(hash);
            add(bytes);
        }
        for ((tenant, model, replica), row) in &self.stats {
            let load = row.stats.load;
            let has_load = load != Default::default();
            let mut bytes = vec![2, 1];
            bytes.extend(xxh3_128(&text(5, &[tenant, model, replica])).to_le_bytes());
            bytes.extend(row.stats.cache_memory_bytes.to_le_bytes());
            bytes.extend(row.stats.hit_rate.to_le_bytes());
            bytes.extend(row.stats.pressure.to_le_bytes());
            bytes.extend(row.stats.t2_hit_tokens.to_le_bytes());
            bytes.extend(row.stats.t2_query_tokens.to_le_bytes());
            bytes.extend(row.payload.to_le_bytes());
            bytes.extend(row.liveness.to_le_bytes());
            let values = [
                load.running_requests.map(|v| v.to_le_bytes().to_vec()),
                load.waiting_requests.map(|v| v.to_le_bytes().to_vec()),
                load.kv_usage.map(|v| v.to_le_bytes().to_vec()),
                load.kv_capacity_tokens.map(|v| v.to_le_bytes().to_vec()),
            ];
            for value in values.into_iter().filter(|_| has_load) {
                bytes.push(u8::from(value.is_some()));
                bytes.extend(value.unwrap_or_default());
            }
            add(bytes);
        }
        for (tenant, p) in &self.policies.policies {
            let mut bytes = text(3, &[tenant]);
            let mut maybe = |value: Option<Vec<u8>>| {
                bytes.push(u8::from(value.is_some()));
                bytes.extend(value.unwrap_or_default());
            };
            maybe(p.ttl_us.map(|v| v.to_le_bytes().to_vec()));
            maybe(p.minimum_prefix_tokens.map(|v| v.to_le_bytes().to_vec()));
            maybe(p.minimum_matched_tokens.map(|v| v.to_le_bytes().to_vec()));
            maybe(p.routing_floor_score.map(|v| v.to_le_bytes().to_vec()));
            maybe(p.lookup_timeout_ms.map(|v| v.to_le_bytes().to_vec()));
            maybe(Some(vec![u8::from(p.eviction == EvictionPolicy::Lfu)]));
            maybe(p.affinity_routing.map(|v| vec![u8::from(v)]));
            maybe(p.strategy.map(|s| {
                vec![u8::from(s.enable_chain_matching), u8::from(s.require_chain), u8::from(s.enable_tenant_hot)]
            }));
            add(bytes);
        }
        for (RegisteredEngine { registration, epoch, registered_us, displaced }, state) in self.engines.values() {
            let (id, info) = (&registration.id, &registration.info);
            let (address, at) = displaced.clone().map(|other| (other.address, other.at_us)).unwrap_or_default();
            let mut names = vec![&id.tenant, &id.model, &id.replica];
            names.extend([&info.address, &info.engine, &info.version, &info.scheme, &address]);
            names.extend(&info.adapters);
            let mut bytes = text(8, &names);
            for value in [registration.number, *epoch, *registered_us, at, state.sequence, state.last_report_us] {
                bytes.extend(value.to_le_bytes());
            }
            for value in [info.role as u32, info.rank, info.bootstrap_port, info.block_tokens] {
                bytes.extend(value.to_le_bytes());
            }
            bytes.extend([u8::from(registration.is_new_cache), state.status as u8, u8::from(info.is_from_node)]);
            add(bytes);
        }
        for Template { id, text: source, revision } in self.templates.values() {
            let mut bytes = text(9, &[&id.tenant, &id.name, source]);
            bytes.extend(revision.to_le_bytes());
            add(bytes);
        }
        for (tenant, quota) in &self.policies.quotas {
            let mut bytes = text(4, &[tenant]);
            bytes.extend(quota.to_le_bytes());
            add(bytes);
        }
        sum
    }
}

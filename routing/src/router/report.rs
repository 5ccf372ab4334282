//! The state of the engines, for the metrics and the overview.

use crate::engines::health::Condition;
use crate::engines::pool::Replica;
use crate::engines::service::Service;
use crate::hit_counts::HitCounts;
use crate::journal::Errors;
use crate::pick::Work;
use crate::router::Router;
use prefixd_proto::admin as wire;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Errors in a row from which an engine that gets no canaries is said to fail.
const FAILING_ERRORS: u64 = 3;

/// What is wrong with an engine in service.
#[derive(Debug)]
pub struct EngineProblem {
    /// Its tenant.
    pub tenant: Arc<str>,
    /// Its name in the records of requests.
    pub name: Arc<str>,
    /// The predicate of a sentence; `None` if no fault is known.
    pub problem: Option<&'static str>,
    /// True if it has failed its latest request, and gets no canaries that could show its recovery.
    pub is_unproven: bool,
}

impl Router {
    /// The predictions for this node's requests that have no record.
    pub fn unrecorded_predictions(&self) -> HitCounts {
        *self.unrecorded.lock()
    }

    /// The problems of all engines in service.
    pub fn engine_problems(&self) -> Vec<EngineProblem> {
        let mut all = Vec::new();
        for tenant in self.pools.tenants() {
            let pools = tenant.pools();
            for replica in pools.all_for_gateways().filter(|replica| replica.engine.service() == Service::Active) {
                let (problem, errors) = self.problem_of(&tenant.name, replica);
                let (tenant, name) = (Arc::clone(&tenant.name), Arc::clone(replica.name()));
                all.push(EngineProblem { tenant, name, problem, is_unproven: errors.is_unproven() });
            }
        }
        all
    }

    /// The problem of a replica's engine, and its errors unless canaries judge it. The errors outlast an ejection.
    pub(super) fn problem_of(&self, tenant: &Arc<str>, replica: &Replica) -> (Option<&'static str>, Errors) {
        let problem = replica.engine.condition().problem();
        if replica.engine.may_be_contacted() {
            return (problem, Errors::default());
        }
        let errors = self.journal.errors_of(tenant, replica.name());
        (problem.or(Condition::Ejected.problem().filter(|_| errors.in_a_row >= FAILING_ERRORS)), errors)
    }

    /// True if an engine is served with a key that only this router still has.
    pub fn uses_previous_key(&self) -> bool {
        self.pools.tenants().iter().any(|tenant| tenant.pools().all().any(|replica| replica.engine.has_previous_key()))
    }

    /// True if a gateway has asked this node for an engine, or has called Choose on any node.
    pub fn has_gateways(&self) -> bool {
        self.journal.has_reported_requests()
            || self.pools.tenants().iter().any(|tenant| tenant.frontends.has_gateways())
    }

    /// True if the engines are of use to callers of the gRPC API.
    pub fn may_serve_lookups(&self) -> bool {
        self.has_gateways() || self.pools.has_registrations(&self.pools.config().default_tenant)
    }

    /// Tenant, id and condition of each engine that this node watches, unless the operator has drained or removed it.
    pub fn conditions(&self) -> Vec<(Arc<str>, Arc<str>, Condition)> {
        let mut all = Vec::new();
        for tenant in self.pools.tenants() {
            for engine in tenant.inventory.engines().iter().filter(|engine| engine.service() == Service::Active) {
                all.push((Arc::clone(&tenant.name), Arc::clone(&engine.id), engine.condition()));
            }
        }
        all.sort();
        all
    }

    /// Tenant, id and URL of the engines in service.
    pub fn engine_urls(&self) -> Vec<(Arc<str>, Arc<str>, String)> {
        let mut all = Vec::new();
        for tenant in self.pools.tenants() {
            for engine in tenant.inventory.engines().iter().filter(|engine| engine.service() == Service::Active) {
                let Some(url) = engine.public_url() else { continue };
                all.push((Arc::clone(&tenant.name), Arc::clone(&engine.id), url.to_string()));
            }
        }
        all.sort();
        all
    }

    /// The base models of the listed engines that are healthy and in service, and that accept this node's key.
    pub fn served_models(&self) -> BTreeSet<String> {
        let mut models = BTreeSet::new();
        for tenant in self.pools.tenants() {
            for engine in tenant.inventory.engines() {
                let is_serving = engine.service() == Service::Active && engine.condition() == Condition::Healthy;
                if is_serving && engine.is_listed() && !engine.needs_key() {
                    models.extend(engine.base_model());
                }
            }
        }
        models
    }

    /// Tenant and id of the engines that the operator has drained.
    pub fn drained_engines(&self) -> BTreeSet<(String, String)> {
        let mut all = BTreeSet::new();
        for tenant in self.pools.tenants() {
            for replica in tenant.pools().all().filter(|replica| replica.engine.service() != Service::Active) {
                all.insert((tenant.name.to_string(), replica.engine.id.to_string()));
            }
        }
        all
    }

    /// The replicas in the pools, by tenant and replica id.
    fn pooled_replicas(&self) -> BTreeMap<(String, String), Arc<Replica>> {
        let mut all = BTreeMap::new();
        for tenant in self.pools.tenants() {
            for replica in tenant.pools().all() {
                all.insert((tenant.name.to_string(), replica.id.to_string()), Arc::clone(replica));
            }
        }
        all
    }

    /// Counts the replicas in the pools that nobody has registered, and lists the routing policies.
    pub fn engine_counts(&self) -> wire::EngineCounts {
        let mut counts = wire::EngineCounts { policies: self.pool_policies(), ..Default::default() };
        for replica in self.pooled_replicas().values().filter(|replica| replica.model.is_none()) {
            counts.without_events += 1;
            counts.events_off += u64::from(replica.engine.kind().profile().events_flag.is_some());
        }
        counts
    }

    /// Adds the replicas that nobody has registered to the table of engines, and the role and health of each engine in
    /// a pool.
    pub fn complete_replica_table(&self, rows: &mut Vec<wire::Replica>) {
        let mut pooled = self.pooled_replicas();
        let now_us = self.index().now_us;
        for ((tenant, _), replica) in pooled.iter().filter(|(_, replica)| replica.model.is_none()) {
            rows.push(row_without_events(tenant, replica, now_us));
        }
        for tenant in self.pools.tenants() {
            for replica in &tenant.pools().for_gateways {
                pooled.entry((tenant.name.to_string(), replica.id.to_string())).or_insert_with(|| Arc::clone(replica));
            }
        }
        for row in rows {
            let Some(replica) = pooled.get(&(row.tenant.clone(), row.replica.clone())) else { continue };
            row.engine = Some(replica.engine.id.to_string());
            row.role = Some(replica.role.as_str().to_owned());
            // Unlike the reported rate, the node's own leaves transferred prompts out.
            row.hit_rate = row.hit_rate.and(replica.scraped_load()).and_then(|load| load.hit_rate).or(row.hit_rate);
            if replica.engine.service() != Service::Active {
                row.state = "draining".to_owned();
            } else if let Some(problem) = self.problem_of(&row.tenant.as_str().into(), replica).0 {
                row.state = "down".to_owned();
                row.problem.get_or_insert_with(|| problem.to_owned());
            }
        }
    }

    /// Tenant, replica id and work of each replica in a pool, as this node's ledgers have it.
    pub fn work(&self) -> BTreeMap<(Arc<str>, Arc<str>), Work> {
        let mut all = BTreeMap::new();
        let now_us = self.index().now_us;
        for tenant in self.pools.tenants() {
            let pools = tenant.pools();
            for replica in pools.all_for_gateways() {
                let work = tenant.ledgers.of(&replica.key).work(now_us, &replica.key);
                all.insert((Arc::clone(&tenant.name), Arc::clone(&replica.id)), work);
            }
        }
        all
    }

    /// Requests by model and replica id, for the replicas that still exist.
    pub fn replica_requests(&self) -> BTreeMap<(Arc<str>, Arc<str>), u64> {
        let mut all = BTreeMap::new();
        for tenant in self.pools.tenants() {
            for (key, count) in tenant.requests.lock().iter() {
                *all.entry(key.clone()).or_default() += count;
            }
        }
        all
    }
}

fn row_without_events(tenant: &str, replica: &Replica, now_us: u64) -> wire::Replica {
    let is_current = replica.current_load(now_us).is_some();
    let load = replica.scraped_load().filter(|_| is_current).unwrap_or_default();
    wire::Replica {
        tenant: tenant.to_owned(),
        model: replica.base_model().unwrap_or_default(),
        replica: replica.id.to_string(),
        state: "no events".to_owned(),
        running: load.running,
        waiting: load.waiting,
        hit_rate: load.hit_rate.or(replica.engine.observed_hit_rate()),
        kv_usage: load.kv_usage,
        kv_capacity_tokens: load.capacity_tokens,
        ..Default::default()
    }
}

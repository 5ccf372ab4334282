//! Status warnings and per-engine metrics for operators.

use crate::Reason;
use crate::engines::config::DEFAULT_POOL;
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::load::RankLoad;
use crate::engines::pool::Replica;
use crate::engines::service::Service;
use crate::pick::Work;
use crate::router::{PoolDemand, Router};
use crate::tokenize::check::TokenizerState;
use prefixd_index::engine::EngineStatus;
use prefixd_kinds::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Share of the recent requests from which their problems are worth a warning, and the least number of requests.
const NOTABLE_SHARE: f64 = 0.25;
const MIN_REQUESTS: u64 = 10;
/// Time after a request to the default tenant for which it counts as being in use.
const IN_USE: Duration = Duration::from_secs(300);
/// Maximum number of names in one warning.
const MAX_NAMES: usize = 5;

/// A replica in one of the operator's pools for which nobody reports events.
#[derive(Clone, Debug)]
pub struct UnregisteredReplica {
    /// Tenant.
    pub tenant: Arc<str>,
    /// Base model; empty if it is unknown.
    pub model: String,
    /// Replica id.
    pub id: Arc<str>,
    /// Condition of its engine.
    pub condition: Condition,
    /// Kind of its engine.
    pub kind: Kind,
    /// Its load; unknown values are `None`.
    pub load: RankLoad,
}

impl Router {
    /// Returns the problems that degrade routing, each with a suggested fix.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.journal.failures();
        warnings.truncate(MAX_NAMES);
        warnings.extend(self.demands().iter().filter_map(PoolDemand::warning).take(MAX_NAMES));
        warnings.extend(self.journal.waits().into_iter().take(MAX_NAMES));
        warnings.extend(self.pools.tenants().iter().filter_map(|tenant| tenant.inventory.unresolved_host()));
        warnings.extend(self.other_tenants());
        warnings.extend(self.failing_engines());
        warnings.extend(self.pools.tenants().iter().flat_map(|tenant| tenant.role_problems().warnings()));
        warnings.extend(self.blind_requests());
        for tenant in self.pools.tenants() {
            warnings.extend(tenant.accuracy.lock().warnings());
            warnings.extend(drained_models(&tenant.pools()));
            warnings.extend(bypassed_pool(&tenant.pools()));
            warnings.extend(refused_key(&tenant.pools(), self.pools.config().separates_tenants));
            let refused = tenant.inventory.refused.lock().clone();
            if !refused.is_empty() {
                warnings.push(format!(
                    "the tenant {} has registered addresses that receive no requests, because {}: check its \
                     sidecars' --address",
                    tenant.name,
                    some_of(refused)
                ));
            }
        }
        let different = self.tokenizer().states().into_iter().filter(|(_, state)| *state == TokenizerState::Different);
        warnings.extend(different.map(|((tenant, model), _)| {
            format!(
                "the tokenizer of {model} in --tokenizer-models-dir produces different token ids than the engine of \
                 the tenant {tenant}, which tokenizes the prompts instead: copy the engine's tokenizer and chat \
                 template, and restart this node"
            )
        }));
        warnings
    }

    /// True if an engine is served with a key that only this router still has.
    pub fn uses_previous_key(&self) -> bool {
        self.pools.tenants().iter().any(|tenant| tenant.pools().all().any(|replica| replica.engine.has_previous_key()))
    }

    /// True if a gateway has asked this node for an engine.
    pub fn has_gateways(&self) -> bool {
        self.pools.tenants().iter().any(|tenant| tenant.frontends.has_gateways())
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
    pub fn engines_of_replicas(&self) -> BTreeMap<(String, String), Arc<Replica>> {
        let mut all = BTreeMap::new();
        for tenant in self.pools.tenants() {
            for replica in tenant.pools().all() {
                all.insert((tenant.name.to_string(), replica.id.to_string()), Arc::clone(replica));
            }
        }
        all
    }

    /// The replicas in the operator's pools that nobody has registered, by tenant and id.
    pub fn unregistered_replicas(&self) -> Vec<UnregisteredReplica> {
        let mut all = BTreeMap::new();
        let now_us = self.index().now_us;
        for tenant in self.pools.tenants() {
            for replica in tenant.pools().all().filter(|replica| replica.model.is_none()) {
                let is_current = replica.current_load(now_us).is_some();
                let load = replica.scraped_load().filter(|_| is_current).unwrap_or_default();
                let described = UnregisteredReplica {
                    tenant: Arc::clone(&tenant.name),
                    model: replica.base_model().unwrap_or_default(),
                    id: Arc::clone(&replica.id),
                    condition: replica.engine.condition(),
                    kind: replica.engine.kind(),
                    load: RankLoad { hit_rate: load.hit_rate.or(replica.engine.observed_hit_rate()), ..load },
                };
                all.insert((Arc::clone(&tenant.name), Arc::clone(&replica.id)), described);
            }
        }
        all.into_values().collect()
    }

    /// Tenant, replica id and work of each replica in a pool, as this node's ledgers have it.
    pub fn work(&self) -> BTreeMap<(Arc<str>, Arc<str>), Work> {
        let mut all = BTreeMap::new();
        let now_us = self.index().now_us;
        for tenant in self.pools.tenants() {
            let pools = tenant.pools();
            let mut ledger = tenant.ledger.lock();
            for replica in pools.all() {
                all.insert((Arc::clone(&tenant.name), Arc::clone(&replica.id)), ledger.work(now_us, &replica.key));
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

    /// Warns if gateways ask for a tenant for which no sidecar reports, while sidecars report for others.
    fn other_tenants(&self) -> Option<String> {
        let own = self.pools.tenants().into_iter().find(|tenant| tenant.is_default_tenant())?;
        own.used_at.lock().filter(|at| at.elapsed() < IN_USE)?;
        let engines =
            self.index().view.engines().into_iter().filter(|engine| engine.state.status == EngineStatus::Active);
        let tenants: BTreeSet<String> = engines.map(|engine| engine.engine.registration.id.tenant).collect();
        (!tenants.is_empty() && !tenants.contains(&*own.name)).then(|| {
            format!(
                "gateways are served as the tenant {}, but sidecars report only for {}: give --default-tenant and the sidecars' \
                 --tenant the same name",
                own.name,
                some_of(tenants.into_iter().collect())
            )
        })
    }

    /// Names the engines that fail, unless they seem to have been shut down: their sidecars have gone too.
    fn failing_engines(&self) -> Option<String> {
        let mut failing = BTreeSet::new();
        for tenant in self.pools.tenants() {
            let pools = tenant.pools();
            let reporting = pools.registered.iter().filter(|replica| replica.is_expected_to_work());
            let listed = pools.defined.values().flatten().filter(|replica| replica.engine.is_listed());
            let engines = reporting.chain(listed).map(|replica| &replica.engine);
            for engine in engines.filter(|engine| engine.service() == Service::Active) {
                failing.extend(engine.condition().problem().map(|problem| format!("{} {problem}", engine.id)));
            }
        }
        (!failing.is_empty()).then(|| {
            format!("the engine {}: check it, and this node's connection to it", some_of(failing.into_iter().collect()))
        })
    }

    fn blind_requests(&self) -> Option<String> {
        let counts = self.recent.lock().counts();
        // Listed engines work without events, and every first turn then has this reason.
        let has_listed_engines = self.pools.tenants().iter().any(|tenant| !tenant.pools().defined.is_empty());
        let is_expected = |reason| has_listed_engines && reason == Reason::NoCacheReports;
        let with_problem = || {
            let unexpected = Reason::ALL.into_iter().zip(counts).filter(|(reason, _)| !is_expected(*reason));
            unexpected.filter_map(|(reason, count)| Some((count, reason.problem()?, reason)))
        };
        let total: u64 = counts.iter().sum();
        let blind: u64 = with_problem().map(|(count, ..)| count).sum();
        let (_, (what, next_step), reason) = with_problem().max_by_key(|(count, ..)| *count)?;
        (total >= MIN_REQUESTS && blind as f64 >= total as f64 * NOTABLE_SHARE).then(|| {
            format!("{blind} of the last {total} requests were not routed by their cache, most for the reason {} ({what}): {next_step}", reason.as_str())
        })
    }
}

/// Warns of the models whose engines the operator has all drained.
pub(crate) fn drained_models(pools: &Pools) -> Option<String> {
    let mut drained = BTreeSet::new();
    let mut served = BTreeSet::new();
    for (pool, replica) in pools.members() {
        let models = if replica.engine.service() == Service::Active { &mut served } else { &mut drained };
        models.extend(replica.base_model().map(|model| format!("{model} in the pool {pool}")));
    }
    let models: Vec<String> = drained.difference(&served).cloned().collect();
    if models.is_empty() {
        return None;
    }
    Some(format!(
        "all engines of {} are drained, so its requests fail after the deadline: use `prefixd ctl engine undrain` or `add`",
        some_of(models)
    ))
}

/// Warns of an engine that refuses the operator's key. If clients have tokens, their requests have no other key.
fn refused_key(pools: &Pools, have_clients_tokens: bool) -> Option<String> {
    let mut engines: Vec<_> = pools.all().map(|replica| &replica.engine).filter(|engine| engine.is_listed()).collect();
    engines.sort_by_key(|engine| !engine.has_previous_key());
    for engine in engines {
        if engine.has_previous_key() {
            return Some(format!(
                "the engine {} hasn't accepted the new key in --engine-key-file, and still gets the previous key",
                engine.id
            ));
        }
        if engine.needs_key() && (engine.key().is_some() || have_clients_tokens) {
            return Some(format!("the engine {} needs another key: check --engine-key-file", engine.id));
        }
    }
    None
}

/// Warns if added engines alone form the default pool, and so take the requests of a pool in the settings.
fn bypassed_pool(pools: &Pools) -> Option<String> {
    let default_pool = pools.defined.get(DEFAULT_POOL).filter(|_| !pools.configured.contains(DEFAULT_POOL))?;
    let models: BTreeSet<String> = default_pool.iter().filter_map(|replica| replica.base_model()).collect();
    let mut configured = pools.members().filter(|(pool, _)| pools.configured.contains(pool));
    let (pool, _) =
        configured.find(|(_, replica)| replica.base_model().is_some_and(|model| models.contains(&model)))?;
    Some(format!(
        "the added engines of the default pool get the requests for the model of the pool {pool}: remove them, and add \
         them again with --pool {pool}"
    ))
}

fn some_of(names: Vec<String>) -> String {
    let more = names.len().saturating_sub(MAX_NAMES);
    let shown = names[..names.len() - more].join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}

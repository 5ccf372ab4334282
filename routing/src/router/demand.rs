//! How many engines each pool needs, for autoscalers and for operators.

use crate::engines::pool::Replica;
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::finding_codes as codes;
use crate::pick::{Member, Resource, Role};
use crate::router::Router;
use prefixd_proto::finding::{Finding, Severity};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Demand is rounded to this fraction of an engine, so that an idle pool reaches 0.
const STEPS_PER_ENGINE: f64 = 100.0;

/// The engines of one pool, model and role.
#[derive(Clone, Debug)]
pub struct PoolDemand {
    /// Tenant.
    pub tenant: Arc<str>,
    /// Pool.
    pub pool: String,
    /// Base model; empty if this node has never seen it.
    pub model: String,
    /// Name of the role.
    pub role: &'static str,
    /// Engines that take requests.
    pub working: usize,
    /// Engines with which the current traffic would meet its targets.
    pub needed: f64,
    /// The resource for which requests keep waiting.
    pub shortage: Option<Resource>,
}

impl Router {
    /// The demand on every pool, including the pools without a working engine.
    pub fn demands(&self) -> Vec<PoolDemand> {
        let now_us = self.index().now_us;
        let mut all = Vec::new();
        for tenant in self.pools.tenants() {
            for ((pool, model, role), replicas) in working_replicas(&tenant) {
                let working = replicas.iter().map(|replica| &replica.engine.id).collect::<BTreeSet<_>>().len();
                let mut needed = f64::from(tenant.models.is_missed(&model));
                let mut shortage = None;
                if working > 0 {
                    let members: Vec<Member> = replicas.iter().map(|replica| member(replica)).collect();
                    let demand =
                        tenant.ledgers.lock(members.iter().map(|member| &member.name), 0).demand(now_us, &members);
                    let engines = demand.replicas * working as f64 / members.len() as f64;
                    needed = (engines * STEPS_PER_ENGINE).round() / STEPS_PER_ENGINE;
                    shortage = demand.is_saturated.then_some(demand.resource);
                }
                all.push(PoolDemand { tenant: Arc::clone(&tenant.name), pool, model, role, working, needed, shortage });
            }
        }
        all
    }
}

impl PoolDemand {
    /// Names the scarce resource of a saturated pool.
    pub(super) fn finding(&self) -> Option<Finding> {
        let Self { pool, model, working, .. } = self;
        let resource = self.shortage?.as_str();
        let needed = self.needed.ceil();
        let problem = format!("requests for {model} in the pool {pool} wait for {resource}");
        let fix = format!("the traffic needs about {needed} engines instead of {working}");
        Some(Finding::new(Severity::Degraded, codes::POOL_SATURATED, problem, fix))
    }
}

/// The working replicas by pool, model and role.
fn working_replicas(tenant: &Tenant) -> BTreeMap<(String, String, &'static str), Vec<Arc<Replica>>> {
    let pools = tenant.pools();
    let mut groups: BTreeMap<_, Vec<Arc<Replica>>> = BTreeMap::new();
    for (pool, replica) in pools.members() {
        let engine = &replica.engine;
        let is_working = engine.condition().problem().is_none() && engine.service() == Service::Active;
        let model = replica.base_model().or_else(|| engine.former_base_model());
        if model.is_none() && !is_working {
            continue;
        }
        let group = groups.entry((pool.to_owned(), model.unwrap_or_default(), replica.role.as_str())).or_default();
        if is_working {
            group.push(Arc::clone(replica));
        }
    }
    for pool in pools.defined.keys() {
        if groups.keys().all(|(name, ..)| name != pool) {
            let model = tenant.models.of_pool.get(pool).unwrap_or_default();
            groups.insert((pool.clone(), model, Role::Both.as_str()), Vec::new());
        }
    }
    groups
}

fn member(replica: &Replica) -> Member {
    let capacity_tokens = if replica.role == Role::Prefill { 0 } else { replica.capacity_tokens() };
    Member { name: Arc::clone(&replica.key), slots: replica.slots, capacity_tokens }
}

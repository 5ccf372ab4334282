//! Lists the engines of a model, among which a gateway chooses while no node answers.

use crate::engines::filter::{self, Replicas};
use crate::engines::model_directory::Fallback;
use crate::engines::pool::Reports;
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::pick::Role;
use crate::router::Router;
use crate::router::members::{directory, members_for_gateways};
use std::sync::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

impl Router {
    /// The replicas in service that generate answers for a model or adapter. Their health doesn't count, so all nodes
    /// list the same replicas. An empty name stands for the only model of the pool.
    pub(crate) fn engines_of_model(&self, tenant: &str, pool: Option<&str>, model: &str) -> Arc<Fallback> {
        let Some(tenant) = self.pools.tenant(tenant) else { return Arc::default() };
        let Some(directory) = directory(&tenant, pool, true) else { return fallback(serving(&tenant, pool, model)) };
        directory.fallback(model, || match directory.replicas(model) {
            Some(found) => fallback(found.serving.replicas.clone()),
            None => fallback(serving(&tenant, pool, model)),
        })
    }
}

fn serving(tenant: &Tenant, pool: Option<&str>, model: &str) -> Replicas {
    let Ok(members) = members_for_gateways(tenant, pool) else { return Replicas::new() };
    if model.is_empty() && filter::have_one_model(&members.replicas) {
        return members.replicas;
    }
    filter::serving(&members.replicas, model).map(|serving| serving.replicas).unwrap_or_default()
}

fn fallback(mut replicas: Replicas) -> Arc<Fallback> {
    replicas.retain(|one| !one.is_gone && one.engine.service() == Service::Active && one.role != Role::Prefill);
    if replicas.iter().any(|replica| replica.reports != Reports::Draining) {
        replicas.retain(|replica| replica.reports != Reports::Draining);
    }
    let mut version: u64 = 0;
    for replica in &replicas {
        let place = replica.url.as_ref().map_or(0, |url| xxh3_64(url.host().as_bytes()) ^ u64::from(url.port()));
        let rank = replica.rank.map_or(0, |rank| u64::from(rank) + 1);
        version = version.wrapping_add(xxh3_64_with_seed(replica.id.as_bytes(), place ^ (rank << u16::BITS))).max(1);
    }
    Arc::new(Fallback { replicas, version })
}

//! Lists the engines of a model, among which a gateway chooses while no node answers.

use crate::engines::filter::{self, Replicas};
use crate::engines::pool::Reports;
use crate::engines::service::Service;
use crate::pick::Role;
use crate::router::Router;
use crate::router::members::members_for_gateways;

impl Router {
    /// The replicas in service that generate answers for a model or adapter. Their health doesn't count, so all nodes
    /// list the same replicas. An empty name stands for the only model of the pool.
    pub(crate) fn engines_of_model(&self, tenant: &str, pool: Option<&str>, model: &str) -> Replicas {
        let Some(tenant) = self.pools.tenant(tenant) else { return Replicas::new() };
        let Ok(members) = members_for_gateways(&tenant, pool) else { return Replicas::new() };
        let mut replicas = if model.is_empty() && filter::have_one_model(&members.replicas) {
            members.replicas
        } else {
            filter::serving(&members.replicas, model).map(|serving| serving.replicas).unwrap_or_default()
        };
        replicas.retain(|one| !one.is_gone && one.engine.service() == Service::Active && one.role != Role::Prefill);
        if replicas.iter().any(|replica| replica.reports != Reports::Draining) {
            replicas.retain(|replica| replica.reports != Reports::Draining);
        }
        replicas
    }
}

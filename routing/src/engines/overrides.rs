//! Matches the replicated overrides with the engines that this node knows.

use crate::engines::discovery::{Assignment, Origin};
use crate::engines::engine::Engine;
use crate::engines::pool::Replica;
use crate::engines::roles::Roles;
use crate::engines::service::{Drain, Service};
use prefixd_index::overrides::{Action, EngineOverride};
use prefixd_net::BaseUrl;
use std::collections::HashMap;
use std::sync::Arc;

/// The engines of a tenant by every name that an operator may use: id, URL, address, and the replica ids of sidecars.
pub(crate) struct Names(HashMap<String, Vec<Arc<Engine>>>);

impl Names {
    pub(crate) fn new<'a>(replicas: impl IntoIterator<Item = &'a Arc<Replica>>) -> Self {
        let mut all: HashMap<String, Vec<Arc<Engine>>> = HashMap::new();
        for replica in replicas {
            let engine = &replica.engine;
            let address = engine.address.map(|address| BaseUrl::from(address).to_string());
            let names = [engine.id.to_string(), engine.given_name(), engine.name(), replica.id.to_string()];
            for name in names.into_iter().chain(address) {
                let engines = all.entry(name).or_default();
                if !engines.iter().any(|known| Arc::ptr_eq(known, engine)) {
                    engines.push(Arc::clone(engine));
                }
            }
        }
        Self(all)
    }

    /// The engines with a name. A host name may have several addresses.
    pub(crate) fn get(&self, name: &str) -> &[Arc<Engine>] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }
}

/// Sets the administrative state of the engines of `replicas` from the overrides of their tenant.
pub(super) fn apply<'a>(overrides: impl Iterator<Item = &'a EngineOverride>, replicas: &[Arc<Replica>]) {
    let mut names = None;
    let mut states: HashMap<Arc<str>, Service> = HashMap::new();
    for row in overrides {
        let service = match row.action {
            Action::Add { .. } | Action::SetRole { .. } => continue,
            Action::Drain { deadline_us } => Service::Draining(Drain { deadline_us, since_us: row.since_us }),
            Action::Remove => Service::Removed,
        };
        for engine in names.get_or_insert_with(|| Names::new(replicas)).get(&row.engine) {
            let state = states.entry(Arc::clone(&engine.id)).or_default();
            *state = service.min(*state);
        }
    }
    for replica in replicas {
        replica.engine.set_service(states.get(&replica.engine.id).copied().unwrap_or_default());
    }
}

/// Adds the roles that the overrides give to the engines of `replicas`.
pub(super) fn assign_roles(overrides: &[&EngineOverride], replicas: &[Arc<Replica>], roles: &mut Roles) {
    let mut names = None;
    for (position, row) in overrides.iter().enumerate() {
        let Action::SetRole { role } = &row.action else { continue };
        let Ok(role) = role.parse() else { continue };
        for engine in names.get_or_insert_with(|| Names::new(replicas)).get(&row.engine) {
            roles.assign(&engine.id, Assignment { role, origin: Origin::Override(position) });
        }
    }
}

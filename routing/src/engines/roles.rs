//! Roles assigned by the operator. They override the role that a sidecar or the engine reports.

use crate::engines::discovery::Assignment;
use crate::engines::pool::Replica;
use crate::pick::Role;
use std::collections::HashMap;
use std::sync::Arc;

/// The assigned roles, by engine id. An engine has the same role in all its pools.
#[derive(Default)]
pub(crate) struct Roles(HashMap<Arc<str>, Assignment>);

impl Roles {
    /// Assigns a role, unless another one takes precedence. An engine that is listed for both phases works on both.
    pub(super) fn assign(&mut self, engine: &Arc<str>, new: Assignment) {
        let current = self.0.entry(Arc::clone(engine)).or_insert(new);
        if new.origin > current.origin {
            *current = new;
        } else if new.origin == current.origin && new.role != current.role {
            current.role = Role::Both;
        }
    }

    /// True if the operator has given a role to an engine, even if that is `both`.
    pub(super) fn contains(&self, engine: &str) -> bool {
        self.0.contains_key(engine)
    }

    /// Gives replicas the roles of their engines.
    pub(crate) fn apply(&self, replicas: &mut [Arc<Replica>]) {
        for replica in replicas {
            if let Some(assigned) = self.0.get(&replica.engine.id)
                && assigned.role != replica.role
            {
                Arc::make_mut(replica).role = assigned.role;
            }
        }
    }
}

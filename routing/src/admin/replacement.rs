//! Keeps a drain or a removal from leaving a model without an engine.

use crate::admin::fleet::Fleet;
use crate::admin::messages::AdminError;
use crate::engines::health::Condition;
use crate::engines::pool::Replica;
use crate::engines::service::Service;
use crate::pick::Role;

/// Checks that other engines serve everything that the engines with a name serve now.
pub(super) fn check(fleet: &Fleet, name: &str) -> Result<(), AdminError> {
    let mut leaving = Vec::new();
    let mut staying = Vec::new();
    let mut may_be_starting = false;
    for (_, replica) in fleet.pools.members() {
        let engine = &replica.engine;
        let is_healthy = engine.condition() == Condition::Healthy && !replica.is_gone;
        if fleet.has_name(engine, name) {
            if is_healthy && engine.service().allows_requests(fleet.now_us) {
                leaving.push(&**replica);
            }
        } else if engine.service() == Service::Active && !replica.is_gone {
            may_be_starting |= !is_healthy;
            if is_healthy {
                staying.push(&**replica);
            }
        }
    }
    let Some(model) = leaving.iter().find_map(|replica| unreplaced_model(replica, &staying)) else { return Ok(()) };
    let message = format!(
        "{name} is the last healthy engine for {model}: start another engine first, or use --force to let its requests fail"
    );
    Err(if may_be_starting { AdminError::NotReplaced(message) } else { AdminError::Invalid(message) })
}

/// Describes a model or an adapter of a replica that none of the others serves in its role.
fn unreplaced_model(replica: &Replica, others: &[&Replica]) -> Option<String> {
    let takes_role = |other: &&&Replica| match other.role {
        Role::Both => true,
        Role::Decode if !other.requires_two_steps() => true,
        role => role == replica.role,
    };
    // An engine that refuses this node's key is no replacement. If both engines do, clients send their own keys.
    let accepts_requests = |other: &&&Replica| !other.engine.needs_key() || replica.engine.needs_key();
    let substitutes: Vec<_> = others.iter().filter(takes_role).filter(accepts_requests).collect();
    let Some(models) = replica.engine.model_names().or_else(|| Some(vec![replica.base_model()?])) else {
        return substitutes.is_empty().then(|| "its model".to_owned());
    };
    let is_lost = |model: &&String| substitutes.iter().all(|other| other.has_served(model) == Some(false));
    models.iter().find(is_lost).map(|model| format!("{model:?}"))
}

//! Finds the members of a pool that serve the model and the API of a request.

use crate::Reason;
use crate::engines::filter::{self, Replicas, Serving};
use crate::engines::name_set::NameSet;
use crate::engines::pool::Replica;
use crate::engines::tenant::Tenant;
use crate::request::prompt::Api;
use crate::router::exclusions::Exclusions;
use crate::router::members::{engines_of, members, members_for, unregistered_allowed};
use crate::router::resolve::{Resolved, has_several_models, is_model_away};
use prefixd_kinds::Kind;
use std::sync::Arc;

/// The replicas that serve a request's model, have its stored response if it refers to one, and that its gateway allows.
/// They include the excluded ones. No engine is asked about a request that `is_repeated`.
pub(super) async fn serving(
    resolved: &Resolved<'_>,
    exclusions: &Exclusions,
    is_repeated: bool,
) -> Result<Serving, Reason> {
    let Resolved { request, tenant, .. } = resolved;
    let allowed: NameSet = request.names.allowed.iter().map(String::as_str).collect();
    let found = match serving_in_directory(resolved, &allowed) {
        Some(serving) => Ok(serving),
        None => serving_members(resolved, is_repeated).await,
    };
    if allowed.is_empty() {
        return found;
    }
    let mut unregistered = unregistered_allowed(tenant, resolved.pool.as_deref(), request, &allowed);
    if let Some(owner) = &resolved.owner {
        unregistered.retain(|replica| replica.engine.id == owner.id);
    }
    let is_eligible = |replica: &Arc<Replica>| replica.is_in(&allowed) && !exclusions.forbid(replica);
    let mut serving = match found {
        Ok(serving) => serving,
        Err(reason) if unregistered.is_empty() => return Err(reason),
        // If the gateway sends the model to known engines under another name, the others must not get all its requests.
        Err(reason) if resolved.owner.is_none() && tenant.pools().all_for_gateways().any(is_eligible) => {
            return Err(reason);
        }
        Err(_) => Serving::any(Replicas::new()),
    };
    serving.replicas.append(&mut unregistered);
    serving.replicas.retain(|replica| replica.is_in(&allowed));
    Ok(serving)
}

/// Like [`serving_members`], but reads no replica of another model, and omits those that aren't allowed. `None` if the
/// request needs more than the directory of its pool.
fn serving_in_directory(resolved: &Resolved<'_>, allowed: &NameSet) -> Option<Serving> {
    let directory = resolved.directory()?;
    if resolved.request.authorization.is_some() && directory.needs_key_for_models {
        return None;
    }
    let found = directory.replicas(&resolved.model)?;
    let mut serving = if allowed.is_empty() { found.serving.clone() } else { found.named(allowed) };
    if let Some(owner) = &resolved.owner {
        serving.replicas.retain(|replica| replica.engine.id == owner.id);
        serving.replicas.first()?;
    }
    keep_with_path(&mut serving.replicas, resolved.request.path);
    Some(serving)
}

/// Like [`serving`] for the members of the request's pool, regardless of the names that the gateway gives.
async fn serving_members(resolved: &Resolved<'_>, is_repeated: bool) -> Result<Serving, Reason> {
    let Resolved { request, tenant, model, .. } = resolved;
    let mut members = members_for(tenant, resolved.pool.as_deref(), request)?;
    if let Some(owner) = &resolved.owner {
        members.replicas.retain(|replica| replica.engine.id == owner.id);
    }
    if model.is_empty() {
        keep_with_path(&mut members.replicas, request.path);
    }
    // A gateway can't pick an engine itself for a request such as `GET /v1/models`.
    let takes_any = members.are_listed || request.wants.takes_replica_ids && !request.path.is_empty();
    let mut serving = if !model.is_empty() {
        find_model(resolved, members.replicas, is_repeated).await.ok_or(Reason::UnknownModel)?
    } else if filter::have_one_model(&members.replicas) || request.size() == 0 && takes_any {
        Serving::any(members.replicas)
    } else if resolved.prompt.as_ref().is_some_and(|prompt| prompt.api != Api::Unknown) {
        return Err(Reason::UnknownModel);
    } else {
        return Err(resolved.reason_without_prompt());
    };
    keep_with_path(&mut serving.replicas, request.path);
    Ok(serving)
}

/// The members of a pool that may serve a model, whatever their health.
pub(super) fn may_serve(tenant: &Tenant, pool: Option<&str>, model: &str) -> Result<Replicas, Reason> {
    let members = members(tenant, pool, None)?;
    let replicas = filter::may_serve(members.replicas, model, || has_several_models(tenant));
    match replicas.is_empty() {
        false => Ok(replicas),
        true if is_model_away(tenant, model) => Err(Reason::NoHealthyEngine),
        true => Err(Reason::UnknownModel),
    }
}

/// For a native path, keeps the replicas whose kind has the path, unless there are none.
fn keep_with_path(replicas: &mut Replicas, path: &str) {
    let Some((native, _)) = Kind::find_native_path(path) else { return };
    let has_path = |replica: &Arc<Replica>| replica.engine.kind().has_native_path(native);
    if replicas.iter().any(has_path) {
        replicas.retain(has_path);
    }
}

/// Keeps the replicas that serve the request's model. If none is known to, the engines are asked for their models
/// first.
async fn find_model(resolved: &Resolved<'_>, members: Replicas, is_repeated: bool) -> Option<Serving> {
    let Resolved { request, tenant, model, .. } = resolved;
    let serving = filter::serving(&members, model).or_else(|| serving_unlisted(resolved, &members, false));
    let client_key = request.authorization.map(|key| &**key);
    let can_learn_more = client_key.is_some() && members.iter().any(|replica| replica.needs_key_for_models());
    if serving.is_some() && !can_learn_more {
        return serving;
    }
    if !is_repeated && members.iter().any(|replica| replica.engine.may_be_contacted()) {
        Box::pin(tenant.models.read(engines_of(&members), &tenant.client, client_key)).await;
    }
    // The proxy would send the request to one of these engines anyway. A gateway may have others.
    filter::serving(&members, model).or_else(|| serving_unlisted(resolved, &members, request.wants.is_sent_by_node))
}

/// The replicas that accept a name which none of them lists. `if_unknown` is assumed for a kind that may do so.
///
/// The name must be unambiguous: there is only one model, and the name isn't that of a model whose engines are away.
fn serving_unlisted(resolved: &Resolved<'_>, members: &[Arc<Replica>], if_unknown: bool) -> Option<Serving> {
    let Resolved { request, tenant, model, .. } = resolved;
    let mut replicas = members.to_vec();
    replicas.retain(|replica| replica.engine.kind().accepts_unlisted(model).unwrap_or(if_unknown));
    if replicas.is_empty() && tenant.models.is_accepted(model) {
        replicas = members.to_vec();
    }
    let is_listed_elsewhere =
        || tenant.pools().all_for_gateways().any(|replica| replica.has_served(model) == Some(true));
    if replicas.is_empty() || tenant.models.was_served(model) || is_listed_elsewhere() {
        return None;
    }
    let is_pool_given = request.pool.is_some() || request.subset.is_some();
    let has_one_model = filter::have_one_model(members) && (is_pool_given || !has_several_models(tenant));
    has_one_model.then(|| Serving::any(replicas))
}

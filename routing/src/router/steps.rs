//! Decides which requests and engines can have separate steps for prefill and decode. Behind a gateway, another program
//! runs the steps, so these limits apply only to the proxy.

use crate::Reason;
use crate::pick::{Candidate, Progress, Role};
use crate::request::parse::api_of_path;
use crate::router::plan::Plan;
use crate::router::resolve::Resolved;
use crate::router::route::Route;
use crate::router::select::Candidates;
use crate::router::selection::Selection;
use crate::router::serving::may_serve;
use prefixd_kinds::Kind;

/// Removes the prefill engines that can't transfer their blocks.
pub(super) fn limit_prefill_engines(resolved: &Resolved<'_>, candidates: &mut Candidates) {
    if resolved.request.wants.is_sent_by_node {
        let is_concurrent = candidates.decode.iter().any(|replica| replica.requires_two_steps());
        candidates
            .prefill
            .retain(|replica| if is_concurrent { replica.requires_two_steps() } else { replica.engine.can_transfer() });
    }
}

/// Gives the role `Both` to the candidates that would have to compute the prompt and generate the answer.
pub(super) fn set_effective_roles(resolved: &Resolved<'_>, candidates: &Candidates, described: &mut [Candidate]) {
    if candidates.decode.iter().all(|replica| replica.role == Role::Both) {
        return;
    }
    let is_proxied = resolved.request.wants.is_sent_by_node;
    let sources = if candidates.prefill.is_empty() { &candidates.decode } else { &candidates.prefill };
    let can_separate = allows_two_steps(resolved) && sources.iter().all(|replica| replica.engine.can_transfer());
    for (candidate, replica) in described.iter_mut().zip(&candidates.decode) {
        let is_last_resort = replica.role == Role::Prefill;
        let has_two_steps = if replica.requires_two_steps() {
            resolved.may_generate()
        } else {
            can_separate && replica.engine.can_transfer()
        };
        if is_last_resort || is_proxied && !has_two_steps {
            candidate.role = Role::Both;
        }
    }
}

/// Checks a selection for the proxy whose engine can't answer alone.
///
/// # Errors
/// The request needs a second engine, and there is none. The choice is then withdrawn.
pub(super) fn check_second_engine(resolved: &Resolved<'_>, selection: &mut Selection) -> Result<(), Reason> {
    if !resolved.request.wants.is_sent_by_node || !selection.replica.requires_two_steps() {
        return Ok(());
    }
    if !resolved.may_generate() || resolved.owner.is_some() {
        selection.plan = Plan::Direct;
    } else if selection.plan.prefill().is_none() {
        selection.assigned.update(&Progress::Rejected);
        return Err(Reason::NoHealthyEngine);
    }
    Ok(())
}

/// True if the pool of a route has another working prefill engine for its model.
pub(crate) fn has_other_prefill_engine(route: &Route) -> bool {
    let replicas = may_serve(route.tenant(), route.summary.pool.as_deref(), &route.summary.model).unwrap_or_default();
    let mut engines = replicas.iter().filter(|replica| replica.role == Role::Prefill).map(|replica| &replica.engine);
    engines.any(|engine| engine.id != route.computing().engine.id && engine.condition().problem().is_none())
}

/// True if the engine of a request may be told to pull blocks. Only the proxy can repeat a request whose pull hangs.
pub(super) fn allows_pull(resolved: &Resolved<'_>) -> bool {
    resolved.request.wants.is_sent_by_node && allows_two_steps(resolved)
}

/// True if both engines would see the same single prompt, and the response needs nothing else from the prefill.
fn allows_two_steps(resolved: &Resolved<'_>) -> bool {
    let request = resolved.request;
    let Some(prompt) = resolved.prompt.as_ref().filter(|_| !request.is_single_step) else { return false };
    // Truncation depends on the limit of the answer, and a stored response is on one engine.
    let is_same_prompt = prompt.truncation.is_none() && prompt.previous_response_id.is_none();
    let needs_only_blocks = prompt.reads_cache && !prompt.returns_text;
    // The prefill engine frees the blocks after the first read.
    let is_read_once = prompt.sequences.len() == 1 && !prompt.has_several_answers;
    let is_left_to_proxy = !prompt.has_transfer_params && !prompt.is_background;
    // The native APIs have other fields for the limit of the answer.
    let is_common_api = api_of_path(request.path) == prompt.api && Kind::find_native_path(request.path).is_none();
    is_same_prompt && needs_only_blocks && is_read_once && is_left_to_proxy && is_common_api
}

//! Recognizes the waiting requests that the engines will probably reject. The result is a guess, so it only makes the
//! proxy ask an engine.

use crate::engines::engine::{Engine, Serves};
use crate::engines::pool::Replica;
use crate::identify::{BYTES_PER_TOKEN, ESTIMATE_MARGIN};
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::router::resolve::{Resolved, has_several_models, is_model_away};
use crate::router::select::{Candidates, Matches};
use crate::router::waiting::LikelyRejection;
use prefixd_kinds::Kind;
use std::sync::Arc;

/// Sets [`crate::router::waiting::Notes::likely_rejection`] for a request that must wait, if it will probably be
/// rejected.
pub(super) fn note_likely_rejection(resolved: &Resolved<'_>, candidates: &Candidates, sequences: &[Matches]) {
    let wants = resolved.request.wants;
    let Some(notes) = wants.notes.filter(|_| wants.is_sent_by_node) else { return };
    if notes.likely_rejection.get().is_some() || !allows_trial(resolved) {
        return;
    }
    let answering_alone = candidates.decode.iter().filter(|replica| !replica.requires_two_steps());
    let longest = answering_alone.max_by_key(|replica| {
        // The rejection of an engine that rejects everything says nothing about the request.
        let is_credible = !replica.engine.keeps_rejecting();
        (replica.engine.context_tokens().unwrap_or(u64::MAX), is_credible)
    });
    let Some(replica) = longest else { return };
    let expects_not_found = is_unknown(resolved, replica);
    if expects_not_found || is_too_long(resolved, &replica.engine, sequences) || is_malformed(resolved) {
        let engine = Arc::clone(&replica.engine);
        let fingerprint = resolved.fingerprint();
        notes.likely_rejection.get_or_init(|| LikelyRejection { engine, expects_not_found, fingerprint });
    }
}

/// True if an engine can get a copy of the request, and closing the connection undoes the copy.
fn allows_trial(resolved: &Resolved<'_>) -> bool {
    let path = resolved.request.path;
    let api = api_of_path(path);
    // Native paths need checks of keys and salts that depend on the engine.
    if api == Api::Unknown || Kind::find_native_path(path).is_some() {
        return false;
    }
    match &resolved.prompt {
        // A trial would lack the cache salt that is derived from `extra_key`.
        Some(prompt) => !prompt.is_background && !prompt.has_transfer_params && !prompt.has_extra_key,
        // The body may ask for a background response.
        None => api != Api::Responses,
    }
}

/// True if a sequence and its answer may exceed the context of an engine, and no engine of the model has a longer one.
fn is_too_long(resolved: &Resolved<'_>, engine: &Engine, sequences: &[Matches]) -> bool {
    let Some(prompt) = resolved.prompt.as_ref().filter(|prompt| prompt.truncation.is_none()) else { return false };
    let Some(context_tokens) = engine.context_tokens() else { return false };
    let mut longest = 0;
    for (matches, sequence) in sequences.iter().zip(&prompt.sequences) {
        let mut tokens = u64::from(matches.known.tokens);
        if !matches.known.is_complete {
            // The estimate in `known` has an upper bound.
            let by_size = (sequence.digests.end.bytes / BYTES_PER_TOKEN) as u64;
            tokens = (tokens.max(by_size) as f64 * ESTIMATE_MARGIN) as u64;
        }
        longest = longest.max(tokens);
    }
    if longest + u64::from(prompt.max_answer_tokens.max(1)) <= context_tokens {
        return false;
    }
    let pools = resolved.tenant.pools();
    let mut serving = pools.all().filter(|replica| replica.has_served(&resolved.model) == Some(true));
    !serving.any(|replica| replica.engine.context_tokens() > Some(context_tokens))
}

/// True if the request names a model or a stored response that the replica isn't known to have.
fn is_unknown(resolved: &Resolved<'_>, replica: &Replica) -> bool {
    let Resolved { tenant, model, .. } = resolved;
    if resolved.stored_response_id().is_some() && resolved.owner.is_none() {
        return true;
    }
    let is_unlisted = !model.is_empty() && replica.serves(model) == Some(Serves::No);
    is_unlisted && !tenant.models.is_accepted(model) && !is_model_away(tenant, model)
}

/// True if the body isn't a valid request of its API, as far as the parser knows.
fn is_malformed(resolved: &Resolved<'_>) -> bool {
    let is_understood = resolved.prompt.as_ref().is_some_and(|prompt| prompt.api != Api::Unknown);
    if is_understood || resolved.request.body.lacks_memory() {
        return false;
    }
    // An engine of another model would reject a valid request too.
    !resolved.model.is_empty() || !has_several_models(&resolved.tenant)
}

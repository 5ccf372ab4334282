//! LookupRoute for a name that engines serve besides the name under which they are reported.

use crate::grpc::GrpcContext;
use crate::grpc::lookup::LookupOptions;
use prefixd_index::{LookupRequest, Reason, View};
use prefixd_proto::inferencecache::LookupRouteResponse;
use std::collections::HashSet;

impl GrpcContext {
    /// Looks a prompt up in each model whose engines serve the name. It counts once, in the model with the best answer.
    pub(super) fn answer_by_other_name<B: AsRef<[u8]>>(
        &self,
        view: &View,
        request: &LookupRequest<'_, B>,
        options: LookupOptions,
    ) -> LookupRouteResponse {
        let models = view.models_of_name(request.tenant, request.model);
        let ask = |model: &str, is_dry_run: bool| {
            let options = LookupOptions { max_replicas: None, is_dry_run, ..options };
            let mut response = self.answer(view, &LookupRequest { model, ..*request }, options);
            keep_replicas(&mut response, |replica| view.serves_name(request.tenant, model, replica, request.model));
            response
        };
        let mut others = Vec::new();
        if models.len() > 1 {
            others.extend(models.iter().map(|model| (model, ask(model, true))));
            others.sort_by_key(|(_, response)| quality(response));
        }
        let best = others.pop().map_or(&models[0], |(model, _)| model);
        let mut response = ask(best, options.is_dry_run);
        for (_, other) in others {
            if is_match(&response) && is_match(&other) {
                response.replica_scores.extend(other.replica_scores);
                response.replica_scores.sort_by(|a, b| b.score.total_cmp(&a.score));
                // An engine can have a sidecar for each of its names.
                let mut seen = HashSet::new();
                keep_replicas(&mut response, |replica| seen.insert(replica.to_owned()));
            }
        }
        if let Some(limit) = options.max_replicas {
            response.replica_scores.truncate(limit.get() as usize);
        }
        response
    }
}

fn is_match(response: &LookupRouteResponse) -> bool {
    response.reason_code == Reason::PrefixMatch.as_str()
}

/// Orders responses: the longest match is best, then any other hint, and then an answer from a known model.
fn quality(response: &LookupRouteResponse) -> (bool, Option<i32>, bool) {
    let matched_tokens = response.replica_scores.iter().map(|score| score.matched_tokens).max();
    (is_match(response), matched_tokens, response.reason_code == Reason::NoHint.as_str())
}

/// Removes the other replicas from a response. Without any replica left, a hint becomes NO_HINT.
fn keep_replicas(response: &mut LookupRouteResponse, mut is_kept: impl FnMut(&str) -> bool) {
    let had_hint = !response.replica_scores.is_empty();
    response.replica_scores.retain(|score| is_kept(&score.replica_id));
    if had_hint && response.replica_scores.is_empty() {
        response.reason_code = Reason::NoHint.as_str().to_owned();
    }
}

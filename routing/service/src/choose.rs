//! Passes Choose from the gRPC port to the router.

use prefixd_index::engine::ReplicaId;
use prefixd_proto::gateway::ChooseRequest;
use prefixd_routing::Reason;
use prefixd_routing::api::choose::{Answer, ChooseApi, Outcome};
use prefixd_routing::router::Router;
use prefixd_server::extension::{Choice, ChoiceLookup};
use prefixd_server::recent_lookups::RecentPrompt;
use tokio::time::Instant;
use tonic::Status;

/// Answers Choose.
///
/// # Errors
/// The node is starting, and knows no engine for the request yet.
pub(crate) async fn answer(
    api: &ChooseApi,
    request: ChooseRequest,
    is_dry_run: bool,
    deadline: Instant,
) -> Result<Choice, Status> {
    let Answer { response, outcome } = api.choose(request, is_dry_run, deadline).await;
    let Some(Outcome { reason, model, has_prompt, is_repeat, lookup }) = outcome else {
        return Ok(Choice { response, lookup: None });
    };
    if reason == Reason::Starting {
        return Err(Status::unavailable(
            "this node is starting, and knows no engine for the request; try another node",
        ));
    }
    if is_dry_run || is_repeat {
        return Ok(Choice { response, lookup: None });
    }
    let mut counted = ChoiceLookup { model, has_prompt, ..ChoiceLookup::default() };
    if let Some(lookup) = lookup {
        counted.model = lookup.model.to_string();
        counted.scheme = lookup.scheme;
        counted.adapter = lookup.adapter;
        counted.hashes = lookup.hashes;
        counted.block_tokens = lookup.block_tokens;
        counted.lacks_tokens = lookup.lacks_tokens;
    }
    Ok(Choice { response, lookup: Some(counted) })
}

/// Returns the prompts for which the router has recently chosen a replica.
pub(crate) fn recent_prompts(router: &Router, replica: &ReplicaId) -> Vec<RecentPrompt> {
    router.recent_prompts(replica).into_iter().map(|(adapter, hashes)| RecentPrompt { adapter, hashes }).collect()
}

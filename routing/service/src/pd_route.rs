//! LookupPDRoute by the router, which also knows the pools, the health of engines and the requests in flight.

use prefixd_proto::inferencecache::{LookupPdRouteRequest, LookupPdRouteResponse};
use prefixd_routing::Reason;
use prefixd_routing::engines::pool::Replica;
use prefixd_routing::router::{PromptRequest, Router};
use prefixd_server::grpc::pd_route::transport_hint;
use std::num::NonZeroU32;

/// Chooses both engines. Without an engine for the model, the answer is NO_HINT.
pub(crate) fn choose(router: &Router, request: &LookupPdRouteRequest) -> LookupPdRouteResponse {
    let hash = request.prefix_hash.as_ref().try_into().map(u64::from_be_bytes);
    let prompt = PromptRequest {
        tenant: &request.tenant_id,
        model: &request.model_id,
        pool: &request.pd_topology_ref,
        adapter: &request.adapter_id,
        token_ids: &request.token_ids,
        cache_salt: &request.cache_salt,
        prefix_hash: hash.ok().map(|hash| (hash, u32::try_from(request.prefix_token_count).unwrap_or(0))),
    };
    let Ok(route) = router.route_prompt(&prompt) else {
        return LookupPdRouteResponse { reason_code: "NO_HINT".into(), ..Default::default() };
    };
    let headers = route.headers().into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let reason_code = if route.reason == Reason::Load { "LOAD" } else { "PREFIX_MATCH" };
    let (decode, prefill) = (&route.replica, route.prefill().unwrap_or(&route.replica));
    LookupPdRouteResponse {
        prefill_replica_id: prefill.id.as_ref().into(),
        decode_replica_id: decode.id.as_ref().into(),
        transport_hint: transport(prefill).into(),
        reason_code: reason_code.into(),
        prefill_address: prefill.endpoint().unwrap_or_default(),
        prefill_data_parallel_rank: prefill.rank.unwrap_or(0),
        prefill_bootstrap_port: prefill.bootstrap_port,
        prefill_matched_tokens: route.cached_tokens,
        decode_address: decode.endpoint().unwrap_or_default(),
        decode_data_parallel_rank: decode.rank.unwrap_or(0),
        headers,
    }
}

/// Transport that an engine uses by default.
fn transport(prefill: &Replica) -> &'static str {
    let kind = if prefill.kind.is_empty() { prefill.engine.kind().name() } else { &prefill.kind };
    transport_hint(kind, NonZeroU32::new(prefill.bootstrap_port))
}

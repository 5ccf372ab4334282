//! LookupPDRoute: chooses an engine for the *prefill*, which computes the prompt, and one for the *decode*, which
//! generates the output. Unless an [extension](crate::extension) chooses, the choice uses the index and the load that
//! registered engines report.

use crate::config::limits::MAX_TOKEN_IDS;
use crate::grpc::GrpcContext;
use prefixd_index::engine::EngineStatus;
use prefixd_index::limits::MAX_CHAIN_BLOCKS;
use prefixd_index::overrides::Action;
use prefixd_index::{LookupRequest, LookupScratch, MatchRule, RankConfig, ReportedStats, View, fingerprint};
use prefixd_net::BaseUrl;
use prefixd_proto::inferencecache::registered_replica::Role;
use prefixd_proto::inferencecache::{LookupPdRouteRequest, LookupPdRouteResponse};
use rand::seq::SliceRandom;
use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU32;
use std::sync::Arc;

/// A separate prefill is worth the transfer of its result if at least this many tokens are uncached.
const MIN_PREFILL_TOKENS: u32 = 512;
/// Maximum number of block formats that are looked up for one request. The engines of a model normally share one.
const MAX_BLOCK_FORMATS: usize = 4;

/// How an engine turns a prompt into block hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct BlockFormat {
    scheme: String,
    block_tokens: u32,
}

/// A registered engine that can serve the request.
#[derive(Debug, Default)]
struct Candidate {
    replica: String,
    /// The engine's address as `host:port`.
    endpoint: String,
    /// The kind of engine, such as "vllm".
    kind: String,
    role: Role,
    data_parallel_rank: u32,
    bootstrap_port: Option<NonZeroU32>,
    format: BlockFormat,
    /// Leading tokens of the prompt that the engine has cached. Set by [`fill_cached_tokens`].
    cached_tokens: u32,
    /// Running and waiting requests.
    requests: f64,
}

impl Candidate {
    fn can_prefill(&self) -> bool {
        self.role != Role::Decode
    }

    fn can_decode(&self) -> bool {
        self.role != Role::Prefill
    }

    /// False for a decode engine of SGLang, which never computes a prompt.
    fn can_answer_alone(&self) -> bool {
        self.can_decode() && (self.can_prefill() || self.kind != "sglang")
    }

    fn uncached_tokens(&self, prompt_tokens: u32) -> u32 {
        prompt_tokens.saturating_sub(self.cached_tokens)
    }

    /// Estimates the work before the first output token, assuming that each of the engine's requests has as many
    /// uncached tokens as this one. One token is added, so that the load still matters for a fully cached prompt.
    fn prefill_cost(&self, prompt_tokens: u32) -> f64 {
        (f64::from(self.uncached_tokens(prompt_tokens)) + 1.0) * (self.requests + 1.0)
    }
}

/// The engines for the two phases of a request. Both may be the same.
struct Choice<'a> {
    prefill: &'a Candidate,
    decode: &'a Candidate,
}

impl GrpcContext {
    /// Chooses both engines. Without an engine for the model, the answer is NO_HINT.
    pub(super) fn pd_route(&self, mut request: LookupPdRouteRequest) -> LookupPdRouteResponse {
        request.token_ids.truncate(MAX_TOKEN_IDS);
        if let Some(extension) = &self.extension {
            return extension.pd_route(&request);
        }
        let view = self.node.view();
        let name = request.model_id.clone();
        let mut candidates = Vec::new();
        for model in view.models_of_name(&request.tenant_id, &name) {
            request.model_id = model;
            let mut of_model = self::candidates(&view, &request);
            of_model.retain(|one| view.serves_name(&request.tenant_id, &request.model_id, &one.replica, &name));
            fill_block_sizes(&mut of_model, &view, &request, &self.rank);
            fill_cached_tokens(&mut of_model, &view, &request, self.rank.match_rule, self.node.now_us());
            candidates.append(&mut of_model);
        }
        // Breaks ties at random.
        candidates.shuffle(&mut rand::rng());
        let Some(Choice { prefill, decode }) = choose(&candidates, prompt_tokens(&request)) else {
            return LookupPdRouteResponse { reason_code: "NO_HINT".into(), ..Default::default() };
        };
        LookupPdRouteResponse {
            prefill_replica_id: prefill.replica.clone(),
            decode_replica_id: decode.replica.clone(),
            transport_hint: transport_hint(&prefill.kind, prefill.bootstrap_port).into(),
            reason_code: if prefill.cached_tokens > 0 { "PREFIX_MATCH" } else { "LOAD" }.into(),
            prefill_address: prefill.endpoint.clone(),
            prefill_data_parallel_rank: prefill.data_parallel_rank,
            prefill_bootstrap_port: prefill.bootstrap_port.map_or(0, NonZeroU32::get),
            prefill_matched_tokens: prefill.cached_tokens,
            decode_address: decode.endpoint.clone(),
            decode_data_parallel_rank: decode.data_parallel_rank,
            ..Default::default()
        }
    }
}

/// Returns the API's name of the transport that a prefill engine of this kind uses by default.
pub fn transport_hint(kind: &str, bootstrap_port: Option<NonZeroU32>) -> &'static str {
    match kind {
        "vllm" if bootstrap_port.is_none() => "NIXL",
        "vllm" | "sglang" => "Mooncake",
        _ => "Direct",
    }
}

fn prompt_tokens(request: &LookupPdRouteRequest) -> u32 {
    if request.token_ids.is_empty() {
        return u32::try_from(request.prefix_token_count).unwrap_or(0);
    }
    u32::try_from(request.token_ids.len()).unwrap_or(u32::MAX)
}

/// Returns the engines of the request's model and adapter that are active, have an address and aren't drained. An
/// engine that reports no load is assumed to have the mean load of the others.
fn candidates(view: &View, request: &LookupPdRouteRequest) -> Vec<Candidate> {
    let requests_by_replica = requests_by_replica(view, request);
    let mean_requests = requests_by_replica.values().sum::<f64>() / requests_by_replica.len().max(1) as f64;
    let drained = drained_engines(view, &request.tenant_id);
    let mut candidates = Vec::new();
    view.for_each_engine(&request.tenant_id, |engine, state| {
        let id = &engine.registration.id;
        let info = &engine.registration.info;
        let has_adapter = request.adapter_id.is_empty() || info.adapters.contains(&request.adapter_id);
        if id.model != request.model_id || state.status != EngineStatus::Active || !has_adapter {
            return;
        }
        // The caller couldn't reach an engine without a valid address.
        let Ok(url) = info.address.parse::<BaseUrl>() else { return };
        if drained.contains(&id.replica) || drained.contains(&url.to_string()) {
            return;
        }
        candidates.push(Candidate {
            replica: id.replica.clone(),
            endpoint: format!("{}:{}", url.host(), url.port()),
            kind: info.engine.clone(),
            // An unknown role excludes neither phase.
            role: Role::try_from(info.role).unwrap_or(Role::Both),
            data_parallel_rank: info.rank,
            bootstrap_port: NonZeroU32::new(info.bootstrap_port),
            format: BlockFormat { scheme: info.scheme.clone(), block_tokens: info.block_tokens },
            cached_tokens: 0,
            requests: requests_by_replica.get(id.replica.as_str()).copied().unwrap_or(mean_requests),
        });
    });
    candidates
}

/// Returns the running and waiting requests of each replica of the model that reports its load.
fn requests_by_replica(view: &View, request: &LookupPdRouteRequest) -> HashMap<Arc<str>, f64> {
    let mut requests = HashMap::new();
    for ReportedStats { replica, stats, .. } in view.replica_stats(&request.tenant_id, &request.model_id) {
        let Some(running) = stats.load.running_requests else { continue };
        let waiting = stats.load.waiting_requests.unwrap_or(0);
        requests.insert(replica, f64::from(running) + f64::from(waiting));
    }
    requests
}

/// Returns the URLs and replica ids of a tenant's engines that an operator has drained or removed.
fn drained_engines(view: &View, tenant: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for row in &view.engine_overrides().rows {
        if row.tenant == tenant && matches!(row.action, Action::Drain { .. } | Action::Remove) {
            names.insert(row.engine.clone());
        }
    }
    names
}

/// Assumes the model's block size for the engines that don't know their own yet, and have registered with 0.
fn fill_block_sizes(candidates: &mut [Candidate], view: &View, request: &LookupPdRouteRequest, rank: &RankConfig) {
    for Candidate { format, .. } in candidates {
        if format.block_tokens == 0 {
            format.block_tokens = view.block_size(&request.tenant_id, &request.model_id, &format.scheme, rank).tokens;
        }
    }
}

/// Looks up how much of the prompt each candidate has cached. A request without token ids has only the hash of its
/// whole prefix, which is cached entirely or not at all.
fn fill_cached_tokens(
    candidates: &mut [Candidate],
    view: &View,
    request: &LookupPdRouteRequest,
    rule: MatchRule,
    now_us: u64,
) {
    let formats: BTreeSet<_> = candidates.iter().map(|candidate| candidate.format.clone()).collect();
    let root = (!request.cache_salt.is_empty()).then(|| fingerprint::salt_root(&request.cache_salt));
    let has_token_ids = !request.token_ids.is_empty();
    let mut scratch = LookupScratch::default();
    for format in formats.into_iter().take(MAX_BLOCK_FORMATS) {
        let block_tokens = format.block_tokens;
        let chain = fingerprint::chain_from(root, &request.token_ids, block_tokens as usize);
        let block_hashes: Vec<_> = chain.take(MAX_CHAIN_BLOCKS).map(fingerprint::to_bytes).collect();
        let lookup = LookupRequest {
            tenant: &request.tenant_id,
            model: &request.model_id,
            scheme: &format.scheme,
            adapter: &request.adapter_id,
            prefix_hash: if has_token_ids { &[] } else { &request.prefix_hash[..] },
            block_hashes: &block_hashes,
            ..LookupRequest::default()
        };
        view.matches(&lookup, rule, None, now_us, &mut scratch, |holders| {
            for candidate in candidates.iter_mut().filter(|candidate| candidate.format == format) {
                let Some(held) = holders.get(&candidate.replica) else { continue };
                candidate.cached_tokens =
                    if has_token_ids { held.blocks.saturating_mul(block_tokens) } else { prompt_tokens(request) };
            }
        });
    }
}

/// Chooses the engines; `None` if the candidates can't run both phases.
///
/// 1. The cheapest engine that can answer alone does so if it has little to compute, or if there is no prefill engine.
/// 2. Otherwise the cheapest prefill engine computes the prompt, and also decodes if its role allows that.
/// 3. Otherwise the decode engine with the fewest requests decodes.
fn choose(candidates: &[Candidate], prompt_tokens: u32) -> Option<Choice<'_>> {
    let by_cost =
        |a: &&Candidate, b: &&Candidate| a.prefill_cost(prompt_tokens).total_cmp(&b.prefill_cost(prompt_tokens));
    let alone = candidates.iter().filter(|engine| engine.can_answer_alone()).min_by(by_cost);
    let prefill = candidates.iter().filter(|engine| engine.can_prefill()).min_by(by_cost);
    if let Some(alone) = alone
        && (alone.uncached_tokens(prompt_tokens) < MIN_PREFILL_TOKENS || prefill.is_none())
    {
        return Some(Choice { prefill: alone, decode: alone });
    }
    let prefill = prefill?;
    if prefill.can_decode() {
        return Some(Choice { prefill, decode: prefill });
    }
    let decoders = candidates.iter().filter(|engine| engine.can_decode());
    let decode = decoders.min_by(|a, b| a.requests.total_cmp(&b.requests))?;
    Some(Choice { prefill, decode })
}

#[cfg(test)]
mod tests {
    use super::*;
    use Role::{Both, Decode, Prefill};

    /// Chooses for a prompt of 2,000 tokens, and returns "P then D": the row numbers of the prefill and the decode
    /// engine. Each row has the role, the cached tokens and the requests of a candidate.
    fn chosen(rows: &[(Role, u32, u8)]) -> Option<String> {
        let mut candidates = Vec::new();
        for (position, (role, cached_tokens, requests)) in rows.iter().copied().enumerate() {
            candidates.push(Candidate {
                replica: position.to_string(),
                role,
                cached_tokens,
                requests: requests.into(),
                ..Candidate::default()
            });
        }
        let Choice { prefill, decode } = choose(&candidates, 2_000)?;
        Some(format!("{} then {}", prefill.replica, decode.replica))
    }

    #[test]
    fn chooses_by_role_cache_and_load() {
        for (rows, expected) in [
            (&[(Prefill, 0, 0), (Prefill, 1_500, 2), (Decode, 0, 9), (Decode, 0, 3)][..], "1 then 3"),
            (&[(Prefill, 0, 0), (Prefill, 1_500, 4), (Decode, 0, 0)], "0 then 2"),
            (&[(Prefill, 2_000, 0), (Decode, 0, 0), (Decode, 1_900, 3)], "2 then 2"),
            (&[(Both, 0, 0), (Both, 1_000, 0)], "1 then 1"),
            (&[(Decode, 0, 5), (Decode, 0, 1)], "1 then 1"),
        ] {
            assert_eq!(chosen(rows).as_deref(), Some(expected), "{rows:?}");
        }
        assert_eq!(chosen(&[(Prefill, 2_000, 0)]), None);
    }

    #[test]
    fn a_decode_engine_of_sglang_never_answers_alone() {
        let candidates =
            [Decode, Prefill].map(|role| Candidate { kind: "sglang".into(), role, ..Candidate::default() });
        let Choice { prefill, decode } = choose(&candidates, 10).unwrap();
        assert_eq!(prefill.role, Prefill);
        assert_eq!(decode.role, Decode);
        assert!(choose(&candidates[..1], 10).is_none());
    }
}

//! The steps from a request to its route.

use crate::accuracy::HitCounts;
use crate::engines::filter::{Confidence, Filters, Replicas, Subset};
use crate::engines::large_pool::PoolKey;
use crate::identify::{Identified, Need, PromptBlocks};
use crate::journal::{Evidence, Outline, bounded};
use crate::metrics::{InFlight, TokenKind};
use crate::pick::{Claim, HashedPrefix, Policy, Progress, Request, Wait};
use crate::request::parse::api_of_path;
use crate::request::prompt::{Digests, MAX_PROMPTS, Prompt};
use crate::router::Router;
use crate::router::members::members;
use crate::router::policy::session_of;
use crate::router::request::{EngineIds, Frontend, RouteRequest, is_inference_path};
use crate::router::resolve::Resolved;
use crate::router::route::{RequestSummary, Route, reason_of};
use crate::router::schedule::order_of;
use crate::router::select::{Candidates, Matches};
use crate::router::serving::{may_serve, serving};
use crate::router::steps::{allows_pull, check_second_engine, limit_prefill_engines, set_effective_roles};
use crate::router::waiting::{CacheNeed, Holder, NoRoute};
use crate::{Freshness, Reason};
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_kinds::Kind;
use prefixd_net::environment;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Factor by which a prompt may have more tokens than estimated, for the comparison with an engine's context length.
const ESTIMATE_MARGIN: f64 = 1.25;
/// Limit of the wait for an engine to start. It ends before the first keep-alive, so that the refusal has a status.
const MAX_START_WAIT: Duration = Duration::from_secs(25);
/// Interval at which a request checks whether an engine has started.
const START_POLL_US: u64 = 500_000;

/// One attempt to choose an engine for a request.
#[derive(Copy, Clone)]
struct Round {
    /// Time for which this node has queued the request.
    waited: Duration,
    /// True if the request has already waited in the queue. Engines are not queried for it again.
    is_repeated: bool,
    /// Distinguishes equal requests in the queue.
    nonce: u64,
    /// It may change while a request waits.
    policy: Policy,
}

impl Router {
    /// Chooses the engine for a request, or returns the reason why no engine is available.
    pub(crate) async fn route(&self, request: &RouteRequest<'_>) -> Result<Route, Reason> {
        let Some(tenant) = self.pools.tenant(request.tenant) else {
            let reason = self.unless_starting(Reason::NoEngine);
            self.count_reason(request, reason);
            return Err(reason);
        };
        if !request.is_dry_run {
            tenant.frontends.record(request.frontend == Frontend::Proxy);
        }
        let mut resolved = Resolved::new(tenant, request).await;
        if let Some(notes) = request.holder.notes() {
            notes.model.get_or_init(|| bounded(&resolved.model));
            notes.pool.get_or_init(|| bounded(resolved.pool_name()));
            notes.policy.get_or_init(|| self.policy(&resolved));
        }
        let tenant = &resolved.tenant;
        if tenant.waking.is_active() {
            Box::pin(tenant.waking.wait_for_probes(tenant.inventory.engines(), &resolved.model)).await;
        }
        let chosen = self.wait_for_room(&mut resolved).await;
        self.count_reason(request, reason_of(&chosen));
        let mut route = chosen?;
        if request.is_dry_run {
            route.assigned.update(&Progress::Rejected);
        }
        route.summary = summary(resolved);
        Ok(route)
    }

    /// The other replicas that aren't excluded and may serve the request of a route, with at least this confidence.
    pub(crate) fn alternatives(&self, route: &Route, excluded: &EngineIds, worst: Confidence) -> Replicas {
        let RequestSummary { pool, model, .. } = &route.summary;
        let Ok(mut replicas) = may_serve(route.tenant(), pool.as_deref(), model) else { return Replicas::new() };
        replicas
            .retain(|replica| replica.engine.id != route.replica.engine.id && !excluded.contains(&replica.engine.id));
        self.filters(None).best_for_whole_request(&replicas, worst)
    }

    /// The reason for having no engine, unless the node has just started and may only not know it yet.
    fn unless_starting(&self, reason: Reason) -> Reason {
        let may_be_unknown = matches!(reason, Reason::NoEngine | Reason::NoneAllowed | Reason::UnknownModel);
        if may_be_unknown && self.index().freshness == Freshness::Starting { Reason::Starting } else { reason }
    }

    /// Asks for an engine until one has room.
    async fn wait_for_room(&self, resolved: &mut Resolved<'_>) -> Result<Route, Reason> {
        let request = resolved.request;
        let nonce = environment::random();
        let first = Round { waited: Duration::ZERO, is_repeated: false, nonce, policy: self.policy(resolved) };
        let mut wait = match self.choose_or_guess(resolved, first).await {
            Ok(route) => return Ok(route),
            Err(NoRoute::Because(reason)) => return Err(reason),
            Err(NoRoute::Wait(wait)) => wait,
        };
        // A reload doesn't change the timeout of a request that already waits.
        let admission = self.admission.load_full();
        let timeout = admission.timeout;
        if Duration::from_micros(wait.waited_us) >= timeout {
            return Err(Reason::Overloaded);
        }
        if let Holder::Picker { began, .. } = request.holder {
            began.notify_one();
        }
        let queued = self.waiting.enqueue(request.client.id, resolved.memory_bytes());
        let queued_at = Instant::now();
        if let Some(notes) = request.holder.notes() {
            notes.queued_at.get_or_init(|| queued_at);
        }
        self.metrics.waits.inc();
        let _in_queue = InFlight::new(&self.metrics.waiting);
        loop {
            resolved.release_text();
            // The owner may have known the request for longer than this node.
            let time_left = timeout.saturating_sub(queued_at.elapsed().max(Duration::from_micros(wait.waited_us)));
            if !time_left.is_zero() {
                tokio::select! {
                    biased;
                    () = queued.refusal.cancelled() => {}
                    () = admission.stopping.cancelled() => {}
                    () = tokio::time::sleep(Duration::from_micros(wait.retry_us).min(time_left)) => {}
                }
            }
            if queued.refusal.is_cancelled() {
                return Err(Reason::OutOfMemory);
            }
            if time_left.is_zero() {
                return Err(Reason::Overloaded);
            }
            let waited = queued_at.elapsed();
            let round = Round { waited, is_repeated: true, nonce, policy: self.policy(resolved) };
            let chosen = match self.choose_or_guess(resolved, round).await {
                Ok(route) => Ok(route),
                Err(NoRoute::Because(reason)) => Err(reason),
                Err(NoRoute::Wait(next)) => {
                    wait = next;
                    continue;
                }
            };
            self.metrics.wait_seconds.inc_by(waited.as_secs_f64());
            return chosen;
        }
    }

    /// Chooses by the usual rules, or else by the last resort.
    async fn choose_or_guess(&self, resolved: &Resolved<'_>, round: Round) -> Result<Route, NoRoute> {
        match self.choose(resolved, round).await {
            Ok(route) if resolved.request.is_dry_run => Ok(route),
            Ok(route) => {
                self.count_tokens(&route);
                Ok(route)
            }
            Err(NoRoute::Because(reason)) => {
                if resolved.request.size() > 0 && !resolved.request.is_dry_run {
                    resolved.tenant.models.record_missed(&resolved.former_base_model());
                }
                if self.awaits_start(resolved) {
                    if round.waited >= MAX_START_WAIT {
                        return Err(Reason::NoHealthyEngine.into());
                    }
                    return Err(NoRoute::Wait(Wait { retry_us: START_POLL_US, waited_us: 0 }));
                }
                Box::pin(self.last_resort(resolved, self.unless_starting(reason), round)).await
            }
            wait => wait,
        }
    }

    /// True if a request at the proxy is to wait because all engines of its model have gone, and may be starting.
    fn awaits_start(&self, resolved: &Resolved<'_>) -> bool {
        let request = resolved.request;
        let admission = self.admission();
        let may_wait = admission.is_enabled && !admission.stopping.is_cancelled();
        let is_new = request.frontend == Frontend::Proxy && !request.is_retry && is_inference_path(request.path);
        may_wait && is_new && !resolved.is_key_doubtful && resolved.have_engines_ended()
    }

    /// Filters the pool, and chooses among the candidates by their caches and their load.
    async fn choose(&self, resolved: &Resolved<'_>, round: Round) -> Result<Route, NoRoute> {
        if resolved.request.subset.is_some_and(Subset::is_empty) {
            return Err(Reason::EmptyPool.into());
        }
        let first_sequence = resolved.prompt.as_ref().and_then(|prompt| prompt.sequences.first());
        let conversation = match first_sequence {
            Some(first) => first.digests.conversation as u64,
            None => environment::random(),
        };
        let mut candidates = self.candidates(resolved, conversation, round).await?;
        if resolved.request.size() > 0 {
            for replica in candidates.all().filter(|replica| replica.slots > 0) {
                replica.engine.record_demand();
            }
        }
        let mut route = match resolved.prompt.as_ref().filter(|prompt| !prompt.sequences.is_empty()) {
            Some(prompt) => self.choose_by_cache(resolved, prompt, &mut candidates, conversation, round).await?,
            None => self.choose_by_load(resolved, &candidates, resolved.reason_without_prompt(), round).await?,
        };
        if resolved.owner.is_some() {
            route.reason = Reason::StoredResponse;
        }
        Ok(route)
    }

    /// Chooses among the engines that are most likely to serve a request, for a frontend that has no other way to
    /// choose. `reason` says why the usual rules found none.
    async fn last_resort(&self, resolved: &Resolved<'_>, reason: Reason, round: Round) -> Result<Route, NoRoute> {
        let Resolved { request, tenant, model, pool, .. } = resolved;
        let has_pods = resolved.configured.has_pods(resolved.pool_name());
        let mut replicas = match request.frontend {
            _ if reason.refusal_status().is_some() => return Err(reason.into()),
            Frontend::Proxy => may_serve(tenant, pool.as_deref(), model)?,
            Frontend::Picker if has_pods => {
                members(tenant, pool.as_deref(), request.subset, Freshness::Current)?.replicas
            }
            Frontend::Picker | Frontend::RouteApi => return Err(reason.into()),
        };
        replicas.retain(|replica| !request.excluded.contains(&replica.engine.id));
        if let Some(subset) = request.subset.filter(|_| request.frontend == Frontend::Proxy) {
            replicas.retain(|replica| subset.endpoints().contains(replica.engine.address));
        }
        let filters = self.filters(request.subset);
        let candidates = Candidates::last_resort(Arc::clone(tenant), &replicas, filters)?;
        self.choose_by_load(resolved, &candidates, reason, round).await
    }

    /// The replicas that pass all filters, or a sample of them if they are many.
    async fn candidates(&self, resolved: &Resolved<'_>, conversation: u64, round: Round) -> Result<Candidates, Reason> {
        let Resolved { request, tenant, model, .. } = resolved;
        let filters = self.filters(request.subset);
        let freshness = self.index().freshness;
        let is_usual = resolved.owner.is_none() && request.excluded.is_empty() && model.len() <= MAX_ID_BYTES;
        let all = || async {
            let serving = serving(resolved, freshness, round.is_repeated).await?;
            Candidates::new(Arc::clone(tenant), serving, model, filters)
        };
        if !is_usual || round.policy.is_simple() {
            return all().await;
        }
        let pools = tenant.pools();
        let key = PoolKey {
            pool: resolved.pool.clone(),
            subset: request.subset.map(Subset::digest),
            model: model.clone(),
            adapter: String::new(),
            native_path: Kind::find_native_path(request.path).map(|(path, _)| path),
            has_body: request.size() > 0,
        };
        if let Some(sample) = Candidates::sample(tenant, &pools, &key, conversation, filters) {
            return Ok(sample);
        }
        Ok(all().await?.or_sample(&pools, &key, conversation))
    }

    /// Identifies a prompt, matches it in the caches, and chooses among the candidates.
    async fn choose_by_cache(
        &self,
        resolved: &Resolved<'_>,
        prompt: &Arc<Prompt>,
        candidates: &mut Candidates,
        conversation: u64,
        round: Round,
    ) -> Result<Route, NoRoute> {
        let request = resolved.request;
        let scheme = &candidates.scheme_for(prompt);
        let has_reports = candidates.all().any(|replica| replica.is_cache_known);
        let need = self.need_for_tokens(resolved, prompt, candidates, round);
        let now_us = self.index().now_us;
        let is_cached = |block| candidates.may_be_cached(&self.index(), block);
        let target = || candidates.tokenizers(prompt, resolved.pool.as_deref(), request.authorization);
        let Identified { sequences, tokens, tokenized, rest } =
            self.identifier.identify(target, scheme, prompt, need, now_us, is_cached).await;
        let known = sequences.first().ok_or(Reason::NoPrompt)?;
        let sequence = prompt.sequences.first().ok_or(Reason::NoPrompt)?;
        let wants_tokens = need != Need::Later && request.can_be_tokenized();
        let lacks_tokens = wants_tokens && !known.is_complete && !known.is_exact && known.blocks.is_empty();
        let hashed_tokens = (!known.is_complete).then(|| scheme.block_tokens.saturating_mul(known.blocks.len() as u32));
        let index = self.index();
        candidates.add_holders(&index, known, || self.identifier.placements(scheme, sequence, index.now_us));
        candidates
            .find_previous_turn(&sequence.digests, || self.identifier.previous_turn(scheme, sequence, index.now_us));
        candidates.keep_long_enough(needed_context(&sequences));
        limit_prefill_engines(resolved, candidates);

        let cache_need = cache_need(resolved, &sequence.digests, &sequences);
        let claim = self.claim(resolved, candidates, cache_need, round);
        let wanted = Request {
            conversation,
            answers: prompt.answers,
            system_prompt_tokens: system_prompt_tokens(prompt, known),
            claim,
            ..Request::default()
        };
        let mut matches = Vec::with_capacity(sequences.len());
        for (known, sequence) in sequences.into_iter().zip(&prompt.sequences) {
            let known = known.for_lookup(prompt, scheme, request.frontend == Frontend::Proxy);
            if !prompt.reads_cache {
                matches.push(Matches::none(known));
                continue;
            }
            let placements = || self.identifier.placements(scheme, sequence, index.now_us);
            matches.push(candidates.matches(&index, known, placements).with_digests(&sequence.digests));
        }

        let mut route = self.select(resolved, candidates, &matches, wanted, round.policy).await?;
        let kind = route.replica.engine.kind();
        if kind.keeps_only_latest_prompt() {
            // The conversation stays, since an earlier prompt may have survived. The prediction doesn't rely on that.
            let is_loaded = !candidates.slots(&route.replica, &resolved.model).must_load_model;
            let share =
                if is_loaded { self.identifier.share_of_latest(scheme, sequence, &route.replica.key) } else { 0.0 };
            route.limit_prediction(share);
        }
        if !request.is_dry_run {
            if route.prefill().is_some() {
                route.decoder_placements = Some(self.identifier.record(scheme, prompt, &route.replica, index.now_us));
            }
            route.placements = Some(self.identifier.record(scheme, prompt, route.computing(), index.now_us));
        }
        route.reason = match route.reason {
            Reason::Load if !has_reports && kind.events_flag().is_none() => Reason::Load,
            Reason::Load if !has_reports => Reason::NoCacheReports,
            Reason::Load if lacks_tokens => Reason::UnknownTokens,
            reason => reason,
        };
        route.token_ids = tokens.as_ref().filter(|_| request.wants_token_ids).map(|tokens| Arc::clone(&tokens.ids));
        if request.holder.notes().is_some() {
            route.evidence = Some(Box::new(Evidence {
                outline: Outline::new(
                    &sequence.digests,
                    xxh3_64_with_seed(resolved.pool_name().as_bytes(), xxh3_64(request.tenant.as_bytes())),
                ),
                client: request.client.id.0,
                replica: Arc::clone(&route.computing().key),
                replicas: candidates.pool_size(),
                capacity_tokens: route.computing().capacity_tokens(),
                block_tokens: scheme.block_tokens,
                is_irregular: prompt.sequences.len() > 1
                    || prompt.previous_response_id.is_some()
                    || !prompt.reads_cache,
                is_exact: !route.is_estimate,
                hashed_tokens,
                chosen_tokens: route.cached_tokens,
                best_tokens: route.best_cached_tokens.max(route.best_candidate_tokens),
                best_candidate_tokens: route.best_candidate_tokens,
                tokenized: Arc::new(tokenized.map(OnceLock::from).unwrap_or_default()),
            }));
        }
        if let Some(rest) = rest {
            assign_when_tokenized(&route, rest, scheme.block_tokens);
        }
        Ok(route)
    }

    /// How much the tokens of a request matter.
    fn need_for_tokens(&self, resolved: &Resolved<'_>, prompt: &Prompt, candidates: &Candidates, round: Round) -> Need {
        let request = resolved.request;
        if request.wants_token_ids {
            return Need::TokenIds;
        }
        if round.is_repeated || !request.can_be_tokenized() || !candidates.all().any(|replica| replica.is_cache_known) {
            return Need::None;
        }
        if request.frontend == Frontend::RouteApi || request.is_dry_run {
            return Need::Prediction;
        }
        if round.policy.is_simple() {
            return Need::Later;
        }
        let depends_on_caches = prompt.reads_cache && !candidates.is_choice_fixed();
        if depends_on_caches { Need::Choice } else { Need::Later }
    }

    /// Chooses among the candidates for a request of which only the size counts.
    async fn choose_by_load(
        &self,
        resolved: &Resolved<'_>,
        candidates: &Candidates,
        reason: Reason,
        round: Round,
    ) -> Result<Route, NoRoute> {
        let request = resolved.request;
        let text_bytes = request.body.equivalent_text_bytes(request.size());
        let unknown = [Matches::none(PromptBlocks::of_size(text_bytes))];
        let mut wanted = Request { conversation: environment::random(), ..Request::default() };
        let is_inference = resolved.may_generate() || request.size() > 0 && is_inference_path(request.path);
        if is_inference && reason != Reason::NoHealthyEngine && !resolved.is_key_doubtful {
            let bytes = if resolved.may_generate() { text_bytes } else { 0 };
            let cache_need = CacheNeed::of_size(PromptBlocks::of_size(bytes).tokens, resolved.fingerprint());
            wanted.claim = self.claim(resolved, candidates, cache_need, round);
        }
        let route = self.select(resolved, candidates, &unknown, wanted, round.policy).await?;
        Ok(Route { reason, ..route })
    }

    /// Builds a request's claim on the queue. All names and adapters of a model have the same queue.
    fn claim(&self, resolved: &Resolved<'_>, candidates: &Candidates, cache_need: CacheNeed, round: Round) -> Claim {
        let pool = resolved.pool_name();
        let model = candidates.all().find_map(|replica| replica.base_model()).unwrap_or_default();
        let admission = self.admission();
        let request = resolved.request;
        let is_tolerated = !request.is_dry_run && request.holder.tolerates(round.waited);
        let claim = cache_need.claim(request.client, pool, &model);
        Claim {
            digest: claim.digest ^ round.nonce,
            may_wait: admission.is_enabled && is_tolerated && !request.is_retry && !admission.stopping.is_cancelled(),
            waited_us: u64::try_from(round.waited.as_micros()).unwrap_or(u64::MAX),
            ..claim
        }
    }

    /// Has the owner of the model pick among the candidates. `wanted` has the fields of the request that the sequences
    /// don't give.
    async fn select(
        &self,
        resolved: &Resolved<'_>,
        candidates: &Candidates,
        sequences: &[Matches],
        mut wanted: Request,
        policy: Policy,
    ) -> Result<Route, NoRoute> {
        wanted.claim.policy = policy;
        wanted.claim.may_wait &= !policy.is_simple();
        if self.may_be_sticky(resolved) {
            wanted.claim.session = session_of(resolved, wanted.claim.pool);
        }
        let (request, mut described) =
            candidates.describe(&resolved.model, sequences, Request { id: self.live.next_id(), ..wanted });
        set_effective_roles(resolved, candidates, &mut described);
        let is_ordered = self.admission().is_enabled && !policy.is_simple();
        if is_ordered {
            for (candidate, replica) in described.iter_mut().zip(candidates.all()) {
                candidate.order = order_of(replica);
            }
        }
        let source = match sequences {
            [sequence] if candidates.has_peers() && allows_pull(resolved) && !policy.is_simple() => {
                candidates.offer_pulls(&self.index(), sequence, &mut described)
            }
            _ => None,
        };
        let model = candidates.model.as_ref().map(|model| &*model.name).unwrap_or_default();
        let chosen = self.live.choose(&candidates.tenant, model, &request, &described).await.map_err(NoRoute::Wait)?;
        candidates.report_lost_requests(resolved.request.authorization);
        let uncached_tokens = chosen.as_ref().map_or(0, |chosen| chosen.choice.uncached);
        let pulling = chosen.as_ref().filter(|chosen| chosen.choice.pulls);
        let puller = pulling.and_then(|chosen| described.get(chosen.choice.replica));
        let mut route = candidates.route(sequences, &request, chosen)?;
        check_second_engine(resolved, &mut route)?;
        if let Some((source, puller)) = source.zip(puller).filter(|_| route.prefill().is_none()) {
            route.add_pull(source, puller.pull.time_us);
        }
        if is_ordered {
            route.priority = self.engine_priority(resolved, route.computing(), &request, uncached_tokens);
        }
        route.best_candidate_tokens = described.iter().map(|candidate| candidate.cached_tokens).max().unwrap_or(0);
        Ok(route)
    }

    /// The filters for a request with this subset of a gateway.
    pub(super) fn filters(&self, subset: Option<&Subset>) -> Filters {
        Filters {
            now_us: self.index().now_us,
            are_ready: subset.is_some_and(|subset| subset.is_trusted),
            max_waiting_requests: self.admission().max_waiting_requests,
            ignores_drains: false,
        }
    }

    fn count_reason(&self, request: &RouteRequest<'_>, reason: Reason) {
        if request.is_dry_run {
            return;
        }
        self.metrics.requests(reason).inc();
        self.recent.lock().add(reason);
    }

    fn count_tokens(&self, route: &Route) {
        // The size of other bodies says nothing about their prompts.
        if !matches!(route.reason, Reason::UnknownBody | Reason::LowMemory | Reason::NoPrompt) {
            let asked = f64::from(route.prompt_tokens);
            let estimated = if route.is_estimate { asked } else { 0.0 };
            let tokens = HitCounts { asked, predicted: route.cached_tokens.into(), estimated, ..HitCounts::default() };
            self.metrics.add(tokens);
            route.computing().engine.add_hit_counts(tokens);
        }
        self.metrics.prompt_tokens(TokenKind::BestCached).inc_by(route.best_cached_tokens.into());
        let key = (route.replica.model_name().cloned().unwrap_or_default(), Arc::clone(&route.replica.id));
        *route.tenant().requests.lock().entry(key).or_default() += 1;
    }
}

/// Completes the assignment of a request in the background, once the rest of its prompt is tokenized.
fn assign_when_tokenized(route: &Route, rest: JoinHandle<Option<Identified>>, block_tokens: u32) {
    let assigned = route.assigned.clone();
    let for_journal = route.evidence.as_ref().map(|evidence| Arc::clone(&evidence.tokenized));
    tokio::spawn(async move {
        let Ok(Some(found)) = rest.await else { return };
        let Some(first) = found.sequences.first().filter(|first| first.is_complete) else { return };
        if let Some((for_journal, tokenized)) = for_journal.zip(found.tokenized) {
            _ = for_journal.set(tokenized);
        }
        assigned.update(&Progress::Tokenized(HashedPrefix::of_blocks(&first.blocks, block_tokens)));
    });
}

/// Extracts the request data that outlives the parsed prompt.
fn summary(resolved: Resolved<'_>) -> RequestSummary {
    let request = resolved.request;
    let prompt = resolved.prompt.as_deref();
    let has_sequences = prompt.is_some_and(|prompt| !prompt.sequences.is_empty());
    RequestSummary {
        api: prompt.map(|prompt| prompt.api).filter(|_| has_sequences).unwrap_or_else(|| api_of_path(request.path)),
        has_body: request.size() > 0,
        may_have_request_id: request.size() > 0 && prompt.is_none_or(|prompt| prompt.has_request_id),
        has_prompt: has_sequences,
        cache_salt: prompt.filter(|prompt| prompt.has_extra_key).map(|prompt| prompt.cache_salt.clone()),
        has_transfer_params: prompt.is_some_and(|prompt| prompt.has_transfer_params),
        is_inference: has_sequences || request.size() > 0 && is_inference_path(request.path),
        refers_to_stored_response: resolved.stored_response_id().is_some(),
        fingerprint: resolved.fingerprint(),
        model: resolved.model.into(),
        pool: resolved.pool,
    }
}

/// The room that a prompt needs. `digests` are those of its first sequence.
fn cache_need(resolved: &Resolved<'_>, digests: &Digests, sequences: &[PromptBlocks]) -> CacheNeed {
    let [known] = sequences else {
        return CacheNeed::of_size(total_tokens(sequences, resolved.request.size()), resolved.fingerprint());
    };
    let mut tokens = known.tokens;
    if !known.is_complete && digests.option_bytes > 0 {
        tokens = tokens.max(PromptBlocks::of_size(digests.end.bytes + digests.option_bytes).tokens);
    }
    CacheNeed::of_prompt(digests, tokens)
}

/// Tokens of all sequences of a prompt whose body has this size.
fn total_tokens(sequences: &[PromptBlocks], body_bytes: usize) -> u32 {
    let sum = sequences.iter().fold(0, |sum: u32, known| sum.saturating_add(known.tokens));
    let may_have_more = sequences.len() == MAX_PROMPTS;
    if may_have_more { sum.max(PromptBlocks::of_size(body_bytes).tokens) } else { sum }
}

/// Context length that the longest sequence of a prompt needs, with one token of its answer.
fn needed_context(sequences: &[PromptBlocks]) -> u64 {
    let mut longest = 0;
    for known in sequences {
        let margin = if known.is_complete { 1.0 } else { ESTIMATE_MARGIN };
        longest = longest.max((f64::from(known.tokens) * margin) as u64);
    }
    longest + 1
}

/// Tokens of the tools and the system prompt if a prompt is the first turn of an agent, and else 0. A request with
/// tools is all but certain to have further turns, whereas a system prompt alone may be a document that is asked about
/// once.
fn system_prompt_tokens(prompt: &Prompt, known: &PromptBlocks) -> u32 {
    let Some(sequence) = prompt.sequences.first() else { return 0 };
    let share = prompt.system_prompt_bytes as f64 / sequence.digests.end.bytes.max(1) as f64;
    (f64::from(known.tokens) * share.min(1.0)) as u32
}

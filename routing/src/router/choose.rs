//! The steps from a request to its route.

use crate::engines::failures::Observer;
use crate::engines::filter::{Confidence, Filters, Replicas, Serving, Subset};
use crate::engines::large_pool::PoolKey;
use crate::hit_counts::HitCounts;
use crate::identify::PromptBlocks;
use crate::journal::bounded;
use crate::metrics::TokenKind;
use crate::pick::{Claim, Policy, Progress, Request, Wait};
use crate::request::parse::api_of_path;
use crate::router::Router;
use crate::router::exclusions::Exclusions;
use crate::router::members::members;
use crate::router::policy::session_hashes;
use crate::router::rejection::note_likely_rejection;
use crate::router::request::{EngineIds, RouteRequest, is_inference_path};
use crate::router::resolve::Resolved;
use crate::router::route::{PromptRecords, RequestSummary, Route, reason_of};
use crate::router::schedule::order_of;
use crate::router::select::{Candidates, Matches};
use crate::router::selection::Selection;
use crate::router::serving::{may_serve, serving};
use crate::router::steps::{allows_pull, check_second_engine, set_effective_roles};
use crate::router::waiting::{NoRoute, Round, claim_of_size};
use crate::router::wants::LastResort;
use crate::{Freshness, Reason, WaitCause};
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_kinds::Kind;
use prefixd_net::environment;
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Limit of the wait for an engine to start. It ends before keep-alives usually begin, so the refusal has a status.
const MAX_START_WAIT: Duration = Duration::from_secs(25);
/// Interval at which a request checks whether an engine has started.
const START_POLL_US: u64 = 500_000;

impl Router {
    /// Chooses the engine for a request, or returns the reason why no engine is available.
    pub(crate) async fn route(&self, request: &RouteRequest<'_>) -> Result<Route, Reason> {
        let Some(tenant) = self.pools.tenant(request.tenant) else {
            let reason = self.unless_starting(Reason::NoEngine);
            self.count_reason(request, reason);
            return Err(reason);
        };
        if !request.is_dry_run {
            tenant.frontends.record(request.wants.is_sent_by_node);
        }
        tenant.wait_for_addresses().await;
        let mut resolved = Resolved::new(tenant, request, self.pools.config()).await;
        if let Some(notes) = request.wants.notes {
            notes.model.get_or_init(|| bounded(&resolved.model));
            notes.pool.get_or_init(|| bounded(resolved.pool_name()));
            notes.policy.get_or_init(|| self.policy(&resolved));
        }
        let tenant = &resolved.tenant;
        if tenant.waking.is_active() {
            Box::pin(tenant.waking.wait_for_probes(tenant.inventory.engines(), &resolved.model)).await;
        }
        let chosen = self.wait_for_room(&mut resolved).await;
        if !chosen.as_ref().is_ok_and(|route| route.assigned.is_repeat) {
            self.count_reason(request, reason_of(&chosen));
        }
        let route = chosen?;
        if request.is_dry_run {
            route.assigned.update(&Progress::Rejected);
        }
        Ok(route)
    }

    /// The other replicas that aren't excluded and may serve the request of a route, with at least this confidence.
    pub(crate) fn alternatives(&self, route: &Route, excluded: &EngineIds, worst: Confidence) -> Replicas {
        let RequestSummary { pool, model, .. } = &route.summary;
        let Ok(mut replicas) = may_serve(route.tenant(), pool.as_deref(), model) else { return Replicas::new() };
        replicas
            .retain(|replica| replica.engine.id != route.replica.engine.id && !excluded.contains(&replica.engine.id));
        Filters { observer: Observer::Proxy, ..self.filters() }.best_for_whole_request(&replicas, worst)
    }

    /// The reason for having no engine, unless the node has just started and may only not know it yet.
    fn unless_starting(&self, reason: Reason) -> Reason {
        let may_be_unknown = matches!(reason, Reason::NoEngine | Reason::NoneAllowed | Reason::UnknownModel);
        if may_be_unknown && self.index().freshness == Freshness::Starting { Reason::Starting } else { reason }
    }

    /// Chooses an engine, and repeats the choice if a reload has moved the request to another pool in the meantime.
    pub(super) async fn choose_in_current_pool(
        &self,
        resolved: &mut Resolved<'_>,
        round: Round,
    ) -> Result<Route, NoRoute> {
        loop {
            let chosen = self.choose_or_guess(resolved, round).await;
            if chosen.is_ok() || !resolved.apply_reload() {
                return chosen;
            }
        }
    }

    /// Chooses by the usual rules, or else by the last resort.
    async fn choose_or_guess(&self, resolved: &Resolved<'_>, round: Round) -> Result<Route, NoRoute> {
        match self.choose(resolved, round).await {
            Ok(route) if resolved.request.is_dry_run || route.assigned.is_repeat => Ok(route),
            Ok(route) => {
                self.count_tokens(&route, resolved.request.wants.notes.is_some());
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
                    let cause = WaitCause::NoEngine;
                    let wait = Wait { retry_us: START_POLL_US, waited_us: 0, is_refused: false, cause };
                    return Err(NoRoute::Wait(wait));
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
        let is_new =
            request.wants.last_resort == LastResort::AnyEngine && !request.is_retry && is_inference_path(request.path);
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
        let (mut selection, records) = match &resolved.prompt {
            Some(prompt) if !prompt.sequences.is_empty() => {
                self.choose_by_cache(resolved, prompt, &mut candidates, round).await?
            }
            _ => {
                let reason = resolved.reason_without_prompt();
                (self.choose_by_load(resolved, candidates, reason, round).await?, PromptRecords::default())
            }
        };
        if resolved.owner.is_some() {
            selection.reason = Reason::StoredResponse;
        }
        Ok(self.build_route(resolved, selection, records))
    }

    fn build_route(&self, resolved: &Resolved<'_>, selection: Selection, records: PromptRecords) -> Route {
        let priority = self.engine_priority(resolved.request.client, &selection.claim);
        Route::new(selection, summary(resolved), priority, records)
    }

    /// Chooses among the engines that are most likely to serve a request, for a frontend that has no other way to
    /// choose. `reason` says why the usual rules found none.
    async fn last_resort(&self, resolved: &Resolved<'_>, reason: Reason, round: Round) -> Result<Route, NoRoute> {
        let Resolved { request, tenant, model, pool, .. } = resolved;
        let has_pods = resolved.configured.has_pods(resolved.pool_name());
        let mut replicas = match request.wants.last_resort {
            _ if reason.refusal_status().is_some() => return Err(reason.into()),
            LastResort::AnyEngine => may_serve(tenant, pool.as_deref(), model)?,
            LastResort::AnyPod if has_pods => members(tenant, pool.as_deref(), request.subset)?.replicas,
            LastResort::AnyPod | LastResort::None => return Err(reason.into()),
        };
        replicas.retain(|replica| !request.excluded.contains(&replica.engine.id));
        if let Some(subset) = request.subset.filter(|_| request.wants.is_sent_by_node) {
            replicas.retain(|replica| subset.endpoints().contains(replica));
        }
        let filters = self.request_filters(resolved);
        let candidates = Candidates::last_resort(Arc::clone(tenant), &replicas, filters)?;
        let selection = self.choose_by_load(resolved, candidates, reason, round).await?;
        Ok(self.build_route(resolved, selection, PromptRecords::default()))
    }

    /// The replicas that pass all filters, or a sample of them if they are many.
    async fn candidates(&self, resolved: &Resolved<'_>, conversation: u64, round: Round) -> Result<Candidates, Reason> {
        let Resolved { request, tenant, model, .. } = resolved;
        let filters = self.request_filters(resolved);
        let exclusions = Arc::new(Exclusions::of(resolved));
        let pools = tenant.pools();
        let may_sample = resolved.owner.is_none() && model.len() <= MAX_ID_BYTES && !round.policy.is_simple();
        let key = may_sample.then(|| pool_key(resolved));
        let sample = |filters| Candidates::sample(tenant, &pools, key.as_ref()?, conversation, filters, &exclusions);
        if let Some(sample) = sample(filters) {
            return Ok(sample);
        }
        let filtered = |serving: Serving| {
            let filters = self.filters_for(resolved, &serving.replicas, round.policy);
            Candidates::new(Arc::clone(tenant), serving, model, filters)
        };
        let mut serving = serving(resolved, &exclusions, round.is_repeated).await?;
        if let Some(key) = key.as_ref().filter(|key| key.is_large(serving.replicas.len()))
            && let Ok(all) = filtered(serving.clone())
            && all.keep_if_large(&pools, key)
            && let Some(sample) = sample(all.filters)
        {
            return Ok(sample);
        }
        serving.replicas.retain(|replica| !exclusions.forbid(replica));
        if serving.replicas.is_empty() && !request.names.is_empty() {
            return Err(Reason::NoneAllowed);
        }
        if let Some(silent) = &exclusions.silent {
            filters.keep_safest(&mut serving.replicas, |replica| !silent.includes(replica));
        }
        filtered(serving)
    }

    /// Chooses among the candidates for a request of which only the size counts.
    async fn choose_by_load(
        &self,
        resolved: &Resolved<'_>,
        mut candidates: Candidates,
        reason: Reason,
        round: Round,
    ) -> Result<Selection, NoRoute> {
        let request = resolved.request;
        if resolved.model.is_empty() && request.size() == 0 {
            candidates.keep_one_model();
        }
        let text_bytes = request.body.equivalent_text_bytes(request.size());
        let unknown = [Matches::none(PromptBlocks::of_size(text_bytes))];
        let mut wanted = Request { conversation: environment::random(), ..Request::default() };
        let is_inference = resolved.may_generate() || request.size() > 0 && is_inference_path(request.path);
        if is_inference && reason != Reason::NoHealthyEngine && !resolved.is_key_doubtful {
            let bytes = if resolved.may_generate() { text_bytes } else { 0 };
            let need = claim_of_size(PromptBlocks::of_size(bytes).tokens, resolved.fingerprint());
            wanted.claim = self.claim(resolved, &candidates, need, round);
        }
        let selection = self.select(resolved, &candidates, &unknown, wanted, round.policy).await?;
        Ok(Selection { reason, ..selection })
    }

    /// Extends a request's claim on cache capacity to its claim on the queue. All names and adapters of a model have
    /// the same queue.
    pub(super) fn claim(&self, resolved: &Resolved<'_>, candidates: &Candidates, need: Claim, round: Round) -> Claim {
        let model = candidates.all().find_map(|replica| replica.base_model()).unwrap_or_default();
        let client = resolved.request.client;
        Claim {
            digest: need.digest ^ client.id.0 ^ round.nonce,
            pool: xxh3_64_with_seed(model.as_bytes(), xxh3_64(resolved.pool_name().as_bytes())),
            client: client.id.0,
            priority: self.queue_priority(client, candidates),
            weight: client.weight,
            has_rivals: client.has_rivals,
            max_ahead: self.max_ahead(resolved, candidates),
            may_wait: round.may_wait,
            waited_us: u64::try_from(round.waited.as_micros()).unwrap_or(u64::MAX),
            ..need
        }
    }

    /// Describes the candidates for the ledger, and has the model's owner choose among them. `wanted` has the fields of
    /// the request that don't follow from its sequences.
    pub(super) async fn select(
        &self,
        resolved: &Resolved<'_>,
        candidates: &Candidates,
        sequences: &[Matches],
        mut wanted: Request,
        policy: Policy,
    ) -> Result<Selection, NoRoute> {
        wanted.claim.policy = policy;
        wanted.claim.may_wait &= !policy.is_simple();
        if self.may_be_sticky(resolved) {
            let hashes = session_hashes(resolved, wanted.claim.pool);
            wanted.claim.session = candidates.ledger(wanted.claim.pool).session_of(&hashes);
        }
        let (request, mut described) =
            candidates.describe(&resolved.model, sequences, Request { id: self.live.next_id(), ..wanted });
        set_effective_roles(resolved, candidates, &mut described);
        if self.orders_prefills(policy) {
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
        let gateway_id = resolved.request.wants.gateway_id;
        let chosen = self.live.choose(&candidates.tenant, model, &request, gateway_id, &described).await;
        let chosen = match chosen {
            Ok(chosen) => chosen,
            Err(wait) if wait.is_refused => return Err(Reason::Busy.into()),
            Err(wait) => {
                note_likely_rejection(resolved, candidates, sequences);
                return Err(NoRoute::Wait(wait));
            }
        };
        candidates.report_lost_requests(resolved.request.authorization);
        let choice = chosen.as_ref().map(|chosen| chosen.choice);
        let mut selection = candidates.selection(sequences, request, &described, chosen)?;
        check_second_engine(resolved, &mut selection)?;
        if let Some(choice) = choice
            && choice.pulls
            && selection.plan.prefill().is_none()
            && let Some(source) = source
            && let Some(puller) = described.get(choice.replica)
        {
            selection.add_pull(source, puller.pull.time_us);
        }
        Ok(selection)
    }

    /// The filters for a gateway that names no engine.
    pub(super) fn filters(&self) -> Filters {
        // The node can't verify a sidecar's reading. The reading ranks the engines, but never leaves a model without one.
        let worst = if self.pools.config().may_contact_engines { Confidence::NoProgress } else { Confidence::Broken };
        Filters {
            now_us: self.index().now_us,
            worst,
            are_ready: false,
            are_named: false,
            observer: Observer::Gateway,
            max_waiting_requests: self.admission().max_waiting_requests,
            ignores_drains: false,
        }
    }

    /// The filters for a request. A stored response names its engine, since no other engine can continue it.
    pub(super) fn request_filters(&self, resolved: &Resolved<'_>) -> Filters {
        let request = resolved.request;
        Filters {
            are_ready: request.subset.is_some_and(|subset| subset.is_trusted),
            are_named: request.subset.is_some() || !request.names.allowed.is_empty() || resolved.owner.is_some(),
            observer: if request.wants.is_sent_by_node { Observer::Proxy } else { Observer::Gateway },
            ..self.filters()
        }
    }

    fn count_reason(&self, request: &RouteRequest<'_>, reason: Reason) {
        if request.is_dry_run {
            return;
        }
        self.metrics.requests(reason).inc();
        self.recent.lock().add(reason);
    }

    fn count_tokens(&self, route: &Route, is_recorded: bool) {
        // The size of other bodies says nothing about their prompts.
        if !matches!(route.reason, Reason::UnknownBody | Reason::LowMemory | Reason::NoPrompt) {
            let asked = f64::from(route.prompt_tokens);
            let estimated = if route.is_estimate { asked } else { 0.0 };
            let tokens = HitCounts { asked, predicted: route.cached_tokens.into(), estimated, ..HitCounts::default() };
            self.metrics.add(tokens);
            if !is_recorded {
                *self.unrecorded.lock() += tokens;
            }
        }
        self.metrics.prompt_tokens(TokenKind::BestCached).inc_by(route.best_cached_tokens.into());
        let key = (route.replica.model_name().cloned().unwrap_or_default(), Arc::clone(&route.replica.id));
        *route.tenant().requests.lock().entry(key).or_default() += 1;
    }
}

/// The inputs of a request that determine its candidates, apart from its [`Exclusions`].
fn pool_key(resolved: &Resolved<'_>) -> PoolKey {
    let request = resolved.request;
    PoolKey {
        pool: resolved.pool.clone(),
        subset: request.subset.map(Subset::digest),
        allowed: request.names.allowed_digest(),
        model: resolved.model.clone(),
        adapter: String::new(),
        native_path: Kind::find_native_path(request.path).map(|(path, _)| path),
        has_body: request.size() > 0,
        is_for_gateway: request.wants.takes_replica_ids,
        is_proxied: request.wants.is_sent_by_node,
    }
}

/// Extracts the request data that outlives the parsed prompt.
fn summary(resolved: &Resolved<'_>) -> RequestSummary {
    let request = resolved.request;
    let prompt = resolved.prompt.as_deref();
    let has_sequences = prompt.is_some_and(|prompt| !prompt.sequences.is_empty());
    let api = match prompt {
        Some(prompt) if has_sequences => prompt.api,
        _ => api_of_path(request.path),
    };
    RequestSummary {
        api,
        has_body: request.size() > 0,
        may_have_request_id: request.size() > 0 && prompt.is_none_or(|prompt| prompt.has_request_id),
        has_prompt: has_sequences,
        is_stream: prompt.is_some_and(|prompt| prompt.stream == Some(true)),
        cache_salt: prompt.filter(|prompt| prompt.has_extra_key).map(|prompt| prompt.cache_salt.clone()),
        has_transfer_params: prompt.is_some_and(|prompt| prompt.has_transfer_params),
        is_inference: has_sequences || request.size() > 0 && is_inference_path(request.path),
        refers_to_stored_response: resolved.stored_response_id().is_some(),
        fingerprint: resolved.fingerprint(),
        model: resolved.model.as_str().into(),
        pool: resolved.pool.clone(),
    }
}

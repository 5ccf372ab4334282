//! The steps from a request to its route.

use crate::engines::failures::Observer;
use crate::engines::filter::{Confidence, Filters, Replicas, Subset};
use crate::engines::large_pool::PoolKey;
use crate::hit_counts::HitCounts;
use crate::identify::PromptBlocks;
use crate::journal::bounded;
use crate::metrics::{InFlight, TokenKind};
use crate::pick::{Claim, Policy, Progress, Request, Wait};
use crate::request::parse::api_of_path;
use crate::router::Router;
use crate::router::members::members;
use crate::router::policy::session_hashes;
use crate::router::rejection::note_likely_rejection;
use crate::router::request::{EngineIds, Frontend, RouteRequest, is_inference_path};
use crate::router::resolve::Resolved;
use crate::router::route::{PromptRecords, RequestSummary, Route, reason_of};
use crate::router::schedule::order_of;
use crate::router::select::{Candidates, Matches};
use crate::router::selection::Selection;
use crate::router::serving::{may_serve, serving};
use crate::router::steps::{allows_pull, check_second_engine, set_effective_roles};
use crate::router::waiting::{NoRoute, claim_of_size};
use crate::{Freshness, Reason, WaitCause};
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_kinds::Kind;
use prefixd_net::environment;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Limit of the wait for an engine to start. It ends before keep-alives usually begin, so the refusal has a status.
const MAX_START_WAIT: Duration = Duration::from_secs(25);
/// Interval at which a request checks whether an engine has started.
const START_POLL_US: u64 = 500_000;

/// One attempt to choose an engine for a request.
#[derive(Copy, Clone)]
pub(super) struct Round {
    /// Time for which this node has queued the request.
    waited: Duration,
    /// True if the request has already waited in the queue. Engines are not queried for it again.
    pub(super) is_repeated: bool,
    /// Distinguishes equal requests in the queue.
    nonce: u64,
    /// The pool's policy, which may change while a request waits.
    pub(super) policy: Policy,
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
            tenant.frontends.record(request.is_proxied());
        }
        let mut resolved = Resolved::new(tenant, request, self.pools.config()).await;
        if let Some(notes) = request.frontend.notes() {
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

    /// Asks for an engine until one has room.
    async fn wait_for_room(&self, resolved: &mut Resolved<'_>) -> Result<Route, Reason> {
        let request = resolved.request;
        let nonce = environment::random();
        let first = Round { waited: Duration::ZERO, is_repeated: false, nonce, policy: self.policy(resolved) };
        let mut wait = match self.choose_in_current_pool(resolved, first).await {
            Ok(route) => return Ok(route),
            Err(NoRoute::Because(reason)) => return Err(reason),
            Err(NoRoute::Wait(wait)) => wait,
        };
        // A reload doesn't change the timeout of a request that already waits.
        let admission = self.admission.load_full();
        let timeout = request.client.max_wait(admission.timeout);
        if let Frontend::Picker { began, .. } = request.frontend {
            began.notify_one();
        }
        let queued = self.waiting.enqueue(request.client.id, resolved.memory_bytes());
        let queued_at = Instant::now();
        if let Some(notes) = request.frontend.notes() {
            notes.queued_at.get_or_init(|| queued_at);
        }
        self.metrics.waits.inc();
        let _in_queue = InFlight::new(&self.metrics.waiting);
        let waits = request.frontend.notes().map(|notes| &notes.waits);
        let mut held = self.journal.held.add(&resolved.model, wait.cause, waits);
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
            let chosen = match self.choose_in_current_pool(resolved, round).await {
                Ok(route) => Ok(route),
                Err(NoRoute::Because(reason)) => Err(reason),
                Err(NoRoute::Wait(next)) => {
                    held.set_cause(next.cause);
                    wait = next;
                    continue;
                }
            };
            self.metrics.wait_seconds.inc_by(waited.as_secs_f64());
            return chosen;
        }
    }

    /// Chooses an engine, and repeats the choice if a reload has moved the request to another pool in the meantime.
    async fn choose_in_current_pool(&self, resolved: &mut Resolved<'_>, round: Round) -> Result<Route, NoRoute> {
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
        let is_new = request.is_proxied() && !request.is_retry && is_inference_path(request.path);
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
                (self.choose_by_load(resolved, &candidates, reason, round).await?, PromptRecords::default())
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
        let mut replicas = match request.frontend {
            _ if reason.refusal_status().is_some() => return Err(reason.into()),
            Frontend::Proxy(_) => may_serve(tenant, pool.as_deref(), model)?,
            Frontend::Picker { .. } if has_pods => members(tenant, pool.as_deref(), request.subset)?.replicas,
            Frontend::Picker { .. } | Frontend::RouteApi | Frontend::Choose(_) => return Err(reason.into()),
        };
        replicas.retain(|replica| !request.excluded.contains(&replica.engine.id));
        if let Some(subset) = request.subset.filter(|_| request.is_proxied()) {
            replicas.retain(|replica| subset.endpoints().contains(replica));
        }
        let filters = self.request_filters(resolved);
        let candidates = Candidates::last_resort(Arc::clone(tenant), &replicas, filters)?;
        let selection = self.choose_by_load(resolved, &candidates, reason, round).await?;
        Ok(self.build_route(resolved, selection, PromptRecords::default()))
    }

    /// The replicas that pass all filters, or a sample of them if they are many.
    async fn candidates(&self, resolved: &Resolved<'_>, conversation: u64, round: Round) -> Result<Candidates, Reason> {
        let Resolved { request, tenant, model, .. } = resolved;
        let filters = self.request_filters(resolved);
        let silent = tenant.silent_requests.receiver_of(resolved.fingerprint());
        let is_usual = resolved.owner.is_none()
            && silent.is_none()
            && request.excluded.is_empty()
            && request.names.is_empty()
            && model.len() <= MAX_ID_BYTES;
        let all = || async {
            let mut serving = serving(resolved, round.is_repeated).await?;
            if let Some(silent) = &silent {
                filters.keep_safest(&mut serving.replicas, |replica| !silent.includes(replica));
            }
            let filters = self.filters_for(resolved, &serving.replicas, round.policy);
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
            is_for_gateway: request.is_for_gateway(),
            is_proxied: request.is_proxied(),
        };
        if let Some(sample) = Candidates::sample(tenant, &pools, &key, conversation, filters) {
            return Ok(sample);
        }
        Ok(all().await?.or_sample(&pools, &key, conversation))
    }

    /// Chooses among the candidates for a request of which only the size counts.
    async fn choose_by_load(
        &self,
        resolved: &Resolved<'_>,
        candidates: &Candidates,
        reason: Reason,
        round: Round,
    ) -> Result<Selection, NoRoute> {
        let request = resolved.request;
        let text_bytes = request.body.equivalent_text_bytes(request.size());
        let unknown = [Matches::none(PromptBlocks::of_size(text_bytes))];
        let mut wanted = Request { conversation: environment::random(), ..Request::default() };
        let is_inference = resolved.may_generate() || request.size() > 0 && is_inference_path(request.path);
        if is_inference && reason != Reason::NoHealthyEngine && !resolved.is_key_doubtful {
            let bytes = if resolved.may_generate() { text_bytes } else { 0 };
            let need = claim_of_size(PromptBlocks::of_size(bytes).tokens, resolved.fingerprint());
            wanted.claim = self.claim(resolved, candidates, need, round);
        }
        let selection = self.select(resolved, candidates, &unknown, wanted, round.policy).await?;
        Ok(Selection { reason, ..selection })
    }

    /// Extends a request's claim on cache capacity to its claim on the queue. All names and adapters of a model have
    /// the same queue.
    pub(super) fn claim(&self, resolved: &Resolved<'_>, candidates: &Candidates, need: Claim, round: Round) -> Claim {
        let model = candidates.all().find_map(|replica| replica.base_model()).unwrap_or_default();
        let admission = self.admission();
        let request = resolved.request;
        let client = request.client;
        let is_tolerated = !request.is_dry_run && request.frontend.tolerates(round.waited);
        Claim {
            digest: need.digest ^ client.id.0 ^ round.nonce,
            pool: xxh3_64_with_seed(model.as_bytes(), xxh3_64(resolved.pool_name().as_bytes())),
            client: client.id.0,
            priority: self.queue_priority(client, candidates),
            weight: client.weight,
            has_rivals: client.has_rivals,
            max_ahead: self.max_ahead(resolved, candidates),
            may_wait: admission.is_enabled && is_tolerated && !request.is_retry && !admission.stopping.is_cancelled(),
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
            wanted.claim.session = resolved.tenant.ledger.lock().session_of(&hashes);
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
        let gateway_id = resolved.request.frontend.choose_call().and_then(|call| call.gateway_id);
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
            observer: if request.is_proxied() { Observer::Proxy } else { Observer::Gateway },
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

    fn count_tokens(&self, route: &Route) {
        // The size of other bodies says nothing about their prompts.
        if !matches!(route.reason, Reason::UnknownBody | Reason::LowMemory | Reason::NoPrompt) {
            let asked = f64::from(route.prompt_tokens);
            let estimated = if route.is_estimate { asked } else { 0.0 };
            let tokens = HitCounts { asked, predicted: route.cached_tokens.into(), estimated, ..HitCounts::default() };
            self.metrics.add(tokens);
        }
        self.metrics.prompt_tokens(TokenKind::BestCached).inc_by(route.best_cached_tokens.into());
        let key = (route.replica.model_name().cloned().unwrap_or_default(), Arc::clone(&route.replica.id));
        *route.tenant().requests.lock().entry(key).or_default() += 1;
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

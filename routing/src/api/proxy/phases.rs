//! Takes an exchange through its phases, and through further attempts after a failure.

use crate::Reason;
use crate::api::proxy::attempt::{Attempt, Failure};
use crate::api::proxy::call::Call;
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::keep_alive::{KeepAlives, StreamFormat};
use crate::api::proxy::upload::{Received, Upload};
use crate::api::proxy::{cors, headers, incoming, models, paths, relay};
use crate::engines::client_keys::{PassedKey, Validity, checks_keys};
use crate::engines::engine::Engine;
use crate::engines::failures::{Blame, Observer};
use crate::router::recorder::Phase;
use crate::router::request::RouteRequest;
use crate::router::resolve::{has_several_models, is_model_away};
use crate::router::route::Route;
use crate::router::ticket::Ticket;
use axum::body::{Body, HttpBody};
use axum::http::header::{ACCEPT_ENCODING, CONTENT_LENGTH};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use prefixd_kinds::Kind;
use prefixd_net::keys::ClientId;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tower::retry::budget::Budget;

/// Interval at which a request that is due for a keep-alive checks whether it is a delayed stream.
const KEEP_ALIVE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Exchange {
    /// Runs the phases of the request up to the head of its response.
    pub(super) async fn run(mut self: Box<Self>, body: Body) -> Response {
        if self.call.key.is_some() {
            self.protection.begin();
        }
        if let Some(engine) = &self.call.administered {
            let answered = Box::pin(self.administer(engine, body)).await;
            return self.answer(answered);
        }
        if self.call.method == Method::GET && paths::lists_models(self.call.uri.path()) {
            let listed = Box::pin(models::list(&self)).await;
            return self.answer(listed);
        }
        let delay = self.worker.proxy.config.keep_alive_delay;
        let keep_alives = KeepAlives::plan(delay, self.call.client.timeout, &self.call.headers);
        self.check_passed_key().await;
        match self.read(body).await {
            Ok(received) => self.forward_with_keep_alives(received, keep_alives).await,
            Err(error) => self.answer(Err(error)),
        }
    }

    /// Runs the phases after reading. A stream that prefixd has delayed for long receives its head early.
    async fn forward_with_keep_alives(
        self: Box<Self>,
        received: Received,
        keep_alives: Option<KeepAlives>,
    ) -> Response {
        let uri = self.call.uri.clone();
        let stream = Arc::clone(&self.recorder.notes.stream);
        let is_delayed = Arc::clone(&self.is_delayed);
        let cors_headers = cors::headers_of_engines(&self);
        let mut exchange = Box::pin(self.forward(received));
        let early_head = async {
            let keep_alives = keep_alives?;
            tokio::time::sleep_until(keep_alives.start).await;
            while stream.get().is_none() || !is_delayed.load(Ordering::Relaxed) {
                tokio::time::sleep(KEEP_ALIVE_CHECK_INTERVAL).await;
            }
            let format = StreamFormat::of(uri.path(), *stream.get()?)?;
            Some((keep_alives, format, cors_headers.await.unwrap_or_default()))
        };
        tokio::select! {
            biased;
            response = &mut exchange => response,
            Some((keep_alives, format, headers)) = early_head => keep_alives.respond_early(format, exchange, headers),
        }
    }

    /// Finds out whether the engines accept a key that is only passed on.
    pub(super) async fn check_passed_key(&mut self) {
        let Call { tenant, client, authorization, key: None, .. } = &mut self.call else { return };
        let key = PassedKey { authorization: authorization.as_deref(), model: "" };
        let validity = tenant.client_keys.check(key, &tenant.pools(), &tenant.client).await;
        client.passed_key = Some(validity);
        match validity {
            // An invented key gets no retries of its own.
            Validity::Doubtful => self.budget = tenant.retries.of(ClientId::default()),
            Validity::Accepted => self.protection.begin(),
            Validity::NotRequired => {}
        }
    }

    /// Learns from the engines' last status whether they accept a key that is only passed on.
    fn record_key(&mut self, attempt: &Attempt) {
        let Call { tenant, client, authorization, method, uri, .. } = &mut self.call;
        let key = PassedKey { authorization: authorization.as_deref(), model: &attempt.route.summary.model };
        // vLLM checks no key elsewhere.
        let is_guarded = *method == Method::POST && uri.path().starts_with("/v1/");
        match attempt.status() {
            Some(401 | 403) => {
                tenant.client_keys.forget(key);
                client.passed_key = Some(Validity::Doubtful);
            }
            Some(200..300) if is_guarded && checks_keys(&attempt.route.replica.engine) => {
                tenant.client_keys.accept(key);
                client.passed_key = Some(Validity::Accepted);
            }
            _ => {}
        }
    }

    /// Reads as much of the body as the choice needs.
    async fn read(&mut self, body: Body) -> Result<Received, ProxyError> {
        let proxy = &self.worker.proxy;
        let head = proxy.router.new_body(self.call.account());
        if body.is_end_stream() {
            return Ok(Received { head, rest: None });
        }
        if paths::ignores_body(&self.call.method, self.call.uri.path()) {
            self.call.headers.remove(CONTENT_LENGTH);
            return Ok(Received { head, rest: None });
        }
        let is_gzip = self.call.take_gzip_coding()?;
        let priority = Arc::new(OnceLock::new());
        let mut rules = self.call.body_rules();
        rules.priority = Some(Arc::clone(&priority));
        let may_change_length = is_gzip || rules.add_fields();
        let protection = if self.call.client.is_doubtful() { Weak::new() } else { Arc::downgrade(&self.protection) };
        let pieces = incoming::pieces(body, is_gzip, rules, proxy.config.read_timeout, protection);
        let mut received = Received { head, rest: Some(pieces) };
        let read = async {
            if self.call.may_have_prompt() {
                received.read_prompt(self.call.content_length().filter(|_| !is_gzip)).await?;
            }
            if !received.is_complete() && has_several_models(&self.call.tenant) {
                received.read_more().await?;
            }
            Ok::<_, ProxyError>(())
        };
        tokio::time::timeout(proxy.config.response_timeout, read).await.map_err(|_| ProxyError::BodyTimeout)??;
        self.call.client = self.call.client.with_body_priority(&priority);
        if may_change_length {
            self.call.headers.remove(CONTENT_LENGTH);
            if received.is_complete() {
                self.call.headers.insert(CONTENT_LENGTH, received.head.len().into());
            }
        }
        Ok(received)
    }

    /// Chooses the engine for the next attempt.
    pub(super) async fn route(&self, request: RouteRequest<'_>) -> Result<(Route, Ticket), ProxyError> {
        let router = &self.worker.proxy.router;
        let is_single_step = self.is_single_step || request.is_single_step;
        let request = RouteRequest { is_single_step, is_retry: self.attempts > 0, ..request };
        let mut route = router.route(&request).await?;
        let mut ticket = router.ticket(&mut route, self.call.authorization.clone(), Observer::Proxy);
        if let Some((path, _)) = Kind::find_native_path(request.path)
            && let Err(error) = Box::pin(self.call.check_native_path(path, &route.replica.engine)).await
        {
            ticket.withdraw();
            return Err(error);
        }
        ticket.author = Some(self.call.client.id);
        Ok((route, ticket))
    }

    /// Routes and sends the request, unless an engine rejects it while it waits.
    async fn forward(mut self: Box<Self>, received: Received) -> Response {
        let is_complete = received.is_complete();
        // An unauthenticated connection can be evicted until its body is complete.
        if is_complete && !self.call.client.is_doubtful() {
            self.protection.begin();
        }
        self.budget.deposit();
        self.recorder.enter(Phase::Route);
        let request = self.call.route_request(&received, &self.excluded, &self.recorder.notes);
        let routed = tokio::select! {
            biased;
            routed = self.route(request) => Ok(routed),
            Some(rejection) = self.wait_for_rejection(request.body), if is_complete => Err(rejection),
        };
        let (route, ticket) = match routed {
            Ok(Ok(routed)) => routed,
            Ok(Err(error)) => return self.answer(Err(error)),
            Err(rejection) => {
                self.recorder.record.engine = Some(rejection.engine);
                return self.answer(Ok(rejection.response));
            }
        };
        match self.try_engines(received, route, ticket).await {
            Ok(attempt) => self.respond(*attempt),
            Err(error) => self.answer(Err(error)),
        }
    }

    /// Tries engines until one answers, beginning with that of `route`. If none does, returns the last attempt that
    /// reached an engine.
    async fn try_engines(
        &mut self,
        mut received: Received,
        mut route: Route,
        mut ticket: Ticket,
    ) -> Result<Box<Attempt>, ProxyError> {
        if self.has_crashed_engines(&route).await {
            return Err(ProxyError::CrashesEngines);
        }
        // A compressed stream can neither be read nor follow keep-alives.
        if self.recorder.notes.stream.get().and_then(|field| StreamFormat::of(self.call.uri.path(), *field)).is_some() {
            self.call.headers.remove(ACCEPT_ENCODING);
        }
        let mut earlier: Option<Box<Attempt>> = None;
        loop {
            let (upload, body) = Upload::start(received);
            let attempt = self.attempt(route, ticket, &upload, body).await;
            let Some(failure) = attempt.failure else {
                self.assign_blame(&attempt);
                return Ok(attempt);
            };
            self.record_failure(&attempt, failure);
            let may_retry = self.decide_on_retry(&attempt.route, &upload, failure).await;
            let best = earlier.take().filter(|_| failure == Failure::NotConnected).unwrap_or(attempt);
            if !may_retry {
                self.withdraw_blame();
                return Ok(best);
            }
            let Some(again) = upload.take_back() else { return Ok(best) };
            self.recorder.enter(Phase::Route);
            let request = self.call.route_request(&again, &self.excluded, &self.recorder.notes);
            let mut next = self.route(request).await;
            if failure == Failure::Withdrawn {
                // The engine hasn't failed the request, so the request may return to it.
                self.excluded.remove(&best.route.replica.engine.id);
                if next.is_err() {
                    next = self.route(self.call.route_request(&again, &self.excluded, &self.recorder.notes)).await;
                }
            }
            let Ok(next) = next else { return Ok(best) };
            (route, ticket) = next;
            received = again;
            earlier = Some(best);
        }
    }

    /// Notes a failed attempt, and excludes the engines that would fail in the same way.
    fn record_failure(&mut self, attempt: &Attempt, failure: Failure) {
        let engine = &attempt.route.replica.engine;
        if failure != Failure::Transfer {
            self.excluded.insert(Arc::clone(&engine.id));
        }
        match failure {
            Failure::Transfer | Failure::NotConnected | Failure::Withdrawn | Failure::MayHaveWrongRank => {}
            Failure::Refused => self.suspect(attempt),
            Failure::Broken | Failure::Silent => {
                self.suspect(attempt);
                self.record_failed_delivery(&attempt.route);
            }
            Failure::ModelGone => {
                self.suspect(attempt);
                engine.doubt_models();
            }
            Failure::WrongModel => self.exclude(|other| other.base_model() == engine.base_model()),
            Failure::MayBeTooLong => self.exclude(|other| other.context_tokens() <= engine.context_tokens()),
        }
        if failure == Failure::Silent {
            engine.health().record_down(Instant::now());
        }
    }

    fn suspect(&mut self, attempt: &Attempt) {
        if attempt.route.summary.is_inference {
            self.suspect_engine(&attempt.route.replica.engine);
        }
    }

    fn exclude(&mut self, is_excluded: impl Fn(&Engine) -> bool) {
        for engine in self.call.tenant.inventory.engines().iter().filter(|engine| is_excluded(engine)) {
            self.excluded.insert(Arc::clone(&engine.id));
        }
    }

    /// Confirms the failures of the suspects after the final attempt. An error that occurred on every engine is
    /// attributed to the request instead.
    fn assign_blame(&mut self, last: &Attempt) {
        if !last.route.summary.is_inference {
            return;
        }
        match last.status() {
            Some(..300) => {
                for suspect in self.suspects.drain(..) {
                    suspect.engine.confirm_failure();
                    last.route.replica.engine.record_answered_retry();
                }
                self.blame_pull_source();
                if let Some([source, decoder]) = &self.failed_transfer {
                    source.record_failed_transfer_to(decoder);
                }
            }
            // The client has named a model or a response that doesn't exist.
            Some(404) => self.withdraw_blame(),
            Some(status) if self.attempts == 1 => {
                last.route.replica.engine.blame(Observer::Proxy, Blame::of_status(status))
            }
            _ => self.withdraw_blame(),
        }
    }

    /// The response for the client, from the outcome of an attempt.
    fn respond(mut self: Box<Self>, attempt: Attempt) -> Response {
        if self.call.key.is_none() {
            self.record_key(&attempt);
        }
        let is_authorized = !self.call.client.is_doubtful();
        if is_authorized {
            self.protection.begin();
        }
        let is_not_found = attempt.status() == Some(StatusCode::NOT_FOUND.as_u16());
        let Attempt { route, ticket, outcome, .. } = attempt;
        self.recorder.record.engine = Some(Arc::clone(&route.replica.engine.id));
        let attempts = self.attempts;
        let error = match outcome {
            Ok(_) if is_not_found && is_model_away(&self.call.tenant, &route.summary.model) => {
                Reason::NoHealthyEngine.into()
            }
            Ok(mut start) => {
                self.recorder.status(start.head.status);
                if !ticket.is_waiting() {
                    self.recorder.enter(Phase::Output);
                }
                if is_authorized {
                    headers::describe_attempt(&mut start.head.headers, &route, attempts);
                }
                return relay::response(self, route, ticket, start);
            }
            Err(error) => error,
        };
        let mut response = self.answer(Err(error));
        if is_authorized {
            headers::describe_attempt(response.headers_mut(), &route, attempts);
        }
        response
    }

    /// Records a response of the proxy itself.
    pub(super) fn answer(&mut self, result: Result<Response, ProxyError>) -> Response {
        self.worker.answer(result, self.call.error_form, &mut self.recorder)
    }
}

//! Choose and ReportProgress of `prefixd.gateway.v1.Gateway`. The node's gRPC port authorizes and validates the calls.
//!
//! No call waits in the queue. The choice for a waiting request is *suspended*, and the gateway's next call resumes it
//! for one poll. A request whose gateway has stopped calling therefore gets no engine.

mod record;
mod suspended;

use crate::Reason;
use crate::engines::names::EngineNames;
use crate::engines::pool::Replica;
use crate::request::body::RequestBody;
use crate::router::request::{Given, NO_ENGINES, RouteRequest};
use crate::router::route::{DESTINATION, Route, rank_headers, reason_of};
use crate::router::waiting::{Client, Notes};
use crate::router::wants::{LookedUp, Patience, Pause, Pauses, Wants};
use crate::router::{IndexLookup, Router};
use bytes::Bytes;
use futures::future::BoxFuture;
use prefixd_net::keys::ClientId;
use prefixd_proto::gateway::progress::Event;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, Engine, Progress, ReportProgressRequest};
use prefixd_routing_protocols::live::Report;
use std::num::NonZeroU64;
use std::sync::{Arc, Once};
use std::time::Duration;
use suspended::Suspended;
use tokio::time::Instant;
use tracing::Span;

/// Time without a report after which a request is considered ended. Gateways report every 5 s.
const IDLE_LIMIT: Duration = Duration::from_secs(20);
/// The path of a request that is given by its token ids.
const COMPLETIONS_PATH: &str = "/v1/completions";
/// The reason for a call that continues a request which this node doesn't have.
const UNKNOWN_REQUEST: &str = "unknown_request";

/// Answers the calls of gateways. It has no task before the first call.
pub struct ChooseApi {
    router: Arc<Router>,
    suspended: Arc<Suspended<Choosing>>,
    first_call: Once,
    new_span: fn(&ChooseRequest) -> Span,
}

/// The result of Choose.
#[derive(Debug)]
pub struct Answer {
    /// The message for the gateway.
    pub response: ChooseResponse,
    /// `None` if the request waits, or is unknown.
    pub outcome: Option<Outcome>,
}

/// How the choice for a request has ended.
#[derive(Debug)]
pub struct Outcome {
    /// Why the engine was chosen, or why there is none.
    pub reason: Reason,
    /// The model or adapter of the request; empty if it isn't known.
    pub model: String,
    /// True if the request has a prompt, whose length is known or estimated.
    pub has_prompt: bool,
    /// True if an earlier call had the same request id.
    pub is_repeat: bool,
    /// Set if the prompt was matched against registered engines.
    pub lookup: Option<IndexLookup>,
}

/// A request, and what its choice shares with the calls.
struct Call {
    request: ChooseRequest,
    is_dry_run: bool,
    looked_up: LookedUp,
    pauses: Pauses,
    notes: Notes,
    arrived_at: Instant,
}

/// A choice in progress.
struct Choosing {
    call: Arc<Call>,
    route: BoxFuture<'static, Result<Route, Reason>>,
}

impl ChooseApi {
    /// Creates the frontend.
    pub fn new(router: Arc<Router>) -> Self {
        Self { router, suspended: Arc::default(), first_call: Once::new(), new_span: |_| Span::none() }
    }

    /// Sets the function that creates the span from a request's choice to its end.
    #[must_use]
    pub fn with_spans(self, new_span: fn(&ChooseRequest) -> Span) -> Self {
        Self { new_span, ..self }
    }

    /// Chooses the engine for a request, whose caller waits until `deadline`. A dry run is neither counted nor remembered.
    pub async fn choose(&self, request: ChooseRequest, is_dry_run: bool, deadline: Instant) -> Answer {
        self.first_call.call_once(|| {
            self.router.live().begin_choose();
            let router = Arc::downgrade(&self.router);
            let has_ended = move |key: &_| router.upgrade().is_none_or(|router| router.has_stopped_waiting(key));
            tokio::spawn(Suspended::drop_abandoned(Arc::downgrade(&self.suspended), has_ended));
        });
        let is_poll = request.waiting_request_id != 0;
        let key =
            (request.tenant_id.as_str().into(), if is_poll { request.waiting_request_id } else { request.request_id });
        let earlier = if is_dry_run { None } else { self.suspended.take(&key) };
        let mut choosing = match earlier {
            Some(earlier) if is_poll => {
                earlier.call.pauses.end();
                earlier
            }
            None if is_poll => {
                let response = ChooseResponse { reason: UNKNOWN_REQUEST.to_owned(), ..ChooseResponse::default() };
                return Answer { response, outcome: None };
            }
            _ => {
                let (looked_up, pauses, notes) = Default::default();
                let call = Arc::new(Call { request, is_dry_run, looked_up, pauses, notes, arrived_at: Instant::now() });
                Choosing { route: Box::pin(route(Arc::clone(&self.router), Arc::clone(&call), deadline)), call }
            }
        };
        let pause = tokio::select! {
            biased;
            route = &mut choosing.route => return self.answer(&choosing.call, route),
            pause = choosing.call.pauses.next() => pause,
        };
        let mut response = response_to_wait(pause);
        if !is_poll {
            let Call { request, looked_up, .. } = &*choosing.call;
            let model = looked_up.model.get().unwrap_or(&request.model);
            self.add_engines(request, model, &mut response);
            response.prefer_this_node = self.router.live().is_owner(&request.tenant_id, model);
        }
        self.suspended.insert(key, choosing, pause.time);
        Answer { response, outcome: None }
    }

    /// Applies the reports of a gateway. Unknown requests and events are ignored.
    pub fn report_progress(&self, request: &ReportProgressRequest) {
        let known = request.progress.iter().filter(|progress| Event::try_from(progress.event).is_ok());
        for cancelled in known.clone().filter(|progress| progress.event() == Event::Cancelled) {
            let key = (request.tenant_id.as_str().into(), cancelled.request_id);
            if let Some(Choosing { call, route }) = self.suspended.take(&key) {
                // This completes the notes of its wait.
                drop(route);
                drop(self.recorder(&call));
            }
        }
        self.router.report(&request.tenant_id, known.map(report_of), IDLE_LIMIT);
    }

    /// Describes the result of a choice, and starts to observe its request.
    fn answer(&self, call: &Call, mut route: Result<Route, Reason>) -> Answer {
        let Call { request, looked_up, .. } = call;
        let model = looked_up.model.get().unwrap_or(&request.model).clone();
        let reason = reason_of(&route);
        let mut response = route.as_ref().map(response_of).unwrap_or_default();
        response.reason = reason.as_str().to_owned();
        self.add_engines(request, &model, &mut response);
        let mut outcome =
            Outcome { reason, model, has_prompt: false, is_repeat: false, lookup: looked_up.in_index.lock().take() };
        if let Err(reason) = route {
            self.record_without_engine(call, reason);
        }
        if let Ok(route) = &mut route {
            response.prefer_this_node = route.assigned.is_own_choice && self.can_tokenize_more(&request.tenant_id);
            outcome.has_prompt = route.summary.has_prompt;
            outcome.is_repeat = route.assigned.is_repeat;
            if !call.is_dry_run {
                self.router.open_request(request.request_id, route, self.recorder(call), None, IDLE_LIMIT);
            }
        }
        Answer { response, outcome: Some(outcome) }
    }

    /// Adds the version of a model's engines, and the engines unless the caller knows them.
    fn add_engines(&self, request: &ChooseRequest, model: &str, response: &mut ChooseResponse) {
        let fallback = self.router.engines_of_model(&request.tenant_id, pool_of(request), model);
        response.engines_version = fallback.version;
        if response.engines_version != request.known_engines_version {
            response.engines = fallback.replicas.iter().map(|replica| engine(replica, rank_headers(replica))).collect();
        }
    }

    /// False if the tokenizers are so busy that other nodes should take a part of the calls.
    fn can_tokenize_more(&self, tenant: &str) -> bool {
        self.router.tokenizer().workers().admit(tenant).is_some()
    }
}

async fn route(router: Arc<Router>, call: Arc<Call>, deadline: Instant) -> Result<Route, Reason> {
    let Call { request, is_dry_run, looked_up, pauses, notes, .. } = &*call;
    let patience = Patience {
        limit: Duration::from_millis(request.max_wait_ms.unwrap_or(0).into()),
        waited: Duration::from_millis(request.waited_ms.into()),
        began: None,
        pauses: Some(pauses),
    };
    let route_request = RouteRequest {
        wants: Wants {
            takes_replica_ids: true,
            needs_prediction: true,
            patience,
            deadline: Some(deadline),
            gateway_id: NonZeroU64::new(request.request_id).filter(|_| !is_dry_run),
            looked_up: Some(looked_up),
            notes: (!is_dry_run).then_some(notes),
            ..Wants::default()
        },
        tenant: &request.tenant_id,
        pool: pool_of(request),
        subset: None,
        excluded: &NO_ENGINES,
        names: &EngineNames { excluded: &request.excluded_engines, allowed: &request.allowed_engines },
        path: path_of(request),
        body: &body(&router, request),
        given: Given { model: &request.model, token_ids: &request.token_ids, cache_salt: &request.cache_salt },
        body_bytes: size_of_val(request.token_ids.as_slice()),
        is_size_known: true,
        // The caller's header has a tenant token, which no engine may get.
        authorization: None,
        wants_token_ids: false,
        is_dry_run: *is_dry_run,
        is_single_step: false,
        is_retry: false,
        client: Client::named(&request.tenant_id, &request.client, request.weight, request.priority, &request.session),
    };
    router.route(&route_request).await
}

/// The path of a request, without its query, which may have a key.
pub fn path_of(request: &ChooseRequest) -> &str {
    let path = request.path.split_once('?').map_or(&*request.path, |(path, _)| path);
    if request.token_ids.is_empty() { path } else { COMPLETIONS_PATH }
}

fn pool_of(request: &ChooseRequest) -> Option<&str> {
    Some(request.pool.as_str()).filter(|name| !name.is_empty())
}

/// The body of a request, with the model and the salt that replace its own. Of two equal keys in JSON, the last
/// counts.
fn body(router: &Router, request: &ChooseRequest) -> RequestBody {
    let mut replacements = Vec::new();
    for (name, value) in [("model", &request.model), ("cache_salt", &request.cache_salt)] {
        if !value.is_empty() {
            replacements.push(format!(r#""{name}":{}"#, serde_json::Value::from(value.as_str())));
        }
    }
    let mut body = router.new_body(ClientId::of_tenant(&request.tenant_id));
    let json = &request.body;
    match json.trim_ascii_end().strip_suffix(b"}") {
        Some(fields) if !replacements.is_empty() => {
            let comma = if fields.trim_ascii_end().ends_with(b"{") { "" } else { "," };
            body.push(json.slice(..fields.len()));
            body.push(Bytes::from(format!("{comma}{}}}", replacements.join(","))));
        }
        _ if json.is_empty() => {}
        _ => _ = body.push(json.clone()),
    }
    body
}

fn report_of(progress: &Progress) -> Report {
    Report {
        gateway_id: progress.request_id,
        event: progress.event,
        head_status: None,
        status: progress.status,
        response_id: progress.response_id.clone(),
        prompt_tokens: progress.prompt_tokens,
        cached_tokens: progress.cached_tokens,
        output_tokens: progress.output_tokens,
        is_retried: progress.is_retried,
    }
}

fn response_to_wait(pause: Pause) -> ChooseResponse {
    let retry_after_ms = u32::try_from(pause.time.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX).max(1);
    ChooseResponse { retry_after_ms, reason: pause.cause.as_str().to_owned(), ..ChooseResponse::default() }
}

fn response_of(route: &Route) -> ChooseResponse {
    let mut headers = route.headers();
    headers.retain(|(name, _)| *name != DESTINATION);
    ChooseResponse {
        engine: Some(engine(&route.replica, headers)),
        prompt_tokens: route.prompt_tokens,
        cached_tokens: route.cached_tokens,
        is_exact: route.is_exact(),
        ..ChooseResponse::default()
    }
}

fn engine(replica: &Replica, headers: Vec<(&'static str, String)>) -> Engine {
    let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let url = replica.url.as_ref().map(ToString::to_string).unwrap_or_default();
    Engine { replica_id: replica.id.to_string(), url, headers }
}

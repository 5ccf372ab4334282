//! The internal HTTP port.
//!
//! - An external controller reads a summary of the index with GET /snapshot, replaces the policies with
//!   POST or PUT /policy, and runs a self-test with POST /probe. These calls go to the audit log.
//! - The overview page calls GET /overview, GET /requests?id=ID and POST /explain, which explains the answer to a lookup.
//!
//! The token of a call is checked first, even before its method. The static files of the page need no token.

mod probe;
pub(crate) mod snapshot;

use crate::advice;
use crate::auth::{Audience, AuthError, HttpTokens};
use crate::extension::PromptKind;
use crate::http::loaded::LoadedNode;
use crate::http::overview::{OverviewError, Overviews};
use crate::http::{page, same_site};
use crate::metrics::Metrics;
use crate::metrics::auth::InternalPath;
use crate::overview::Window;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use futures::StreamExt;
use prefixd_index::command::Command;
use prefixd_net::audit::AuditLine;
use prefixd_net::single_flight::SingleFlight;
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_proto::json::parse_lookup_request;
use prefixd_proto::policy;
use prefixd_raft::Node;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum size of a probe request.
const MAX_PROBE_BYTES: usize = 4 << 10;
/// Maximum size of a lookup to explain.
const MAX_LOOKUP_BYTES: usize = 16 << 20;
/// Maximum concurrent explanations.
const MAX_EXPLANATIONS: usize = 2;
/// Maximum concurrent probes, including those that are still removing their test block from the index.
const MAX_PROBES: usize = 64;

/// State of the request handlers.
#[derive(Clone)]
struct InternalState {
    /// Set when the node has loaded its state.
    loaded: Arc<OnceLock<LoadedNode>>,
    overviews: Arc<Overviews>,
    /// Scans of the whole index for /snapshot, one at a time.
    scans: SingleFlight<Result<Bytes, ErrorResponse>>,
    probe_permits: Arc<Semaphore>,
    explanation_permits: Arc<Semaphore>,
    body_timeout: Duration,
    metrics: Arc<Metrics>,
    tokens: Arc<HttpTokens>,
    listen_ip: IpAddr,
}

/// Routes of the internal port. `loaded` is set when the node has loaded its state. A request body must arrive within
/// `body_timeout`. The port listens on `listen_ip`.
pub fn routes(
    loaded: Arc<OnceLock<LoadedNode>>,
    overviews: Arc<Overviews>,
    metrics: Arc<Metrics>,
    tokens: Arc<HttpTokens>,
    body_timeout: Duration,
    listen_ip: IpAddr,
) -> Router {
    let routes = Router::new()
        .route("/snapshot", any(|state, request| audited(state, request, InternalPath::Snapshot, get_snapshot)))
        .route("/policy", any(|state, request| audited(state, request, InternalPath::Policy, set_policy)))
        .route("/probe", any(|state, request| audited(state, request, InternalPath::Probe, run_probe)))
        .route("/explain", any(explain_lookup))
        .route("/overview", any(get_overview))
        .route("/requests", any(get_routed_request))
        .merge(page::overview_routes(Arc::clone(&loaded)))
        .with_state(InternalState {
            loaded,
            overviews,
            scans: SingleFlight::default(),
            probe_permits: Arc::new(Semaphore::new(MAX_PROBES)),
            explanation_permits: Arc::new(Semaphore::new(MAX_EXPLANATIONS)),
            body_timeout,
            metrics,
            tokens,
            listen_ip,
        });
    super::with_spans(routes)
}

/// Error response with a reason for the caller.
#[derive(Clone)]
struct ErrorResponse {
    status: StatusCode,
    reason: String,
    /// Value of the Allow header.
    allow: Option<String>,
}

impl ErrorResponse {
    fn new(status: StatusCode, reason: impl ToString) -> Self {
        Self { status, reason: reason.to_string(), allow: None }
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let allow = self.allow.map(|list| [(ALLOW, list)]);
        let challenge = (self.status == StatusCode::UNAUTHORIZED).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        (self.status, allow, challenge, format!("{}\n", self.reason)).into_response()
    }
}

impl InternalState {
    /// Checks the token of a call and counts the result. Returns the name of the caller. If no tokens are configured,
    /// applies the [`same_site`] check instead, and returns `None`.
    async fn authorize(&self, headers: &HeaderMap, path: InternalPath) -> Result<Option<String>, ErrorResponse> {
        let audience = match path {
            InternalPath::Policy => Audience::Policy,
            InternalPath::Snapshot | InternalPath::Probe | InternalPath::Explain | InternalPath::Overview => {
                Audience::Controller
            }
        };
        if !self.tokens.is_configured() {
            same_site::check(headers, self.listen_ip)
                .map_err(|error| ErrorResponse::new(StatusCode::FORBIDDEN, error))?;
            return Ok(None);
        }
        let header = headers.get(AUTHORIZATION).map(|value| value.as_bytes());
        let result = self.tokens.authorize(audience, header).await;
        self.metrics.auth.count(path, &result);
        result.map(Some).map_err(refuse_token)
    }

    fn node(&self) -> Result<&Node, ErrorResponse> {
        let loading = || unavailable("the node is still loading its state");
        self.loaded.get().map(|loaded| &loaded.node).ok_or_else(loading)
    }

    /// Returns the token ids of a lookup's text; `None` if the text can't be tokenized.
    async fn token_ids(&self, lookup: &LookupRouteRequest, kind: PromptKind) -> Option<Vec<u32>> {
        let LoadedNode { extension, tokenizers, .. } = self.loaded.get()?;
        if let Some(extension) = extension {
            return extension.token_ids(lookup, kind).await;
        }
        let LookupRouteRequest { tenant_id, model_id, prompt_text, .. } = lookup;
        let deadline = tokio::time::Instant::now() + tokenizers.limits().timeout;
        let tokenized = match kind {
            PromptKind::Completion => tokenizers.completion_tokens(tenant_id, model_id, prompt_text, deadline).await,
            PromptKind::ChatMessage => tokenizers.message_tokens(tenant_id, model_id, prompt_text, deadline).await,
        };
        // A real lookup also proceeds without tokens.
        tokenized.ok()
    }

    /// Reads the whole body within the timeout.
    async fn read_body(&self, request: Request<Body>, limit: usize) -> Result<Vec<u8>, ErrorResponse> {
        let late = |_| ErrorResponse::new(StatusCode::REQUEST_TIMEOUT, "timeout while reading the request body");
        tokio::time::timeout(self.body_timeout, read_limited(request, limit, self.body_timeout)).await.map_err(late)?
    }
}

/// Checks the token of a call, answers it with `handler`, and writes it to the audit log.
async fn audited<F: Future<Output: IntoResponse>>(
    State(state): State<InternalState>,
    request: Request,
    path: InternalPath,
    handler: fn(InternalState, Request) -> F,
) -> Response {
    let action = format!("{} {}", request.method(), request.uri().path());
    let mut audit_line = AuditLine::new("internal", &action, request.extensions().get());
    let response = match state.authorize(request.headers(), path).await {
        Ok(caller) => {
            if let Some(caller) = &caller {
                audit_line.set_caller(caller);
            }
            handler(state, request).await.into_response()
        }
        Err(refusal) => refusal.into_response(),
    };
    audit_line.finish(response.status());
    response
}

async fn get_snapshot(state: InternalState, request: Request) -> Result<Response, ErrorResponse> {
    check_method(&request, &[Method::GET])?;
    let node = state.node()?.clone();
    // Scanning and encoding a large index is slow, and one thread serves both HTTP ports.
    let scan = move || encode_json(&snapshot::document(&node.view().summary()));
    let document = state.scans.run(scan).await.map_err(internal_error)?;
    document.map(json_response)
}

async fn get_overview(State(state): State<InternalState>, request: Request) -> Result<Response, ErrorResponse> {
    state.authorize(request.headers(), InternalPath::Overview).await?;
    check_method(&request, &[Method::GET])?;
    let window = if request.uri().query() == Some("window=hour") { Window::Hour } else { Window::Recent };
    let overview = state.overviews.latest(window).await.map_err(|error| match error {
        OverviewError::Loading => unavailable(error),
        OverviewError::Task(_) | OverviewError::Json(_) => internal_error(error),
    })?;
    Ok(json_response(overview.json))
}

/// Returns the record of a routed request from the journal that the [extension](crate::extension) keeps.
async fn get_routed_request(State(state): State<InternalState>, request: Request) -> Result<Response, ErrorResponse> {
    state.authorize(request.headers(), InternalPath::Overview).await?;
    check_method(&request, &[Method::GET])?;
    let query = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
    let id = query.into_owned().find(|(name, _)| name == "id").ok_or_else(|| bad_request("the query has no id"))?.1;
    let find = move || state.loaded.get()?.chooser.as_ref()?.read_journal(Some(&id)).ok();
    let Some(document) = tokio::task::spawn_blocking(find).await.map_err(internal_error)? else {
        let reason = "the request is not among the latest or the slowest; see the access log";
        return Err(ErrorResponse::new(StatusCode::NOT_FOUND, reason));
    };
    Ok(json_response(document.into()))
}

async fn set_policy(state: InternalState, request: Request) -> Result<StatusCode, ErrorResponse> {
    check_method(&request, &[Method::POST, Method::PUT])?;
    let body = state.read_body(request, policy::MAX_BYTES).await?;
    let node = state.node()?;
    node.policy_source().check_push().map_err(|error| ErrorResponse::new(StatusCode::CONFLICT, error))?;
    let policies = policy::decode(&body).map_err(bad_request)?;
    node.propose(Command::SetPolicy(policies)).await.map_err(unavailable)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn run_probe(state: InternalState, request: Request) -> Result<Response, ErrorResponse> {
    check_method(&request, &[Method::POST])?;
    let body = state.read_body(request, MAX_PROBE_BYTES).await?;
    let probe = probe::decode(&body).map_err(bad_request)?;
    let busy = |_| unavailable("too many concurrent probes");
    let permit = state.probe_permits.clone().try_acquire_owned().map_err(busy)?;
    // Runs in its own task, so that it removes its block even if the client disconnects.
    let response = tokio::spawn(probe::run(state.node()?.clone(), probe, permit)).await.map_err(internal_error)?;
    encode_json(&response).map(json_response)
}

async fn explain_lookup(State(state): State<InternalState>, request: Request) -> Result<Response, ErrorResponse> {
    state.authorize(request.headers(), InternalPath::Explain).await?;
    check_method(&request, &[Method::POST])?;
    let kind = match request.uri().query() {
        Some("prompt=completion") => PromptKind::Completion,
        _ => PromptKind::ChatMessage,
    };
    let body = state.read_body(request, MAX_LOOKUP_BYTES).await?;
    let text = str::from_utf8(&body).map_err(|_| bad_request("the request is not UTF-8 text"))?;
    let mut lookup = parse_lookup_request(text).map_err(bad_request)?;
    let busy = |_| unavailable("too many concurrent explanations");
    let permit = state.explanation_permits.clone().try_acquire_owned().map_err(busy)?;
    let node = state.node()?.clone();
    if !lookup.prompt_text.is_empty() && lookup.token_ids.is_empty() && lookup.block_hashes.is_empty() {
        // If the tokenization fails, the lookup is explained without tokens.
        lookup.token_ids = state.token_ids(&lookup, kind).await.unwrap_or_default();
    }
    let explain = move || {
        let _permit = permit;
        encode_json(&advice::lookup::to_json(&lookup, &node.explain(&lookup)))
    };
    let document = tokio::task::spawn_blocking(explain).await.map_err(internal_error)?;
    document.map(json_response)
}

/// Rejects other methods with status 405 and an Allow header.
fn check_method(request: &Request, methods: &[Method]) -> Result<(), ErrorResponse> {
    if methods.contains(request.method()) {
        return Ok(());
    }
    let list = methods.iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
    let response = ErrorResponse::new(StatusCode::METHOD_NOT_ALLOWED, format!("allowed methods: {list}"));
    Err(ErrorResponse { allow: Some(list), ..response })
}

/// Reads the whole body, and fails as soon as it exceeds `limit` bytes. The rest is then discarded for `discard_time`, so
/// that a client that is still writing receives the response instead of a broken pipe.
async fn read_limited(request: Request<Body>, limit: usize, discard_time: Duration) -> Result<Vec<u8>, ErrorResponse> {
    let mut body = Vec::new();
    let mut chunks = request.into_body().into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(bad_request)?;
        if body.len() + chunk.len() > limit {
            let discard = async move { while let Some(Ok(_)) = chunks.next().await {} };
            tokio::spawn(tokio::time::timeout(discard_time, discard));
            let reason = format!("the request body is larger than {limit} bytes");
            return Err(ErrorResponse::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn refuse_token(error: AuthError) -> ErrorResponse {
    match error {
        AuthError::Unauthenticated => ErrorResponse::new(StatusCode::UNAUTHORIZED, "a valid bearer token is required"),
        AuthError::Forbidden => ErrorResponse::new(StatusCode::FORBIDDEN, "this token is not valid for this path"),
        AuthError::Unavailable(reason) => {
            tracing::warn!(%reason, "token review failed");
            unavailable("the token reviewer is unavailable")
        }
    }
}

fn bad_request(error: impl ToString) -> ErrorResponse {
    ErrorResponse::new(StatusCode::BAD_REQUEST, error)
}

fn unavailable(error: impl ToString) -> ErrorResponse {
    ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, error)
}

fn internal_error(error: impl ToString) -> ErrorResponse {
    ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, error)
}

fn encode_json(value: &impl serde::Serialize) -> Result<Bytes, ErrorResponse> {
    serde_json::to_vec(value).map(Bytes::from).map_err(internal_error)
}

fn json_response(text: Bytes) -> Response {
    ([(CONTENT_TYPE, "application/json")], text).into_response()
}

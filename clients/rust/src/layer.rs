//! A tower layer that turns an HTTP client into one that sends each request to the engine that prefixd chooses. The
//! rules are in `docs/write-a-gateway.md`.

mod body;

pub use body::RoutedBody;

use crate::body::model_of_form;
use crate::client::{ChosenRequest, Client, Wait};
use crate::response::ResponseReader;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Version};
use http_body::Body;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use prefixd_api::gateway::{ChooseRequest, Engine};
use std::task::{Context, Poll};
use tower::{BoxError, Layer, Service, ServiceExt};

const MAX_ATTEMPTS: usize = 3;
const MAX_BODY_BYTES: usize = 64 << 20;

/// Wraps an HTTP client in a [`Route`].
#[derive(Clone)]
pub struct RouteLayer {
    client: Client,
    defaults: ChooseRequest,
}

/// Sends each request to the engine that prefixd chooses, whatever host its URI has, and retries on other engines.
///
/// A [`ChooseRequest`] among a request's extensions replaces the layer's defaults. An engine's response has a
/// [`Choice`] among its extensions. If there is no engine, the response has an error status and the header
/// `x-prefixd-reason`. If no engine succeeds, the result is the last response or the last error.
///
/// Every error of the inner service counts against the engine, so put a limit for the whole request around this service.
#[derive(Clone)]
pub struct Route<S> {
    layer: RouteLayer,
    inner: S,
}

/// The engine that has served a request, and the prediction.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Choice {
    /// The engine, with its replica id and URL.
    pub engine: Engine,
    /// See [`ChosenRequest::reason`].
    pub reason: String,
    /// See [`ChosenRequest::prompt_tokens`].
    pub prompt_tokens: u32,
    /// See [`ChosenRequest::cached_tokens`].
    pub cached_tokens: u32,
    /// See [`ChosenRequest::is_exact`].
    pub is_exact: bool,
    /// See [`ChosenRequest::wait`].
    pub wait: Wait,
}

impl RouteLayer {
    /// Creates a layer for the tenant `default`.
    pub fn new(client: Client) -> Self {
        Self { client, defaults: ChooseRequest::default() }
    }

    /// Sets further fields of each call of `Choose`, such as `tenant_id` or `client`.
    #[must_use]
    pub fn with_defaults(self, defaults: ChooseRequest) -> Self {
        Self { defaults, ..self }
    }

    async fn choose(self, head: &Parts, body: &Bytes) -> ChosenRequest {
        let mut call = head.extensions.get::<ChooseRequest>().cloned().unwrap_or_else(|| self.defaults.clone());
        let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        // The nodes can't read a form, such as that of a transcription.
        let is_form = header(CONTENT_TYPE.as_str()).starts_with("multipart/");
        let model = if is_form { model_of_form(body) } else { "" };
        for (field, default) in [
            (&mut call.tenant_id, self.defaults.tenant_id.as_str()),
            (&mut call.model, model),
            (&mut call.log_id, header("x-request-id")),
            (&mut call.traceparent, header("traceparent")),
        ] {
            if field.is_empty() {
                default.clone_into(field);
            }
        }
        if call.tenant_id.is_empty() {
            call.tenant_id = "default".into();
        }
        call.path = head.uri.path().into();
        call.body = if is_form { Bytes::new() } else { body.clone() };
        self.client.choose(call).await
    }
}

impl<S> Layer<S> for RouteLayer {
    type Service = Route<S>;

    fn layer(&self, inner: S) -> Route<S> {
        Route { layer: self.clone(), inner }
    }
}

impl<S, In, Out> Service<Request<In>> for Route<S>
where
    S: Service<Request<Full<Bytes>>, Response = Response<Out>, Error: Into<BoxError>, Future: Send>,
    S: Clone + Send + 'static,
    In: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
    Out: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<RoutedBody>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    /// Each attempt waits until its own clone of the inner service is ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let Self { layer, inner } = self.clone();
        let (head, body) = request.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).boxed_unsync();
        let send = move |request| -> BoxFuture<'static, _> {
            let response = inner.clone().oneshot(request);
            Box::pin(async { Ok(response.await.map_err(Into::into)?.map(RoutedBody::new)) })
        };
        Box::pin(async move {
            let body = match body.collect().await {
                Ok(body) => body.to_bytes(),
                Err(error) if error.is::<LengthLimitError>() => return refusal("body_too_large"),
                Err(error) => return Err(error),
            };
            let chosen = layer.choose(&head, &body).await;
            exchange(Box::new(send), head, body, chosen).await
        })
    }
}

type Outcome = Result<Response<RoutedBody>, BoxError>;
type Sender = Box<dyn FnMut(Request<Full<Bytes>>) -> BoxFuture<'static, Outcome> + Send>;

/// Sends a request until an engine serves it.
async fn exchange(mut send: Sender, head: Parts, body: Bytes, mut chosen: ChosenRequest) -> Outcome {
    let mut attempts = 0;
    loop {
        let Some(engine) = chosen.engine().cloned() else {
            // The text of an error is internal.
            let reason = chosen.reason().trim_start_matches("fallback: ");
            return refusal(if reason.contains(' ') { "fallback" } else { reason });
        };
        attempts += 1;
        let (outcome, status) = match request_to_engine(&head, &body, &engine) {
            None => (refusal("no_address"), None),
            Some(request) => match begin(send(request)).await {
                Err(error) => (Err(error), None),
                Ok(mut response) => {
                    response.extensions_mut().insert(Choice::new(engine, &chosen));
                    let status = response.status().as_u16();
                    if status < 400 {
                        let reader = ResponseReader::new(head.uri.path(), response.headers());
                        response.body_mut().report_to(chosen, reader);
                        return Ok(response);
                    }
                    (Ok(response), Some(status))
                }
            },
        };
        // 501 means that no engine implements the request.
        let is_retried = matches!(status, None | Some(429 | 500 | 502..));
        if !is_retried || attempts == MAX_ATTEMPTS || chosen.reason() == "stored_response" {
            chosen.fail(status);
            return outcome;
        }
        if !chosen.retry(status).await {
            return outcome;
        }
    }
}

/// An engine sends the headers before the prefill. Until the body begins, another engine can take over.
async fn begin(response: BoxFuture<'static, Outcome>) -> Outcome {
    let mut response = response.await?;
    if response.status().as_u16() < 400 {
        response.body_mut().begin().await?;
    }
    Ok(response)
}

/// Returns `None` if the engine has no valid address.
fn request_to_engine(head: &Parts, body: &Bytes, engine: &Engine) -> Option<Request<Full<Bytes>>> {
    let mut own = head.clone();
    let path = head.uri.path_and_query().map_or("", |path| path.as_str());
    own.uri =
        format!("{}/{}", engine.url.trim_end_matches('/'), path.strip_prefix('/').unwrap_or(path)).parse().ok()?;
    own.uri.scheme()?;
    own.version = Version::HTTP_11;
    for name in [HOST, CONTENT_LENGTH, TRANSFER_ENCODING] {
        own.headers.remove(name);
    }
    // A compressed response would hide its tokens and its usage.
    own.headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    for (name, value) in &engine.headers {
        own.headers.insert(HeaderName::try_from(name).ok()?, value.parse().ok()?);
    }
    Some(Request::from_parts(own, Full::new(body.clone())))
}

/// Returns the answer to a request that no engine gets.
fn refusal(reason: &str) -> Outcome {
    let status = match reason {
        "unknown_model" | "unknown_pool" => StatusCode::NOT_FOUND,
        "body_too_large" => StatusCode::PAYLOAD_TOO_LARGE,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let message = format!("prefixd has no engine for the request: {reason}");
    let body = serde_json::json!({"error": {"message": message, "code": reason}}).to_string();
    let head = Response::builder().status(status).header(CONTENT_TYPE, "application/json");
    Ok(head.header("x-prefixd-reason", reason).body(RoutedBody::new(Full::new(Bytes::from(body))))?)
}

impl Choice {
    fn new(engine: Engine, chosen: &ChosenRequest) -> Self {
        Self {
            engine,
            reason: chosen.reason().into(),
            prompt_tokens: chosen.prompt_tokens(),
            cached_tokens: chosen.cached_tokens(),
            is_exact: chosen.is_exact(),
            wait: chosen.wait().clone(),
        }
    }
}

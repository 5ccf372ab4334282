//! Lets pages of other origins call the proxy wherever the engines allow that (CORS, in the Fetch standard).

use crate::Reason;
use crate::api::proxy::call::{extend_via, split_tenant};
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::prepare::set_connection_headers;
use crate::api::proxy::{Worker, models};
use crate::engines::engine::Engine;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY, VIA,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of preflights that a node forwards at a time. They need no key.
pub(super) const MAX_PREFLIGHTS: usize = 16;
/// Models whose engines are asked at a time for one preflight.
const CONCURRENT_MODELS: usize = 4;
/// Maximum time for a preflight, including its wait for others.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Marks a response that the proxy has made, and that therefore has no CORS headers of an engine.
#[derive(Clone)]
pub(super) struct OwnResponse;

/// True if a browser asks whether a page may send a request.
pub(super) fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS && headers.contains_key(ORIGIN) && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// The URI without its tenant, if a request is a preflight for an inference path.
pub(super) fn preflight_uri(worker: &Worker, head: &Parts) -> Option<Uri> {
    if !is_preflight(&head.method, &head.headers) {
        return None;
    }
    let uri: Uri = split_tenant(&head.uri).1.parse().ok()?;
    worker.proxy.config.paths.contain(&Method::OPTIONS, uri.path()).then_some(uri)
}

/// Lets the engines answer a preflight. It has neither a key nor a model, so the consent of any engine is enough.
pub(super) async fn forward_preflight(worker: &Worker, head: &Parts, uri: Uri) -> Result<Response, ProxyError> {
    let proxy = &worker.proxy;
    let mut headers = HeaderMap::from_iter([(VIA, extend_via(&head.headers, &proxy.via)?)]);
    for (name, value) in &head.headers {
        if name == ORIGIN || name.as_str().starts_with("access-control-request-") {
            headers.append(name, value.clone());
        }
    }
    let request = |engine: &Engine| {
        let mut request = Request::new(Body::empty());
        *request.method_mut() = Method::OPTIONS;
        *request.uri_mut() = uri.clone();
        *request.headers_mut() = headers.clone();
        set_connection_headers(request.headers_mut(), engine);
        request
    };
    let tenant = proxy.router.pools().tenant(split_tenant(&head.uri).0.unwrap_or(&proxy.config.tenant));
    let groups = tenant.and_then(|tenant| models::groups(&tenant, None, false).ok()).unwrap_or_default();
    let questions: Vec<_> = groups.iter().map(|engines| models::ask_any(&worker.client, engines, request)).collect();
    let mut answer = None;
    let find_consent = async {
        let _permit = proxy.preflights.acquire().await;
        let mut responses = futures::stream::iter(questions).buffer_unordered(CONCURRENT_MODELS);
        while let Some(response) = responses.next().await {
            let Some(response) = response else { continue };
            let consents =
                response.status().is_success() && response.headers().contains_key(ACCESS_CONTROL_ALLOW_ORIGIN);
            answer = Some(response);
            if consents {
                break;
            }
        }
    };
    _ = tokio::time::timeout(TIMEOUT, find_consent).await;
    match answer {
        Some(response) => Ok(response.map(Body::from)),
        // The key of the actual request may belong to another tenant. That request is checked, and the page can read
        // its response only if the engine allows that.
        None if proxy.config.requires_key => Ok(accept_preflight(&head.headers)),
        None => Err(Reason::NoHealthyEngine.into()),
    }
}

/// Asks the engines for the CORS headers of a head that precedes their response. Yields `None` without an origin.
pub(super) fn headers_of_engines(exchange: &Exchange) -> OptionFuture<BoxFuture<'static, HeaderMap>> {
    let call = &exchange.call;
    let Some(origin) = call.headers.get(ORIGIN) else { return None.into() };
    let worker = Arc::clone(&exchange.worker);
    let uri = call.uri.clone();
    let (mut head, ()) = Request::new(()).into_parts();
    head.uri = format!("/t/{}/", call.tenant.name).parse().unwrap_or_default();
    head.headers.insert(ORIGIN, origin.clone());
    head.headers.insert(ACCESS_CONTROL_REQUEST_METHOD, HeaderValue::from_static("POST"));
    let ask = async move {
        let response = forward_preflight(&worker, &head, uri).await.unwrap_or_default();
        let names = [ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_ALLOW_CREDENTIALS, VARY];
        names.into_iter().filter_map(|name| response.headers().get(&name).map(|value| (name, value.clone()))).collect()
    };
    Some(ask.boxed()).into()
}

/// The response that allows the request of a preflight with these headers.
pub(super) fn accept_preflight(request: &HeaderMap) -> Response {
    let mut response = StatusCode::NO_CONTENT.into_response();
    for (asked, allowed) in [
        (ACCESS_CONTROL_REQUEST_METHOD, ACCESS_CONTROL_ALLOW_METHODS),
        (ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_ALLOW_HEADERS),
    ] {
        if let Some(value) = request.get(asked) {
            response.headers_mut().insert(allowed, value.clone());
        }
    }
    allow_origin(response, request.get(ORIGIN).cloned())
}

/// Lets a page read a response of the proxy itself. A browser would otherwise report only a network error.
pub(super) fn allow_origin(mut response: Response, origin: Option<HeaderValue>) -> Response {
    let Some(origin) = origin else { return response };
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("retry-after"));
    headers.append(VARY, ORIGIN.into());
    response
}

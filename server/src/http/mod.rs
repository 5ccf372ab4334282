//! Public HTTP port: /healthz, /readyz and /metrics, and a page with the status summary of the cluster. It responds as
//! soon as the process runs, also while the node still loads its state. Metrics pages are encoded on another thread
//! ([`prefixd_net::single_flight`]), so that probes never wait for them. The controller's endpoints are on a separate
//! port ([`internal`]).

pub mod internal;
pub mod loaded;
pub mod overview;
mod page;
mod same_site;

use crate::health::Readiness;
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use loaded::LoadedNode;
use overview::Overviews;
use prefixd_net::caller_usage::{Budget, hold_until_sent};
use prefixd_net::single_flight::SingleFlight;
use prefixd_net::tls::ConnectionSlot;
use prometheus_client::encoding::{prometheus_text, text};
use prometheus_client::registry::Registry;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use tower_http::trace::TraceLayer;

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PLAIN: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Bytes of metrics pages that clients haven't read yet. A page counts as at most a quarter of that, so that a large
/// one can still be scraped.
const UNSENT_PAGE_BYTES: usize = 8 << 20;

/// State of the request handlers.
#[derive(Clone)]
struct PublicState {
    loaded: Arc<OnceLock<LoadedNode>>,
    plain: MetricsPages,
    openmetrics: MetricsPages,
    unsent_pages: Budget<Option<IpAddr>>,
}

/// Metrics pages in one format; `None` if encoding failed.
type MetricsPages = SingleFlight<Option<Bytes>>;

/// Routes of the public port. `loaded` is set when the node has loaded its state. `is_loopback` is true if only this
/// machine can connect.
pub fn public(loaded: Arc<OnceLock<LoadedNode>>, overviews: Arc<Overviews>, is_loopback: bool) -> Router {
    let refuse_other_sites = map_request(move |request: Request| async move {
        match same_site::check(request.headers(), is_loopback) {
            Err(reason) if request.uri().path() == "/metrics" => Err((StatusCode::FORBIDDEN, reason)),
            _ => Ok(request),
        }
    });
    with_spans(health_and_metrics(loaded).layer(refuse_other_sites).merge(page::summary_routes(overviews)))
}

/// The routes that an extension's ports may have too. `/health` is for load balancers that were set up for an engine.
pub fn health_and_metrics(loaded: Arc<OnceLock<LoadedNode>>) -> Router {
    let plain = MetricsPages::default();
    let openmetrics = plain.with_same_permit();
    Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/health", get(ready))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .with_state(PublicState { loaded, plain, openmetrics, unsent_pages: Budget::shared(UNSENT_PAGE_BYTES) })
}

/// Opens a span for each request. Responses with status 503 are normal while a node starts and aren't logged as errors.
fn with_spans(routes: Router) -> Router {
    routes.layer(TraceLayer::new_for_http().on_failure(()))
}

async fn ready(State(PublicState { loaded, .. }): State<PublicState>) -> Response {
    match loaded.get().map(|loaded| loaded.health.readiness().borrow().clone()) {
        Some(Readiness::Ready) => "ready\n".into_response(),
        Some(Readiness::Unready(reason)) => unready(&reason),
        Some(Readiness::Stopping) => unready("stopping"),
        None => unready("loading"),
    }
}

fn unready(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")).into_response()
}

async fn metrics(
    State(public): State<PublicState>,
    connection: Option<Extension<ConnectionSlot>>,
    headers: HeaderMap,
) -> Response {
    let PublicState { loaded, plain, openmetrics, unsent_pages } = public;
    if loaded.get().is_none() {
        return unready("loading");
    }
    let is_openmetrics = headers
        .get(ACCEPT)
        .and_then(|accept| accept.to_str().ok())
        .is_some_and(|accept| accept.contains("application/openmetrics-text"));
    let (pages, content_type) = if is_openmetrics { (openmetrics, OPENMETRICS) } else { (plain, PLAIN) };
    let page = pages.run(move || encode(&loaded.get()?.registry, is_openmetrics)).await;
    let Some(page) = page.ok().flatten() else {
        return (StatusCode::INTERNAL_SERVER_ERROR, "could not encode the metrics\n").into_response();
    };
    let client = connection.map(|connection| connection.remote_addr().ip());
    match unsent_pages.charge(client, page.len().min(UNSENT_PAGE_BYTES / 4)) {
        Some(charge) => ([(CONTENT_TYPE, content_type)], hold_until_sent(page, charge)).into_response(),
        None => (StatusCode::TOO_MANY_REQUESTS, "too many responses are unread\n").into_response(),
    }
}

fn encode(registry: &Registry, is_openmetrics: bool) -> Option<Bytes> {
    let mut page = String::new();
    let encoded = match is_openmetrics {
        true => text::encode(&mut page, registry),
        false => prometheus_text::encode(&mut page, registry),
    };
    encoded.ok().map(|()| page.into())
}

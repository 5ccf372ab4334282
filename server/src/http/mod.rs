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
use prefixd_net::caller_usage::{Budget, Share, hold_until_sent};
use prefixd_net::single_flight::SingleFlight;
use prefixd_net::tls::ConnectionSlot;
use prometheus_client::encoding::{prometheus_text, text};
use prometheus_client::registry::Registry;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use tower_http::trace::TraceLayer;

/// Maximum size of the metrics pages that aren't sent yet.
const MAX_UNSENT_BYTES: usize = 8 << 20;
/// One page is charged at most this much, so that a page of any size can be scraped.
const MAX_PAGE_CHARGE: usize = MAX_UNSENT_BYTES / 4;

#[derive(Copy, Clone)]
enum MetricsFormat {
    Prometheus,
    OpenMetrics,
}

impl MetricsFormat {
    fn requested_by(headers: &HeaderMap) -> Self {
        if accepts(headers, "application/openmetrics-text") { Self::OpenMetrics } else { Self::Prometheus }
    }

    fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    fn encode(self, registry: &Registry) -> Result<Bytes, fmt::Error> {
        let mut page = String::new();
        match self {
            Self::Prometheus => prometheus_text::encode(&mut page, registry)?,
            Self::OpenMetrics => text::encode(&mut page, registry)?,
        }
        Ok(page.into())
    }
}

/// State of the request handlers.
#[derive(Clone)]
struct PublicState {
    loaded: Arc<OnceLock<LoadedNode>>,
    prometheus: MetricsPages,
    openmetrics: MetricsPages,
    /// Bytes of unsent pages by client. Clients whose address is unknown share the key `None`.
    unsent_pages: Budget<Option<IpAddr>>,
}

/// Encodes the metrics in one format, once for all waiting requests.
type MetricsPages = SingleFlight<Result<Bytes, fmt::Error>>;

/// Routes of the public port, which listens on `listen_ip`. `loaded` is set when the node has loaded its state.
pub fn public(loaded: Arc<OnceLock<LoadedNode>>, overviews: Arc<Overviews>, listen_ip: IpAddr) -> Router {
    let site_check = map_request(move |request: Request| std::future::ready(refuse_other_sites(request, listen_ip)));
    with_spans(health_and_metrics(loaded).layer(site_check).merge(page::summary_routes(overviews)))
}

/// Refuses cross-site requests for /metrics. The health checks reveal no data, and may be called under any host name.
fn refuse_other_sites(request: Request, listen_ip: IpAddr) -> Result<Request, (StatusCode, String)> {
    if request.uri().path() == "/metrics" {
        same_site::check(request.headers(), listen_ip).map_err(|error| (StatusCode::FORBIDDEN, error.to_string()))?;
    }
    Ok(request)
}

/// The routes that an extension's ports may have too. `/health` is for load balancers that were set up for an engine.
pub fn health_and_metrics(loaded: Arc<OnceLock<LoadedNode>>) -> Router {
    let prometheus = MetricsPages::default();
    // Only one page is encoded at a time, in either format.
    let openmetrics = prometheus.with_same_permit();
    Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/health", get(ready))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .with_state(PublicState {
            loaded,
            prometheus,
            openmetrics,
            unsent_pages: Budget::new(MAX_UNSENT_BYTES, Share::Half),
        })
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
    let PublicState { loaded, prometheus, openmetrics, unsent_pages } = public;
    if loaded.get().is_none() {
        return unready("loading");
    }
    let format = MetricsFormat::requested_by(&headers);
    let pages = match format {
        MetricsFormat::Prometheus => prometheus,
        MetricsFormat::OpenMetrics => openmetrics,
    };
    let encode = move || format.encode(&loaded.get().expect("checked above").registry);
    // There is no cause to report: `fmt::Error` has none, and the panic hook logs a panic.
    let Ok(Ok(page)) = pages.run(encode).await else {
        return (StatusCode::INTERNAL_SERVER_ERROR, "could not encode the metrics\n").into_response();
    };
    let client = connection.map(|connection| connection.remote_addr().ip());
    match unsent_pages.charge(client, page.len().min(MAX_PAGE_CHARGE)) {
        Some(charge) => ([(CONTENT_TYPE, format.content_type())], hold_until_sent(page, charge)).into_response(),
        None => (StatusCode::TOO_MANY_REQUESTS, "too many responses are unread\n").into_response(),
    }
}

/// True if the Accept header mentions a media type.
fn accepts(headers: &HeaderMap, media_type: &str) -> bool {
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    accept.is_some_and(|accept| accept.contains(media_type))
}

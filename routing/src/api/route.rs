//! The route API, for gateways that can call a URL but don't support ext_proc. `POST /v1/route` accepts the unchanged
//! body of a client's request and returns the chosen engine. The gateway reports the progress of the response with
//! `POST /v1/tickets/ID`, to any node.

use crate::Reason;
use crate::api::authorize::{Authorize, Credential};
use crate::api::http_errors::{body_timeout, error, unauthorized};
use crate::engines::filter::Subset;
use crate::engines::names::EngineNames;
use crate::engines::networks::items;
use crate::router::Router;
use crate::router::recorder::Recorder;
use crate::router::request::{Given, NO_ENGINES, RouteRequest};
use crate::router::route::{Route, reason_of};
use crate::router::wants::Wants;
use axum::body::Body;
use axum::extract::{Path, RawQuery, State};
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, ORIGIN};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json};
use prefixd_net::environment;
use prefixd_net::keys::ClientId;
use prefixd_net::tls::ConnectionSlot;
use prefixd_routing_protocols::live::Report;
use prefixd_routing_protocols::live::report::Event;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

/// Largest report of a ticket.
const MAX_REPORT_BYTES: usize = 4 << 10;
/// Time without a report after which a request is considered ended.
const IDLE_LIMIT: Duration = Duration::from_secs(300);

struct RouteApi {
    router: Arc<Router>,
    tenant: Arc<str>,
    authorize: Authorize,
    body_timeout: Duration,
}

/// A caller's report on the progress of a response.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TicketReport {
    status: Option<u16>,
    first_token: bool,
    response_id: Option<String>,
    end: bool,
}

impl RouteApi {
    /// Applies a report. Returns false if the tenant has no such ticket.
    fn apply(&self, tenant: &str, id: &str, report: &TicketReport) -> bool {
        let Ok(gateway_id) = u64::from_str_radix(id, 16) else { return false };
        let event = match report.end {
            true if report.first_token || report.status.is_some() => Event::Completed,
            true => Event::Left,
            false if report.first_token => Event::FirstToken,
            false => Event::Running,
        };
        let report = Report {
            gateway_id,
            event: event.into(),
            head_status: report.status.map(u32::from),
            response_id: report.response_id.clone().unwrap_or_default(),
            ..Report::default()
        };
        self.router.report(tenant, [report], IDLE_LIMIT)
    }
}

/// Parameters in the path.
#[derive(Deserialize)]
struct Names {
    tenant: Option<String>,
    #[serde(default)]
    ticket: String,
}

/// Routes of the frontend. `tenant` is the default for paths without a tenant. Bodies must arrive within
/// `body_timeout`.
pub fn routes(router: Arc<Router>, tenant: &str, authorize: Authorize, body_timeout: Duration) -> axum::Router {
    let api = RouteApi { router, tenant: tenant.into(), authorize, body_timeout };
    axum::Router::new()
        .route("/v1/route", post(route))
        .route("/t/{tenant}/v1/route", post(route))
        .route("/v1/tickets/{ticket}", post(report))
        .route("/t/{tenant}/v1/tickets/{ticket}", post(report))
        .with_state(Arc::new(api))
}

/// True if a page has sent a request itself. A gateway may pass on its client's origin, but it also sends a header for
/// which a browser would need this port's consent.
fn is_from_page(headers: &HeaderMap) -> bool {
    let is_json = headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/json"));
    headers.contains_key(ORIGIN) && !is_json && !headers.contains_key("x-prefixd-path")
}

async fn route(
    State(api): State<Arc<RouteApi>>,
    Path(names): Path<Names>,
    RawQuery(query): RawQuery,
    Extension(connection): Extension<ConnectionSlot>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let tenant = names.tenant.as_deref().unwrap_or(&api.tenant);
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let authorization = match (api.authorize)(&headers, tenant) {
        Ok(Credential::TenantToken) => None,
        Ok(Credential::Other) if is_from_page(&headers) => {
            return error(StatusCode::FORBIDDEN, "pages in a browser may not call this port");
        }
        Ok(Credential::Other) => header(AUTHORIZATION.as_str()).map(Arc::from),
        Err(status) => return unauthorized(&status),
    };
    let Some(body) = api.router.new_body(ClientId::of_tenant(tenant)).receive(body, api.body_timeout).await else {
        return body_timeout();
    };
    connection.authorize();
    let subset = header("x-prefixd-endpoints").map(|list| Subset::new([list], false));
    let excluded_lists = headers.get_all("x-prefixd-exclude").iter().filter_map(|value| value.to_str().ok());
    let excluded: Vec<String> = excluded_lists.flat_map(items).map(str::to_owned).collect();
    let parameters = || query.iter().flat_map(|query| query.split('&'));
    let is_dry_run = parameters().any(|pair| pair == "dry_run=true");
    let wants_ticket = header("x-prefixd-ticket") == Some("true");
    let gateway_id = wants_ticket.then(|| NonZeroU64::MIN | environment::random::<u64>());
    let request = RouteRequest {
        wants: Wants { takes_replica_ids: true, needs_prediction: true, gateway_id, ..Wants::default() },
        given: Given::default(),
        tenant,
        // Proxies pass a client's headers on by default, but not its query.
        pool: parameters().find_map(|pair| pair.strip_prefix("pool=")),
        subset: subset.as_ref(),
        excluded: &NO_ENGINES,
        names: &EngineNames { excluded: &excluded, allowed: &[] },
        path: header("x-prefixd-path").unwrap_or_default(),
        body: &body,
        body_bytes: header(CONTENT_LENGTH.as_str()).and_then(|length| length.parse().ok()).unwrap_or(0),
        is_size_known: true,
        authorization: authorization.as_ref(),
        wants_token_ids: header("x-prefixd-token-ids") == Some("true"),
        is_dry_run,
        is_single_step: false,
        is_retry: false,
        client: api.router.admission().http_client(&headers),
    };
    let mut route = api.router.route(&request).await;
    let mut ticket = None;
    if let Ok(route) = &mut route
        && let Some(id) = gateway_id
        && api.router.open_request(id.get(), route, Recorder::without_journal(), authorization, IDLE_LIMIT)
    {
        // The other nodes refuse the reports of a ticket that they don't know.
        route.assigned.publish_now();
        ticket = Some(format!("{id:032x}"));
    }
    Json(answer(&route, ticket)).into_response()
}

async fn report(
    State(api): State<Arc<RouteApi>>,
    Path(names): Path<Names>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let tenant = names.tenant.as_deref().unwrap_or(&api.tenant);
    if let Err(status) = (api.authorize)(&headers, tenant) {
        return unauthorized(&status);
    }
    let Ok(body) = tokio::time::timeout(api.body_timeout, axum::body::to_bytes(body, MAX_REPORT_BYTES)).await else {
        return body_timeout();
    };
    match serde_json::from_slice(&body.unwrap_or_default()) {
        Ok(report) if api.apply(tenant, &names.ticket, &report) => StatusCode::NO_CONTENT.into_response(),
        Ok(_) => error(StatusCode::NOT_FOUND, "unknown ticket: it has ended, or has another tenant"),
        Err(why) => error(StatusCode::BAD_REQUEST, &format!("invalid report: {why}")),
    }
}

/// Answer in JSON. It has the same fields without an engine, and status 200, so that callers need no error handling.
#[derive(Serialize)]
struct Answer<'a> {
    endpoint: Option<String>,
    url: Option<String>,
    replica: Option<&'a str>,
    reason: &'static str,
    prompt_tokens: u32,
    matched_tokens: u32,
    estimated: bool,
    token_ids: Option<&'a [u32]>,
    headers: BTreeMap<&'static str, String>,
    ticket: Option<String>,
}

fn answer(route: &Result<Route, Reason>, ticket: Option<String>) -> Answer<'_> {
    let reason = reason_of(route);
    let route = route.as_ref().ok();
    Answer {
        endpoint: route.and_then(|route| route.replica.endpoint()),
        url: route.and_then(|route| route.replica.url.as_ref()).map(ToString::to_string),
        replica: route.map(|route| &*route.replica.id),
        reason: reason.as_str(),
        prompt_tokens: route.map_or(0, |route| route.prompt_tokens),
        matched_tokens: route.map_or(0, |route| route.cached_tokens),
        estimated: !route.is_some_and(Route::is_exact),
        token_ids: route.and_then(|route| route.token_ids.as_deref()),
        headers: route.iter().flat_map(|route| route.headers()).collect(),
        ticket,
    }
}

//! `POST /v1/route`: takes the unchanged body of an OpenAI request, and answers with the engine that should get it. For proxies that can
//! call a URL, but speak none of the other protocols.

use crate::NoRoute;
use crate::api::authorize::Authorize;
use crate::api::http_errors::{body_timeout, unauthorized};
use crate::router::route::Route;
use crate::router::{RouteRequest, Router};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_LENGTH;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone)]
struct RouteApi {
    router: Arc<Router>,
    tenant: Arc<str>,
    authorize: Authorize,
    body_timeout: Duration,
}

/// Routes of the front. `tenant` is that of requests whose path names none. Bodies must arrive within `body_timeout`.
pub fn routes(router: Arc<Router>, tenant: &str, authorize: Authorize, body_timeout: Duration) -> axum::Router {
    axum::Router::new()
        .route("/v1/route", post(route))
        .route("/t/{tenant}/v1/route", post(route_for_tenant))
        .with_state(RouteApi { router, tenant: tenant.into(), authorize, body_timeout })
}

async fn route(State(api): State<RouteApi>, headers: HeaderMap, body: Body) -> Response {
    let tenant = Arc::clone(&api.tenant);
    api.answer(&tenant, &headers, body).await
}

async fn route_for_tenant(
    State(api): State<RouteApi>,
    Path(tenant): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    api.answer(&tenant, &headers, body).await
}

impl RouteApi {
    async fn answer(&self, tenant: &str, headers: &HeaderMap, body: Body) -> Response {
        if let Err(status) = (self.authorize)(headers, tenant) {
            return unauthorized(&status);
        }
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let body_bytes = header(CONTENT_LENGTH.as_str()).and_then(|length| length.parse().ok()).unwrap_or(0);
        let Some(body) = self.router.new_body(tenant).receive(body, self.body_timeout).await else {
            return body_timeout();
        };
        let allowed = header("x-prefixd-endpoints")
            .map(|names| names.split(',').map(|name| name.trim().to_owned()).collect::<Vec<_>>());
        let request = RouteRequest {
            tenant,
            body: &body,
            body_bytes,
            authorization: None,
            allowed: allowed.as_deref(),
            wants_token_ids: header("x-prefixd-token-ids").is_some_and(|wanted| wanted == "true"),
        };
        Json(answer(&self.router.route(&request).await)).into_response()
    }
}

/// Answer in JSON. It has the same fields without an engine, and status 200, so that callers need no error handling.
fn answer(route: &Result<Route, NoRoute>) -> Value {
    match route {
        Ok(route) => json!({
            "endpoint": route.replica.address.to_string(),
            "url": route.replica.url.to_string(),
            "replica": &*route.replica.id,
            "reason": route.reason.as_str(),
            "prompt_tokens": route.prompt_tokens,
            "matched_tokens": route.cached_tokens,
            "token_ids": route.token_ids.as_deref(),
            "headers": route.headers().into_iter().collect::<std::collections::BTreeMap<_, _>>(),
        }),
        Err(reason) => json!({
            "endpoint": null,
            "url": null,
            "replica": null,
            "reason": reason.as_str(),
            "prompt_tokens": 0,
            "matched_tokens": 0,
            "token_ids": null,
            "headers": {},
        }),
    }
}

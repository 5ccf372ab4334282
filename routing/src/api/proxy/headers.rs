//! The headers that the proxy removes and adds.

use crate::router::route::{Route, reserved_headers};
use axum::http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

/// Headers that concern one connection only (RFC 9110, section 7.6.1), besides those that `Connection` names.
const HOP_BY_HOP: [&str; 7] =
    ["connection", "keep-alive", "proxy-authorization", "proxy-connection", "te", "transfer-encoding", "upgrade"];
/// Header with the reason for the engine, or for having none.
pub(super) const REASON: HeaderName = HeaderName::from_static("x-prefixd-reason");
/// Header with the engine that has answered, or that a client wants to administer.
pub(super) const ENGINE: HeaderName = HeaderName::from_static("x-prefixd-engine");
const PREFILL_ENGINE: HeaderName = HeaderName::from_static("x-prefixd-prefill-engine");
const ATTEMPTS: HeaderName = HeaderName::from_static("x-prefixd-attempts");
const NGINX_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Removes the headers that concern only the connection on which a message came.
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if !headers.keys().any(|name| HOP_BY_HOP.contains(&name.as_str())) {
        return;
    }
    let lists = headers.get_all(CONNECTION).iter().filter_map(|list| list.to_str().ok());
    let named: Vec<HeaderName> =
        lists.flat_map(|list| list.split(',')).filter_map(|name| name.trim().parse().ok()).collect();
    for name in named {
        headers.remove(name);
    }
    // The chunks have decided the length, and the next recipient must not believe another one.
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Tells NGINX to forward each piece of a response without a length at once. Many versions of NGINX send HTTP/1.0 by
/// default. The response then has no chunks, and NGINX would withhold it until a buffer is full.
pub(super) fn disable_buffering(headers: &mut HeaderMap) {
    if !headers.contains_key(CONTENT_LENGTH) {
        headers.entry(NGINX_BUFFERING).or_insert(HeaderValue::from_static("no"));
    }
}

/// Removes what no client may send to an engine.
pub(super) fn remove_reserved(headers: &mut HeaderMap, trusts_clients: bool) {
    let is_reserved = |name: &&HeaderName| {
        let is_for_routers = reserved_headers(trusts_clients).any(|reserved| reserved == name.as_str());
        is_for_routers || *name == EXPECT || name.as_str().starts_with("x-prefixd-")
    };
    let reserved: Vec<HeaderName> = headers.keys().filter(is_reserved).cloned().collect();
    for name in reserved {
        headers.remove(name);
    }
}

/// Adds response headers with the engine, the routing reason and the number of attempts.
pub(super) fn describe_attempt(headers: &mut HeaderMap, route: &Route, attempts: usize) {
    if let Ok(id) = HeaderValue::from_str(&route.replica.engine.id) {
        headers.insert(ENGINE, id);
    }
    if let Some(prefill) = route.prefill()
        && let Ok(id) = HeaderValue::from_str(&prefill.engine.id)
    {
        headers.insert(PREFILL_ENGINE, id);
    }
    headers.insert(REASON, HeaderValue::from_static(route.reason.as_str()));
    headers.insert(ATTEMPTS, attempts.into());
}

//! The headers that the proxy removes and adds.

use crate::router::destination::Destination;
use crate::router::route::PICKER_HEADERS;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

/// Headers that concern one connection only (RFC 9110, section 7.6.1), besides those that `Connection` names.
const HOP_BY_HOP: [&str; 7] =
    ["connection", "keep-alive", "proxy-authorization", "proxy-connection", "te", "transfer-encoding", "upgrade"];
/// Header with the reason for the engine, or for having none.
pub(super) const REASON: &str = "x-prefixd-reason";

/// Removes the headers that concern only the connection on which a message came.
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let lists = headers.get_all(CONNECTION).iter().filter_map(|list| list.to_str().ok());
    let named: Vec<HeaderName> =
        lists.flat_map(|list| list.split(',')).filter_map(|name| name.trim().parse().ok()).collect();
    named.iter().for_each(|name| _ = headers.remove(name));
    // The chunks have decided the length, and the next recipient must not believe another one.
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    HOP_BY_HOP.into_iter().for_each(|name| _ = headers.remove(name));
}

/// Removes what no client may send to an engine.
pub(super) fn prepare_request(headers: &mut HeaderMap) {
    remove_hop_by_hop(headers);
    let is_reserved = |name: &&HeaderName| {
        *name == EXPECT || PICKER_HEADERS.contains(&name.as_str()) || name.as_str().starts_with("x-prefixd-")
    };
    let reserved: Vec<HeaderName> = headers.keys().filter(is_reserved).cloned().collect();
    reserved.iter().for_each(|name| _ = headers.remove(name));
}

/// Tells the client which engine was tried last, why it was chosen, and how many were tried.
pub(super) fn name_engine(headers: &mut HeaderMap, destination: &Destination, attempts: usize) {
    if let Ok(address) = destination.replica.engine.address.to_string().try_into() {
        headers.insert("x-prefixd-engine", address);
    }
    headers.insert(REASON, HeaderValue::from_static(destination.reason.as_str()));
    headers.insert("x-prefixd-attempts", attempts.into());
}

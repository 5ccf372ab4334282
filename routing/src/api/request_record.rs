//! Begins the record of a request that arrives over HTTP.

use crate::journal::{self, Journal, RequestRecord, bounded, is_request_id};
use crate::router::recorder::Recorder;
use crate::router::request::is_inference_path;
use crate::router::waiting::SESSION_HEADERS;
use axum::http::header::USER_AGENT;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use prefixd_net::environment;
use std::sync::Arc;
use tracing::Span;

/// Header with the id of a request.
pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Returns the request id, or generates an id if the request has no valid one. Other ids are removed from the headers.
pub(super) fn request_id(headers: &mut HeaderMap) -> HeaderValue {
    let id = match headers.get(REQUEST_ID).filter(|id| is_request_id(id.as_bytes())) {
        Some(id) => id.clone(),
        None => HeaderValue::try_from(format!("{:016x}", environment::random::<u64>())).expect("the text is ASCII"),
    };
    headers.insert(REQUEST_ID, id.clone());
    id
}

impl Recorder {
    pub(super) fn of_head(head: &Parts, id: &HeaderValue, journal: Arc<Journal>) -> Self {
        let text = |value: &HeaderValue| bounded(&String::from_utf8_lossy(value.as_bytes()));
        let session = head.headers.iter().find(|(name, _)| SESSION_HEADERS.contains(&name.as_str()));
        let record = RequestRecord {
            start_us: journal::now_us(),
            id: id.to_str().unwrap_or_default().to_owned(),
            method: bounded(head.method.as_str()),
            path: bounded(head.uri.path()),
            user_agent: head.headers.get(USER_AGENT).map(text),
            session: session.map(|(_, value)| text(value)),
            ..RequestRecord::default()
        };
        let is_inference = head.method == Method::POST && is_inference_path(head.uri.path());
        Self::new(record, is_inference, Span::current(), journal)
    }
}

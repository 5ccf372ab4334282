//! A client's request without its body: its tenant, its pool, and the headers that engines get.

use crate::Reason;
use crate::api::authorize::Credential;
use crate::api::proxy::error::{ErrorForm, ProxyError};
use crate::api::proxy::upload::Received;
use crate::api::proxy::{Proxy, ProxyConfig, headers};
use crate::engines::tenant::Tenant;
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::router::request::{EngineIds, Front, RouteRequest, is_inference_path};
use crate::router::waiting::{Client, Holder};
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING, VIA};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use memchr::memmem;
use std::sync::Arc;

/// Header in which a client names a pool.
const POOL: HeaderName = HeaderName::from_static("x-prefixd-pool");
/// Header in which Anthropic's clients send their key.
const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// A request that is allowed.
pub(super) struct Call {
    pub(super) tenant: Arc<Tenant>,
    pub(super) method: Method,
    /// Path and query, without the tenant.
    pub(super) uri: Uri,
    pub(super) pool: Option<String>,
    /// Authorization header for the engines.
    pub(super) authorization: Option<Arc<str>>,
    pub(super) client: Client,
    /// The headers that engines get.
    pub(super) headers: HeaderMap,
    pub(super) error_form: ErrorForm,
}

impl Call {
    /// Checks the token of a request. A tenant token is replaced by the operator's key for the engines. Any other key is
    /// passed on, and the engines check it.
    pub(super) fn accept(head: Parts, error_form: ErrorForm, proxy: &Proxy) -> Result<Self, ProxyError> {
        let Proxy { router, config, via, .. } = proxy;
        let Parts { method, uri, mut headers, .. } = head;
        let is_chunked = |coding: &HeaderValue| coding.as_bytes().eq_ignore_ascii_case(b"chunked");
        if method == Method::CONNECT || !headers.get_all(TRANSFER_ENCODING).iter().all(is_chunked) {
            return Err(ProxyError::Unsupported);
        }
        let via = extend_via(&headers, via)?;
        let (named, path) = split_tenant(&uri);
        if has_parent_segment(uri.path()) && router.pools().config().pools.urls().any(|url| !url.path().is_empty()) {
            return Err(ProxyError::InvalidPath);
        }
        let name = named.unwrap_or(&config.tenant);
        let credential = credential(&headers, name, config)?;
        let tenant = router.pools().tenant(name).ok_or(Reason::NoEngine)?;
        let pool = headers.get(POOL).map(|pool| String::from_utf8_lossy(pool.as_bytes()).into_owned());
        let client = router.admission().http_client(&headers);
        headers::prepare_request(&mut headers);
        headers.insert(VIA, via);
        if credential != Credential::Other {
            headers.remove(AUTHORIZATION);
            headers.remove(API_KEY);
            let key = tenant.engine_key().filter(|_| credential == Credential::TenantToken);
            headers.extend(key.and_then(|key| Some((AUTHORIZATION, key.parse().ok()?))));
        }
        let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).map(Arc::from);
        Ok(Self {
            tenant,
            method,
            uri: if named.is_some() { path.parse().unwrap_or_default() } else { uri },
            pool,
            authorization,
            client,
            headers,
            error_form,
        })
    }

    /// True if the body is worth reading for the choice.
    pub(super) fn may_have_prompt(&self) -> bool {
        let kind = self.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        api_of_path(self.uri.path()) != Api::Unknown || kind.contains("json")
    }

    /// True if a second engine may get the request. One for another path may change the engine, as `/sleep` does.
    pub(super) fn is_repeatable(&self) -> bool {
        let path = self.uri.path();
        self.method.is_safe() || api_of_path(path) != Api::Unknown || is_inference_path(path)
    }

    /// The request as the router takes it.
    pub(super) fn route_request<'a>(&'a self, received: &'a Received, excluded: &'a EngineIds) -> RouteRequest<'a> {
        let length = self.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        RouteRequest {
            front: Front::Proxy,
            tenant: &self.tenant.name,
            pool: self.pool.as_deref(),
            subset: None,
            excluded,
            path: self.uri.path(),
            body: &received.head,
            body_bytes: length.unwrap_or(usize::from(!received.is_complete())),
            authorization: self.authorization.as_ref(),
            wants_token_ids: false,
            client: self.client,
            holder: Holder::Node(None),
        }
    }
}

/// The proxies that a request has passed, followed by this one.
fn extend_via(headers: &HeaderMap, own: &HeaderValue) -> Result<HeaderValue, ProxyError> {
    let mut all = Vec::new();
    for earlier in headers.get_all(VIA) {
        all.extend_from_slice(earlier.as_bytes());
        all.extend_from_slice(b", ");
    }
    if all.is_empty() {
        return Ok(own.clone());
    }
    if memmem::find(&all, own.as_bytes()).is_some() {
        return Err(ProxyError::Loop);
    }
    all.extend_from_slice(own.as_bytes());
    Ok(HeaderValue::from_bytes(&all).unwrap_or_else(|_| own.clone()))
}

/// Splits `/t/TENANT/rest?query` into the tenant and the rest.
pub(super) fn split_tenant(uri: &Uri) -> (Option<&str>, &str) {
    let whole = uri.path_and_query().map_or("/", |whole| whole.as_str());
    match uri.path().strip_prefix("/t/").and_then(|rest| rest.split_once('/')) {
        Some((tenant, _)) if !tenant.is_empty() => (Some(tenant), &whole["/t/".len() + tenant.len()..]),
        _ => (None, whole),
    }
}

/// True if a path has the segment `..` in any spelling, with which it would leave the path of an engine behind an ingress.
fn has_parent_segment(path: &str) -> bool {
    if !path.contains(['.', '%']) {
        return false;
    }
    let decoded = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    decoded.split(['/', '\\', ';']).any(|segment| segment == "..")
}

/// Checks the token in either of the headers that clients use.
fn credential(headers: &HeaderMap, tenant: &str, config: &ProxyConfig) -> Result<Credential, ProxyError> {
    let bearer =
        headers.get(API_KEY).and_then(|key| HeaderValue::from_bytes(&[b"Bearer ", key.as_bytes()].concat()).ok());
    let check = |headers: &HeaderMap| (config.authorize)(headers, tenant);
    let Some(bearer) = bearer else { return Ok(check(headers)?) };
    let of_key = check(&HeaderMap::from_iter([(AUTHORIZATION, bearer)]));
    Ok(match of_key {
        Ok(Credential::Other) | Err(_) if headers.contains_key(AUTHORIZATION) => check(headers),
        of_key => of_key,
    }?)
}

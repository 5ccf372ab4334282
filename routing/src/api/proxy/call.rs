//! A client's request without its body: its tenant, its pool, and the headers to forward.

use crate::api::proxy::access::{API_KEY, Access};
use crate::api::proxy::error::{ErrorForm, ProxyError};
use crate::api::proxy::shares::Share;
use crate::api::proxy::upload::Received;
use crate::api::proxy::{Proxy, headers, paths};
use crate::engines::client_keys::{Validity, checks_keys};
use crate::engines::engine::Engine;
use crate::engines::names::EngineNames;
use crate::engines::responses::{id_in_path, tagged_id};
use crate::engines::tenant::Tenant;
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::request::sanitize::{Rules, Violation};
use crate::router::request::{EngineIds, Given, RouteRequest, is_inference_path};
use crate::router::waiting::{Client, Notes};
use crate::router::wants::{LastResort, Patience, Wants};
use axum::http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING, VIA};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, Version};
use memchr::memmem;
use prefixd_kinds::Kind;
use prefixd_net::keys::{ClientId, Key, Right};
use std::sync::Arc;

/// Header in which a client names a pool.
const POOL: HeaderName = HeaderName::from_static("x-prefixd-pool");

/// A request that is allowed.
pub(super) struct Call {
    pub(super) tenant: Arc<Tenant>,
    pub(super) method: Method,
    pub(super) version: Version,
    /// Path and query, without the tenant.
    pub(super) uri: Uri,
    pub(super) pool: Option<String>,
    /// Id of the engine that the request administers; `None` for inference.
    pub(super) administered: Option<String>,
    /// The client's key, if it is in the token file.
    pub(super) key: Option<Arc<Key>>,
    /// Otherwise the client's Authorization header, which the engines get.
    pub(super) authorization: Option<Arc<str>>,
    /// See [`Access::salt`].
    pub(super) salt: Option<Arc<str>>,
    pub(super) client: Client,
    /// The headers that engines get.
    pub(super) headers: HeaderMap,
    /// False if the header `x-request-id` comes from the proxy.
    pub(super) has_own_id: bool,
    /// True with `--trust-clients`.
    pub(super) is_trusted: bool,
    pub(super) error_form: ErrorForm,
    _share: Option<Share>,
}

impl Call {
    /// Checks the key and the path of a request.
    pub(super) fn accept(
        head: Parts,
        key: Option<Arc<Key>>,
        has_own_id: bool,
        error_form: ErrorForm,
        proxy: &Proxy,
    ) -> Result<Self, ProxyError> {
        let Proxy { router, config, .. } = proxy;
        let Parts { method, version, uri: given, mut headers, .. } = head;
        // Any other error would let a stranger into the records of requests.
        if key.is_none() && config.requires_key {
            return Err(ProxyError::Unauthenticated);
        }
        let is_chunked = |coding: &HeaderValue| coding.as_bytes().eq_ignore_ascii_case(b"chunked");
        if method == Method::CONNECT || !headers.get_all(TRANSFER_ENCODING).iter().all(is_chunked) {
            return Err(ProxyError::Unsupported);
        }
        let via = extend_via(&headers, &proxy.via)?;
        let (named, path) = split_tenant(&given);
        let mut uri: Uri = if named.is_some() { path.parse().unwrap_or_default() } else { given.clone() };
        if has_parent_segment(uri.path()) {
            return Err(ProxyError::InvalidPath);
        }
        let right = if config.paths.contain(&method, uri.path()) { Right::Infer } else { Right::Admin };
        let access = proxy.authorize(key.as_deref(), right, named);
        // An administrator who names an engine may call any of its paths.
        let may_be_mistake = match &access {
            Ok(_) => right == Right::Admin && !headers.contains_key(headers::ENGINE),
            Err(error) => matches!(error, ProxyError::PathNotAllowed),
        };
        if may_be_mistake && let Some(error) = paths::mistake(uri.path()) {
            return Err(error);
        }
        let Access { tenant, salt } = access?;
        // With `?reload`, llama.cpp would change its models.
        if right == Right::Infer && paths::lists_models(uri.path().trim_end_matches('/')) {
            uri = uri.path().parse().unwrap_or_default();
        }
        let text = |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        let pool = text(POOL);
        let administered = (right == Right::Admin).then(|| text(headers::ENGINE).unwrap_or_default());
        headers::remove_hop_by_hop(&mut headers);
        if key.is_some() {
            headers.remove(AUTHORIZATION);
            headers.remove(API_KEY);
        }
        let mut client = router.admission().http_client(&headers);
        let mut share = None;
        if let Some(key) = &key {
            if salt.is_some() && Kind::is_path_without_salts(uri.path()) {
                return Err(ProxyError::SaltUnsupported);
            }
            client = client.with_key(key);
            share = Some(proxy.shares.take(key.client, config.max_connections).ok_or(ProxyError::TooManyRequests)?);
        }
        let is_trusted = router.pools().config().trusts_clients;
        headers::remove_reserved(&mut headers, is_trusted);
        headers.insert(VIA, via);
        let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).map(Arc::from);
        let call = Self {
            tenant,
            method,
            version,
            uri,
            pool,
            administered,
            key,
            authorization,
            salt,
            client,
            headers,
            has_own_id,
            is_trusted,
            error_form,
            _share: share,
        };
        call.check_stored_response()?;
        Ok(call)
    }

    /// Checks that a stored response in the path is the client's. A key of the token file gets none of an unknown
    /// client.
    fn check_stored_response(&self) -> Result<(), Violation> {
        let Some(id) = id_in_path(self.uri.path()).filter(|_| self.method != Method::OPTIONS) else { return Ok(()) };
        let is_author = self.tenant.responses.is_made_by(id, self.client.id);
        if is_author.unwrap_or(self.key.is_none()) { Ok(()) } else { Err(Violation::ForeignResponse) }
    }

    /// Checks the key and the salt for an engine that would ignore them on a native path.
    pub(super) async fn check_native_path(&self, path: &str, engine: &Engine) -> Result<(), ProxyError> {
        if self.key.is_some() {
            let loses_salt = self.salt.is_some() && engine.kind().profile().paths_ignoring_salt.contains(&path);
            return if loses_salt { Err(ProxyError::SaltUnsupported) } else { Ok(()) };
        }
        // The kind of an engine that requires a key may be unknown.
        let may_ignore_key = Kind::KNOWN.iter().any(|kind| kind.profile().paths_ignoring_key.contains(&path));
        if !may_ignore_key || !checks_keys(engine) && engine.model_names().is_some() {
            return Ok(());
        }
        let probe =
            engine.probe_with(&self.tenant.client, self.authorization.as_deref()).ok_or(ProxyError::UnconfirmedKey)?;
        probe.models().await.map(drop).map_err(|_| ProxyError::UnconfirmedKey)
    }

    /// The Authorization header that an engine gets: the operator's key instead of one of the token file.
    pub(super) fn authorization_for(&self, engine: &Engine) -> Option<Arc<str>> {
        if self.key.is_some() { engine.key() } else { self.authorization.clone() }
    }

    /// The account for the memory of the body.
    pub(super) fn account(&self) -> ClientId {
        match self.client.passed_key {
            None | Some(Validity::Accepted) => self.client.id,
            Some(Validity::NotRequired | Validity::Doubtful) => ClientId::of_tenant(&self.tenant.name),
        }
    }

    /// The length of the body according to the headers.
    pub(super) fn content_length(&self) -> Option<usize> {
        self.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
    }

    /// Removes the header `Content-Encoding`, and returns true if the body must be decompressed for that.
    pub(super) fn take_gzip_coding(&mut self) -> Result<bool, ProxyError> {
        let Some(coding) = self.headers.remove(CONTENT_ENCODING) else { return Ok(false) };
        match coding.as_bytes().to_ascii_lowercase().as_slice() {
            b"gzip" | b"x-gzip" => Ok(true),
            b"identity" | b"" => Ok(false),
            _ => Err(ProxyError::UnsupportedCoding),
        }
    }

    /// The rules for sanitizing the body.
    pub(super) fn body_rules(&self) -> Rules {
        let api = api_of_path(self.uri.path());
        let mut rules = Rules {
            removes_instructions: !self.is_trusted,
            salt: self.salt.clone(),
            requires_author: self.key.is_some(),
            ..Rules::default()
        };
        if api == Api::Responses && self.key.is_some() {
            rules.response_id = Some(tagged_id(self.client.id));
        }
        if !matches!(api, Api::Chat | Api::Completions | Api::Messages) {
            let tenant = Arc::clone(&self.tenant);
            let client = self.client.id;
            rules.is_author = Some(Box::new(move |id| tenant.responses.is_made_by(id, client)));
        }
        rules
    }

    /// True if the body is worth reading for the choice.
    pub(super) fn may_have_prompt(&self) -> bool {
        let kind = self.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        api_of_path(self.uri.path()) != Api::Unknown || kind.contains("json")
    }

    /// True if a second engine may receive the request. One for a path that the operator has added may have any effect.
    pub(super) fn is_repeatable(&self) -> bool {
        let path = self.uri.path();
        self.method.is_safe() || api_of_path(path) != Api::Unknown || is_inference_path(path)
    }

    /// The part of the URI that determines the engine.
    fn routed_path(&self) -> &str {
        let path = self.uri.path();
        match self.method {
            // Any engine can answer, so no stored response is looked up.
            Method::OPTIONS => "",
            // The pages of llama.cpp have the model in the query.
            Method::GET if Kind::find_native_path(path).is_some() => {
                self.uri.path_and_query().map_or(path, |whole| whole.as_str())
            }
            _ => path,
        }
    }

    /// The request as the router takes it.
    pub(super) fn route_request<'a>(
        &'a self,
        received: &'a Received,
        excluded: &'a EngineIds,
        notes: &'a Notes,
    ) -> RouteRequest<'a> {
        let length = self.content_length();
        RouteRequest {
            wants: Wants {
                is_sent_by_node: true,
                last_resort: LastResort::AnyEngine,
                patience: Patience { limit: std::time::Duration::MAX, ..Patience::default() },
                notes: Some(notes),
                ..Wants::default()
            },
            given: Given::default(),
            tenant: &self.tenant.name,
            pool: self.pool.as_deref(),
            subset: None,
            excluded,
            names: &EngineNames::ANY,
            path: self.routed_path(),
            body: &received.head,
            body_bytes: length.unwrap_or(usize::from(!received.is_complete())),
            is_size_known: length.is_some() || received.is_complete(),
            authorization: self.authorization.as_ref(),
            is_dry_run: false,
            is_single_step: false,
            is_retry: false,
            wants_token_ids: false,
            client: self.client,
        }
    }
}

/// Appends this proxy to the request's `Via` header.
pub(super) fn extend_via(headers: &HeaderMap, own: &HeaderValue) -> Result<HeaderValue, ProxyError> {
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

/// True if a path has the segment `..` in any spelling, which an ingress would resolve to another path.
fn has_parent_segment(path: &str) -> bool {
    if !path.contains(['.', '%']) {
        return false;
    }
    let decoded = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    decoded.split(['/', '\\', ';']).any(|segment| segment == "..")
}

//! Authenticates a request and determines its tenant. See docs/secure-a-cluster.md.

use crate::Reason;
use crate::api::proxy::Proxy;
use crate::api::proxy::error::ProxyError;
use crate::engines::tenant::Tenant;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderName};
use prefixd_net::keys::{ANY_TENANT, Key, Right, bearer};
use std::sync::Arc;

/// Header in which Anthropic's clients send their key.
pub(super) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The engines and the cached prompts that a request may use.
pub(super) struct Access {
    /// The tenant of the engines.
    pub(super) tenant: Arc<Tenant>,
    /// The salt of the key, or else that of its tenant if the engines are the operator's.
    pub(super) salt: Option<Arc<str>>,
}

impl Proxy {
    /// The key in the token file that a request has, in either of the headers that clients use.
    pub(super) fn key(&self, headers: &HeaderMap) -> Option<Arc<Key>> {
        let find_key = self.config.find_key.as_ref()?;
        let api_keys = headers.get_all(API_KEY).iter().filter_map(|value| value.to_str().ok());
        let bearers = headers.get_all(AUTHORIZATION).iter().filter_map(|value| bearer(value.as_bytes()));
        api_keys.chain(bearers).find_map(|token| find_key(token))
    }

    /// Checks that a request may read the node's metrics.
    pub(super) fn authorize_metrics(&self, headers: &HeaderMap) -> Result<(), ProxyError> {
        if self.config.find_key.is_none() {
            return Ok(());
        }
        let key = self.key(headers).ok_or(ProxyError::Unauthenticated)?;
        if key.allows(Right::Metrics, ANY_TENANT) { Ok(()) } else { Err(ProxyError::Forbidden("metrics")) }
    }

    /// Checks that a request has a right. `named` is the tenant in its path.
    pub(super) fn authorize(&self, key: Option<&Key>, right: Right, named: Option<&str>) -> Result<Access, ProxyError> {
        let (name, salt) = match key {
            Some(key) => self.tenant_and_salt(key, right, named)?,
            None if self.config.requires_key => return Err(ProxyError::Unauthenticated),
            None if right == Right::Admin => return Err(ProxyError::PathNotAllowed),
            None => (named.unwrap_or(&self.config.tenant), None),
        };
        let tenant = self.router.pools().tenant(name).ok_or(Reason::NoEngine)?;
        Ok(Access { tenant, salt })
    }

    fn tenant_and_salt<'a>(
        &'a self,
        key: &'a Key,
        right: Right,
        named: Option<&'a str>,
    ) -> Result<(&'a str, Option<Arc<str>>), ProxyError> {
        let operator = &*self.config.tenant;
        let own = named.unwrap_or_else(|| key.default_tenant(right, operator));
        if !key.allows(right, own) {
            return Err(if right == Right::Admin {
                ProxyError::PathNotAllowed
            } else {
                ProxyError::Forbidden("infer")
            });
        }
        let pools = self.router.pools();
        let may_share = right == Right::Infer && key.shares_engines;
        if own != operator && may_share && pools.has_operator_pools() && !pools.has_registrations(own) {
            let tenant_salt = || Some(key.tenant_secrets.as_ref()?.salt(own));
            Ok((operator, key.salt.clone().or_else(tenant_salt)))
        } else {
            Ok((own, key.salt.clone()))
        }
    }
}

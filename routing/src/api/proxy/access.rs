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

    /// Checks that a request has a right, and returns the tenant of its engines. `named` is the tenant in its path.
    pub(super) fn authorize(
        &self,
        key: Option<&Key>,
        right: Right,
        named: Option<&str>,
    ) -> Result<Arc<Tenant>, ProxyError> {
        let name = match key {
            Some(key) => self.tenant_of_key(key, right, named)?,
            None if self.config.requires_key => return Err(ProxyError::Unauthenticated),
            None if right == Right::Admin => return Err(ProxyError::PathNotAllowed),
            None => named.unwrap_or(&self.config.tenant),
        };
        self.router.pools().tenant(name).ok_or(Reason::NoEngine.into())
    }

    fn tenant_of_key<'a>(&'a self, key: &'a Key, right: Right, named: Option<&'a str>) -> Result<&'a str, ProxyError> {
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
            Ok(operator)
        } else {
            Ok(own)
        }
    }
}

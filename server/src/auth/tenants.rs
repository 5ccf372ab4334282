//! Checks the tokens of [`crate::auth::tenant_file`]. Without that file every caller may use every tenant.
//!
//! A *token* is the secret that a caller sends. Its *key* is its entry in the file: a name, rights and options.

pub use prefixd_net::keys::Right;

use crate::auth::tenant_file::KeysByToken;
use crate::auth::{TokenHash, bearer, token_hash};
use prefixd_net::keys::{ANY_TENANT, FindKey};
use prefixd_net::reload::Reloadable;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tonic::Status;
use tonic::codegen::http::HeaderMap;

/// The tenant to authorize for a call that concerns all tenants. Only a token for the wildcard `*` passes.
pub const ALL_TENANTS: &str = ANY_TENANT;

/// Checks the tenant tokens of calls on the gRPC port, and counts the results.
#[derive(Default)]
pub struct TenantTokens {
    keys: Option<Arc<Reloadable<KeysByToken>>>,
    counts: Counts,
}

/// Calls and stream messages by result.
#[derive(Debug, Default)]
struct Counts {
    ok: AtomicU64,
    unauthenticated: AtomicU64,
    forbidden: AtomicU64,
}

/// Token of one call; `None` if no token is required. It is looked up for every message, so that a stream ends when its
/// token is removed from the file.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallerToken(Option<TokenHash>);

impl CallerToken {
    /// Stands for a call without a token.
    pub(crate) const ANONYMOUS: Self = Self(None);

    /// Returns the first 64 bits of the token's hash, which identify the caller; `None` without a token.
    pub(crate) fn fingerprint(&self) -> Option<u64> {
        self.0?.first_chunk().copied().map(u64::from_le_bytes)
    }
}

impl TenantTokens {
    /// Accepts the tokens of a watched file; with `None` no token is required.
    pub fn new(keys: Option<Arc<Reloadable<KeysByToken>>>) -> Arc<Self> {
        Arc::new(Self { keys, counts: Counts::default() })
    }

    /// Extracts and checks the token of a call.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the token is missing or unknown.
    pub fn authenticate(&self, headers: &HeaderMap) -> Result<CallerToken, Status> {
        if self.keys.is_none() {
            return Ok(CallerToken::ANONYMOUS);
        }
        let hash = self.hash_of_valid_token(headers).ok_or_else(|| self.reject_token())?;
        Ok(CallerToken(Some(hash)))
    }

    /// Returns a function that looks up the key of a token, for the proxy. Returns `None` without a token file.
    pub fn key_finder(&self) -> Option<FindKey> {
        let keys = self.keys.clone()?;
        Some(Arc::new(move |token| keys.current().get(&token_hash(token)).cloned()))
    }

    /// The name that a token has in the file.
    pub(crate) fn name_of(&self, token: &CallerToken) -> Option<Arc<str>> {
        let keys = self.keys.as_ref()?.current();
        let key = keys.get(&token.0?)?;
        Some(Arc::clone(&key.name))
    }

    /// True if the headers have a token of the file.
    pub fn has_valid_token(&self, headers: &HeaderMap) -> bool {
        self.hash_of_valid_token(headers).is_some()
    }

    fn hash_of_valid_token(&self, headers: &HeaderMap) -> Option<TokenHash> {
        let keys = self.keys.as_ref()?.current();
        let header = headers.get("authorization")?;
        let hash = token_hash(bearer(header.as_bytes())?);
        keys.get(&hash).is_some().then_some(hash)
    }

    /// Checks that a call may use the tenant of one of its messages.
    ///
    /// # Errors
    /// PERMISSION_DENIED if the token may not use the tenant, UNAUTHENTICATED if the token was removed from the file.
    pub fn authorize(&self, token: &CallerToken, tenant: &str, right: Right) -> Result<(), Status> {
        let Some(keys) = &self.keys else { return Ok(()) };
        let keys = keys.current();
        let Some(key) = token.0.and_then(|hash| keys.get(&hash)) else { return Err(self.reject_token()) };
        if key.allows(right, tenant) {
            self.counts.ok.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.counts.forbidden.fetch_add(1, Ordering::Relaxed);
        let purpose = match right {
            Right::Infer => "inference",
            Right::Lookup => "lookups",
            Right::Report => "reports",
            Right::Admin => "administration",
            Right::Metrics => "metrics",
        };
        Err(Status::permission_denied(format!("the token may not use this tenant_id for {purpose}")))
    }

    /// Waits until a token no longer allows `tenant`. Returns the error of [`Self::authorize`].
    pub(crate) async fn revoked(&self, token: CallerToken, tenant: &str, right: Right) -> Status {
        let Some(keys) = &self.keys else { return std::future::pending().await };
        let mut reloads = keys.reloads();
        loop {
            if let Err(status) = self.authorize(&token, tenant, right) {
                return status;
            }
            // Can't fail: `keys` owns the sender.
            _ = reloads.changed().await;
        }
    }

    /// Counts a missing or unknown token, and returns the status for the caller.
    fn reject_token(&self) -> Status {
        self.counts.unauthenticated.fetch_add(1, Ordering::Relaxed);
        Status::unauthenticated("the authorization metadata must contain a valid tenant token")
    }

    /// Returns the number of checks for each value of the metric label `result`.
    pub fn counts(&self) -> [(&'static str, u64); 3] {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let Counts { ok, unauthenticated, forbidden } = &self.counts;
        [("ok", read(ok)), ("unauth", read(unauthenticated)), ("forbidden", read(forbidden))]
    }
}

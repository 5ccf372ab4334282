//! The keys of clients, and their rights. The server reads them from its token file.
//!
//! A *token* is the secret that a request carries, and a *key* is what the file grants to that token. A *client* owns
//! one or more tokens.

use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU16;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum length of a token.
pub const MAX_TOKEN_BYTES: usize = 16 << 10;
/// The name that stands for all tenants.
pub const ANY_TENANT: &str = "*";

/// A caller's permission for a tenant.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Send requests for inference through the proxy.
    Infer,
    /// Read the index, or ask for an engine.
    Lookup,
    /// Change the index, or register an engine, which then receives prompts.
    Report,
    /// Call any path of a named engine through the proxy.
    Admin,
    /// Read the node's metrics on the proxy port. They concern all tenants.
    Metrics,
}

/// Identifies a client on all nodes, for its fair share, its retries and its stored responses. The default stands for
/// all clients without a token.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClientId(pub u64);

impl ClientId {
    /// The client that has this token.
    pub fn of_token(token: &str) -> Self {
        Self(hash(&[b"token", token.as_bytes()]) as u64)
    }

    /// The client that has all tokens with this name.
    pub fn of_name(name: &str) -> Self {
        Self(hash(&[b"name", name.as_bytes()]) as u64)
    }

    /// The id that all unauthenticated clients of a tenant share, so that a client can't evade a limit by inventing
    /// tokens.
    pub fn of_tenant(tenant: &str) -> Self {
        Self(xxh3_64(tenant.as_bytes()))
    }

    /// The client with the token in `Authorization`, or else in `x-api-key`. Whitespace and the case of the scheme are
    /// ignored. A value without the bearer scheme is the token itself. Without either header, returns the default.
    pub fn of_headers(authorization: Option<&str>, api_key: Option<&str>) -> Self {
        let Some(value) = authorization.or(api_key) else { return Self::default() };
        Self::of_token(bearer(value.as_bytes()).unwrap_or(value.trim()))
    }
}

/// A token's entry in the token file.
#[derive(Clone, Debug, Default)]
pub struct Key {
    /// Name in logs and metrics.
    pub name: Arc<str>,
    /// The client that the key belongs to.
    pub client: ClientId,
    /// Tenants for each right, or [`ANY_TENANT`].
    pub tenants: BTreeMap<Right, BTreeSet<Box<str>>>,
    /// Keys with different salts share no cached prompt. It depends on a token, so callers can't compute it.
    pub salt: Option<Arc<str>>,
    /// Set if the key, unless it has a `salt`, gets the salt of its tenant on the operator's engines.
    pub tenant_secrets: Option<Arc<TenantSecrets>>,
    /// True if the key may use the operator's engines while its tenant has none of its own.
    pub shares_engines: bool,
    /// The key's share of a saturated pool, relative to other keys. `None` counts as 1.
    pub weight: Option<NonZeroU16>,
    /// The priority of the key's requests, which a header can only lower. With `None`, the header alone decides.
    pub priority: Option<u8>,
    /// True if the token file also grants [`Right::Infer`] to other clients.
    pub has_rivals: bool,
}

impl Key {
    /// True if the key has a right for a tenant.
    pub fn allows(&self, right: Right, tenant: &str) -> bool {
        self.tenants.get(&right).is_some_and(|tenants| tenants.contains(ANY_TENANT) || tenants.contains(tenant))
    }

    /// Returns the tenant for a request that names no tenant: `preferred` if the key has `right` for it, or else the
    /// key's first tenant in alphabetical order.
    pub fn default_tenant<'a>(&'a self, right: Right, preferred: &'a str) -> &'a str {
        match self.tenants.get(&right).and_then(BTreeSet::first) {
            Some(first) if !self.allows(right, preferred) => first,
            _ => preferred,
        }
    }
}

/// The secrets from which the salts of tenants are derived, by tenant or [`ANY_TENANT`].
#[derive(Debug, Default)]
pub struct TenantSecrets(pub HashMap<Box<str>, u128>);

impl TenantSecrets {
    /// Returns the salt of a tenant.
    pub fn salt(&self, tenant: &str) -> Arc<str> {
        let secret = self.0.get(tenant).or_else(|| self.0.get(ANY_TENANT)).copied().unwrap_or_default();
        // The space keeps this name distinct from every salt in the token file.
        keyed_salt(secret, &format!("tenant {tenant}"))
    }
}

/// Returns a salt for a name that can't be computed without the secret.
pub fn keyed_salt(secret: u128, name: &str) -> Arc<str> {
    format!("{:032x}", hash(&[&secret.to_be_bytes(), name.as_bytes()])).into()
}

/// Returns the key of a token in the current token file.
pub type FindKey = Arc<dyn Fn(&str) -> Option<Arc<Key>> + Send + Sync>;

/// Returns the first 128 bits of the SHA-256 of `parts`, each prefixed with its length.
pub fn hash(parts: &[&[u8]]) -> u128 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    u128::from_be_bytes(*hasher.finalize().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Extracts the bearer token from an Authorization header.
pub fn bearer(header: &[u8]) -> Option<&str> {
    let (scheme, token) = std::str::from_utf8(header).ok()?.trim().split_once(' ')?;
    let token = token.trim();
    let has_valid_length = !token.is_empty() && token.len() <= MAX_TOKEN_BYTES;
    (scheme.eq_ignore_ascii_case("bearer") && has_valid_length).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spelling_of_a_header_makes_no_other_client() {
        let client = ClientId::of_headers(None, Some("key"));
        for spelling in ["Bearer key", "bearer   key", "BEARER key "] {
            assert_eq!(ClientId::of_headers(Some(spelling), Some("other")), client);
        }
        assert_ne!(ClientId::of_headers(Some("Bearer other"), None), client);
    }

    #[test]
    fn different_names_tokens_and_tenants_are_different_clients() {
        assert_ne!(ClientId::of_name("a"), ClientId::of_name("b"));
        assert_ne!(ClientId::of_name("a"), ClientId::of_token("a"));
        assert_ne!(ClientId::of_tenant("a"), ClientId::of_tenant("b"));
    }

    #[test]
    fn a_token_needs_the_bearer_scheme_and_a_bounded_length() {
        let longest = format!("Bearer {}", "a".repeat(MAX_TOKEN_BYTES));
        assert!(bearer(longest.as_bytes()).is_some());
        for header in ["Basic key", "Bearer ", &(longest + "a")] {
            assert_eq!(bearer(header.as_bytes()), None);
        }
    }

    #[test]
    fn the_default_tenant_is_the_preferred_one_only_if_the_key_may_use_it() {
        for (tenants, expected) in [(["a", "b"], "a"), (["a", "main"], "main"), (["a", ANY_TENANT], "main")] {
            let tenants = [(Right::Infer, tenants.map(Box::from).into())].into();
            let key = Key { tenants, ..Key::default() };
            assert_eq!(key.default_tenant(Right::Infer, "main"), expected);
            assert!(!key.allows(Right::Admin, expected));
        }
    }
}

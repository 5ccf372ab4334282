//! Tenant tokens of the gRPC port. Each line of the token file is a token, a space, and the tenants that the token may
//! use, separated by commas; `*` stands for all tenants. A token on several lines may use the tenants of all of them.
//! A tenant with the prefix `lookup:` or `report:` gives only that right.
//! Without a token file every caller may use every tenant.

use crate::auth::{TokenHash, bearer, check_token, token_hash, token_lines};
use prefixd_net::reload::Reloadable;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tonic::Status;
use tonic::codegen::http::HeaderMap;

/// Tenant of calls that concern all tenants. No tenant has this name, so the token must be one for all of them.
pub const ALL_TENANTS: &str = "";

/// Maximum tokens in the file.
const MAX_TOKENS: usize = 100_000;
/// Maximum tenants in the file, summed over its lines.
const MAX_TENANTS: usize = 1_000_000;

/// What a call does with a tenant.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Right {
    /// Reads the index, or asks for an engine.
    Lookup,
    /// Changes the index, or registers an engine, which then receives prompts.
    Report,
}

/// Tenants for which a token has one right.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Tenants {
    all: bool,
    named: BTreeSet<Box<str>>,
}

/// Content of the token file. Keyed by hash, so that the time of a lookup reveals nothing about the tokens.
#[derive(Debug, Default)]
pub struct TenantTable(HashMap<TokenHash, [Tenants; 2]>);

impl TenantTable {
    /// Parses the content of the token file.
    ///
    /// # Errors
    /// There is no token, too many, or an invalid line. The error never contains a token.
    pub fn parse(content: &[u8]) -> Result<Self, String> {
        let mut table: HashMap<TokenHash, [Tenants; 2]> = HashMap::new();
        let mut total = 0;
        for (number, line) in token_lines(content)? {
            let (token, tenants) = line
                .split_once(char::is_whitespace)
                .ok_or_else(|| format!("line {number} has no tenant; expected a token, a space and tenants"))?;
            check_token(number, token)?;
            let allowed = table.entry(token_hash(token)).or_default();
            for tenant in tenants.split(',').map(str::trim) {
                total += 1;
                let (rights, tenant): (&[Right], _) = match tenant.split_once(':') {
                    Some(("lookup", tenant)) => (&[Right::Lookup], tenant),
                    Some(("report", tenant)) => (&[Right::Report], tenant),
                    _ => (&[Right::Lookup, Right::Report], tenant),
                };
                for right in rights {
                    match tenant {
                        "" => return Err(format!("line {number} has an empty tenant")),
                        "*" => allowed[*right as usize].all = true,
                        name => drop(allowed[*right as usize].named.insert(name.into())),
                    }
                }
            }
            if table.len() > MAX_TOKENS || total > MAX_TENANTS {
                return Err(format!("contains more than {MAX_TOKENS} tokens or {MAX_TENANTS} tenants"));
            }
        }
        if table.is_empty() { Err("contains no token".into()) } else { Ok(Self(table)) }
    }

    /// True if the token may use the tenant; `None` for an unknown token.
    fn allows(&self, token: &TokenHash, tenant: &str, right: Right) -> Option<bool> {
        let tenants = &self.0.get(token)?[right as usize];
        Some(tenants.all || tenants.named.contains(tenant))
    }
}

/// Checks the tenant tokens of calls on the gRPC port, and counts the results.
#[derive(Default)]
pub struct TenantTokens {
    table: Option<Arc<Reloadable<TenantTable>>>,
    counts: Counts,
}

/// Calls and stream messages by result.
#[derive(Debug, Default)]
struct Counts {
    ok: AtomicU64,
    unauth: AtomicU64,
    forbidden: AtomicU64,
}

/// Token of one call; `None` if no token is required. It is looked up for every message, so that a stream ends when its
/// token is removed from the file.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallerToken(Option<TokenHash>);

impl TenantTokens {
    /// Accepts the tokens of a watched file; with `None` no token is required.
    pub fn new(table: Option<Arc<Reloadable<TenantTable>>>) -> Arc<Self> {
        Arc::new(Self { table, counts: Counts::default() })
    }

    /// Extracts and checks the token of a call.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the token is missing or unknown.
    pub fn authenticate(&self, headers: &HeaderMap) -> Result<CallerToken, Status> {
        match self.known_token(headers) {
            None if self.table.is_some() => Err(self.unauthenticated()),
            token => Ok(CallerToken(token)),
        }
    }

    /// True if the headers have a token of the file.
    pub fn has_token(&self, headers: &HeaderMap) -> bool {
        self.known_token(headers).is_some()
    }

    fn known_token(&self, headers: &HeaderMap) -> Option<TokenHash> {
        let table = self.table.as_ref()?.current();
        Some(token_hash(bearer(headers.get("authorization")?.as_bytes())?)).filter(|token| table.0.contains_key(token))
    }

    /// Checks that a call may use the tenant of one of its messages.
    ///
    /// # Errors
    /// PERMISSION_DENIED if the token may not use the tenant, UNAUTHENTICATED if the token was removed from the file.
    pub fn authorize(&self, token: &CallerToken, tenant: &str, right: Right) -> Result<(), Status> {
        let Some(table) = &self.table else { return Ok(()) };
        match token.0.and_then(|token| table.current().allows(&token, tenant, right)) {
            Some(true) => {
                self.counts.ok.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
            Some(false) => {
                self.counts.forbidden.fetch_add(1, Ordering::Relaxed);
                Err(Status::permission_denied(match right {
                    Right::Lookup => "the token may not use this tenant_id for lookups",
                    Right::Report => "the token may not use this tenant_id for reports",
                }))
            }
            None => Err(self.unauthenticated()),
        }
    }

    fn unauthenticated(&self) -> Status {
        self.counts.unauth.fetch_add(1, Ordering::Relaxed);
        Status::unauthenticated("the authorization metadata must contain a valid tenant token")
    }

    /// (result, count) pairs for the metrics.
    pub fn counts(&self) -> [(&'static str, u64); 3] {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let Counts { ok, unauth, forbidden } = &self.counts;
        [("ok", read(ok)), ("unauth", read(unauth)), ("forbidden", read(forbidden))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_token_and_its_tenants_per_line() {
        let table = TenantTable::parse(b"# gateways\na t1, t2\nb *\na\tt3\n").unwrap();
        for (token, tenant, allowed) in [
            ("a", "t1", Some(true)),
            ("a", "t2", Some(true)),
            ("a", "t3", Some(true)),
            ("a", "t4", Some(false)),
            ("a", "", Some(false)),
            ("b", "anyone", Some(true)),
            ("c", "t1", None),
        ] {
            assert_eq!(table.allows(&token_hash(token), tenant, Right::Report), allowed, "{token} {tenant}");
        }
    }

    #[test]
    fn a_prefix_gives_one_right() {
        let table = TenantTable::parse(b"gateway lookup:*\nsidecar report:t,u").unwrap();
        let rights = |token, tenant| {
            [Right::Lookup, Right::Report].map(|right| table.allows(&token_hash(token), tenant, right).unwrap())
        };
        assert_eq!(
            [rights("gateway", "t"), rights("sidecar", "t"), rights("sidecar", "u")],
            [[true, false], [false, true], [true, true]]
        );
    }

    #[test]
    fn rejects_invalid_files_without_quoting_a_token() {
        for (content, part) in
            [("", "no token"), ("a t\nsecret", "line 2 has no tenant"), ("secret t,,u", "line 1 has an empty tenant")]
        {
            let error = TenantTable::parse(content.as_bytes()).unwrap_err();
            assert!(error.contains(part) && !error.contains("secret"), "{error}");
        }
    }
}

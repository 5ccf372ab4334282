//! Parsers for the values that only the router's settings have. An error describes the expected value, as in
//! [`prefixd_server::config::parse`].

use prefixd_routing::api::proxy::InferencePaths;
use prefixd_routing::engines::config::DefinedPools;
use prefixd_routing::engines::networks::Networks;
use prefixd_routing::pick::Policy;
use prefixd_server::config::parse::bind_addr;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The value of a flag, or a description of the expected value.
type Parsed<T> = Result<T, String>;

/// Parses pools of engines; an empty text has none.
pub(super) fn pools(given: &str) -> Parsed<DefinedPools> {
    given.parse().map_err(|why| format!("engines as [POOL=]URL or [POOL:]ROLE=URL, separated by commas ({why})"))
}

/// Parses addresses to listen on, each with the name of a pool.
pub(super) fn pool_addrs(given: &str) -> Parsed<Vec<(String, SocketAddr)>> {
    let one = |item: &str| {
        let (pool, addr) = item.trim().split_once('=')?;
        Some((pool.to_owned(), bind_addr(addr).ok()?))
    };
    let all = given.split_terminator(',').map(one).collect::<Option<_>>();
    all.ok_or_else(|| "items such as llama=0.0.0.0:9100, separated by commas".into())
}

/// Parses the name of an HTTP header.
pub(super) fn header_name(given: &str) -> Parsed<axum::http::HeaderName> {
    given.parse().map_err(|_| "the name of a header, such as x-priority".into())
}

/// Parses further inference paths.
pub(super) fn inference_paths(given: &str) -> Parsed<InferencePaths> {
    given.parse().map_err(|why| format!("paths such as /invocations or /jobs/*, separated by commas ({why})"))
}

/// Parses networks; an empty text stands for the default.
pub(super) fn networks(given: &str) -> Parsed<Networks> {
    given.parse().map_err(|why| format!("networks such as 10.0.0.0/8, separated by commas ({why})"))
}

/// Parses `[POOL=]POLICY` separated by commas. A policy without a pool gets the name `*`.
pub(super) fn policies(text: &str) -> Parsed<BTreeMap<String, Policy>> {
    let mut policies = BTreeMap::new();
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (pool, policy) = item.split_once('=').unwrap_or(("*", item));
        if policies.insert(pool.to_owned(), policy.parse()?).is_some() {
            return Err("one policy for each pool".into());
        }
    }
    Ok(policies)
}

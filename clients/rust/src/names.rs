//! The names by which a gateway allows and excludes engines. The rules are in `docs/choose-reference.md`.

use prefixd_api::gateway::Engine;
use std::collections::HashSet;

/// A list of replica ids, URLs and `HOST:PORT`.
pub(crate) struct Names<'a> {
    names: HashSet<&'a str>,
    addresses: HashSet<String>,
}

impl<'a> Names<'a> {
    pub(crate) fn new(names: impl IntoIterator<Item = &'a String>) -> Self {
        let names: HashSet<&str> = names.into_iter().map(String::as_str).collect();
        Self { addresses: names.iter().copied().filter_map(address).collect(), names }
    }

    /// Returns true if a list of allowed engines has the engine.
    pub(crate) fn allows(&self, engine: &Engine) -> bool {
        usable_id(engine).is_some_and(|id| self.names.contains(id)) || self.has_address(engine)
    }

    /// Returns true if a list of excluded engines has the engine.
    pub(crate) fn excludes(&self, engine: &Engine) -> bool {
        self.names.contains(engine.replica_id.as_str()) || self.has_address(engine)
    }

    fn has_address(&self, engine: &Engine) -> bool {
        !self.addresses.is_empty() && address_of(engine).is_some_and(|address| self.addresses.contains(&address))
    }
}

/// Returns the known engines that are allowed, and the engines for which only an allowed name stands. As in a call to
/// the nodes, an empty list is no limit. An unknown replica id stands for an engine only if no allowed engine is known.
pub(crate) fn allowed_engines<'a>(known: &'a [Engine], allowed: &[String]) -> (Vec<&'a Engine>, Vec<Engine>) {
    if allowed.is_empty() {
        return (known.iter().collect(), Vec::new());
    }
    let names = Names::new(allowed);
    let listed: Vec<&Engine> = known.iter().filter(|engine| names.allows(engine)).collect();
    let mut ids: HashSet<&str> = listed.iter().copied().filter_map(usable_id).collect();
    let mut addresses: HashSet<String> = listed.iter().copied().filter_map(address_of).collect();
    let mut unlisted = Vec::new();
    for name in allowed.iter().filter(|name| !name.is_empty()) {
        if ids.insert(name) && address(name).map_or(listed.is_empty(), |address| addresses.insert(address)) {
            unlisted.push(Engine { replica_id: name.clone(), url: url(name), ..Default::default() });
        }
    }
    (listed, unlisted)
}

/// Returns the replica id by which an engine can be allowed. A producer chooses its id, so it can't pose as a URL.
fn usable_id(engine: &Engine) -> Option<&str> {
    (engine.url.is_empty() || !engine.replica_id.contains("://")).then_some(engine.replica_id.as_str())
}

fn address_of(engine: &Engine) -> Option<String> {
    address(if engine.url.is_empty() { &engine.replica_id } else { &engine.url })
}

/// Returns the base URL of an engine that is named by a URL or as `HOST:PORT`; empty for any other name.
fn url(name: &str) -> String {
    let (scheme, rest) = split(name);
    if address(name).is_some() { format!("{scheme}://{rest}") } else { String::new() }
}

/// Returns the scheme of a name and its rest, without the `/v1` that ends the base URL of an OpenAI client.
fn split(name: &str) -> (&str, &str) {
    let (scheme, rest) = name.split_once("://").unwrap_or(("http", name));
    let rest = rest.trim_end_matches('/');
    (scheme, rest.strip_suffix("/v1").unwrap_or(rest).trim_end_matches('/'))
}

/// Returns the host, port and path of a URL or `HOST:PORT`, equal for its usual spellings; `None` for any other name.
fn address(name: &str) -> Option<String> {
    let (scheme, rest) = split(name);
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let with_port = authority.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    // A replica id such as HOST:PORT/1 names one rank of an engine.
    if !name.contains("://") && (!path.is_empty() || with_port.is_none()) {
        return None;
    }
    let (host, port) = with_port.unwrap_or((authority, if scheme.eq_ignore_ascii_case("https") { 443 } else { 80 }));
    let host = host.to_lowercase();
    Some(format!("{}:{port}{path}", if host == "localhost" { "127.0.0.1" } else { &host }))
}

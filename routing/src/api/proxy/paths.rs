//! The paths that the proxy forwards for inference. See docs/proxy-reference.md.

use crate::api::proxy::error::ProxyError;
use crate::engines::responses::is_plain_segment;
use crate::journal::bounded;
use axum::http::Method;
use prefixd_kinds::Kind;
use prefixd_kinds::profile::Purpose;
use std::str::FromStr;

/// The path at which every kind of engine lists its models.
pub(super) const MODEL_LIST: &str = "/v1/models";
/// Paths of the common APIs, by method. `*` stands for one segment, and `**` at the end for one or more.
const POST: [&str; 28] = [
    "/v1/chat/completions",
    "/v1/completions",
    "/v1/messages",
    "/v1/messages/count_tokens",
    "/v1/responses",
    "/v1/responses/compact",
    "/v1/responses/input_tokens",
    "/v1/responses/*/cancel",
    "/v1/embeddings",
    "/v2/embed",
    "/pooling",
    "/classify",
    "/v1/classify",
    "/score",
    "/v1/score",
    "/rerank",
    "/v1/rerank",
    "/v2/rerank",
    "/v1/audio/transcriptions",
    "/v1/audio/translations",
    "/v1/audio/speech",
    "/v1/images/generations",
    "/v1/images/edits",
    "/v1/videos",
    "/tokenize",
    "/v1/tokenize",
    "/detokenize",
    "/v1/detokenize",
];
const GET: [&str; 6] = [
    "/v1/models",
    "/v1/models/**",
    "/v1/responses/*",
    "/v1/responses/*/input_items",
    "/v1/videos/*",
    "/v1/videos/*/content",
];
const WEBSOCKET: [&str; 2] = ["/v1/responses", "/v1/realtime"];
const DELETE: [&str; 1] = ["/v1/responses/*"];
/// SGLang takes PUT like POST on these paths.
const PUT: [&str; 4] = ["/generate", "/encode", "/classify", "/v1/rerank"];
const METHODS: [Method; 5] = [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::DELETE];
/// Path of the list of engines. The other operations of [`crate::admin`] are below it.
pub(super) const OPERATIONS: &str = "/prefixd/engines";

/// The inference paths, including the paths that the operator has added for all methods.
#[derive(Clone, Debug, Default)]
pub struct InferencePaths(Vec<String>);

impl FromStr for InferencePaths {
    type Err = String;

    /// Parses further paths, separated by commas.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut paths = Vec::new();
        for path in text.split_terminator(',').map(str::trim) {
            let fixed = path.strip_suffix("/**").unwrap_or(path);
            let is_valid = |segment: &str| segment == "*" || is_plain_segment(segment);
            if !path.starts_with('/') || !fixed.split('/').skip(1).all(is_valid) {
                return Err(format!("{path:?} is not a path"));
            }
            paths.push(path.to_owned());
        }
        Ok(Self(paths))
    }
}

impl InferencePaths {
    /// True if any client may call `path`, given without a query. This includes the `OPTIONS` preflight requests of
    /// browsers.
    pub(super) fn contain(&self, method: &Method, path: &str) -> bool {
        is_built_in(method, path) || self.is_added(path.strip_suffix('/').unwrap_or(path))
    }

    /// True if a GET is an attempt at a WebSocket. The built-in paths for WebSockets have no other use, so a request
    /// for them is an attempt even if a load balancer has removed its header `Upgrade`.
    pub(super) fn is_websocket(&self, path: &str, asks_for_upgrade: bool) -> bool {
        let path = path.strip_suffix('/').unwrap_or(path);
        if self.is_added(path) { asks_for_upgrade } else { WEBSOCKET.contains(&path) }
    }

    fn is_added(&self, path: &str) -> bool {
        self.0.iter().any(|pattern| matches(pattern, path))
    }
}

/// True if engines ignore the body of a request. Such a body must not count as a prompt.
pub(super) fn ignores_body(method: &Method, path: &str) -> bool {
    !matches!(*method, Method::POST | Method::PUT) && is_built_in(method, path)
}

/// The error for a request that is neither inference nor known administration; `None` for administration.
pub(super) fn mistake(path: &str) -> Option<ProxyError> {
    let path = path.strip_suffix('/').filter(|path| !path.is_empty()).unwrap_or(path);
    let mut admin_paths = Kind::KNOWN.into_iter().flat_map(|kind| kind.profile().admin_paths);
    if path.starts_with(OPERATIONS) || admin_paths.any(|pattern| matches(pattern, path)) {
        return None;
    }
    let methods = METHODS.into_iter().filter(|method| is_built_in(method, path));
    let allowed: Vec<String> = methods.map(|method| method.to_string()).collect();
    if !allowed.is_empty() {
        return Some(ProxyError::MethodNotAllowed(allowed.join(", ")));
    }
    Some(ProxyError::UnknownPath { path: bounded(path), similar: similar_path(path) })
}

/// The inference path that a client with a wrong base URL has probably meant.
fn similar_path(path: &str) -> Option<&'static str> {
    let native = Kind::all_native_paths().map(|(native, _)| native).filter(|native| !native.is_empty());
    let known = POST.into_iter().chain(GET).chain(native);
    known.filter(|known| path.ends_with(known.trim_start_matches("/v1"))).max_by_key(|known| known.len())
}

fn is_built_in(method: &Method, path: &str) -> bool {
    let trimmed = path.strip_suffix('/').unwrap_or(path);
    let is_in = |patterns: &[&str]| patterns.iter().any(|pattern| matches(pattern, trimmed));
    let mut purposes = Kind::all_native_paths().filter(|(native, _)| *native == trimmed).map(|(_, purpose)| purpose);
    let is_page = |purpose| matches!(purpose, Purpose::Page | Purpose::ModelList);
    match *method {
        Method::POST => is_in(&POST) || !purposes.all(is_page),
        Method::GET => is_in(&GET) || is_in(&WEBSOCKET) || purposes.any(is_page),
        Method::HEAD => is_in(&GET) || purposes.any(is_page),
        Method::PUT => is_in(&PUT),
        Method::DELETE => is_in(&DELETE),
        Method::OPTIONS => METHODS.iter().any(|method| is_built_in(method, path)),
        _ => false,
    }
}

fn matches(pattern: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for expected in pattern.split('/') {
        let Some(segment) = segments.next() else { return false };
        match expected {
            "**" => return is_plain_name(segment) && segments.all(is_plain_name),
            "*" if is_plain_segment(segment) => {}
            _ if expected == segment => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}

/// True for a segment that is plain but for the escapes that clients use in the name of a model, which may be a path.
fn is_plain_name(segment: &str) -> bool {
    let decoded = segment.to_ascii_lowercase().replace("%3a", ":");
    decoded.split("%2f").all(|part| part.is_empty() || is_plain_segment(part))
}

/// True if a path lists models.
pub(super) fn lists_models(path: &str) -> bool {
    path == MODEL_LIST || matches!(Kind::find_native_path(path), Some((_, Purpose::ModelList)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_spelling_of_a_listed_path_passes() {
        let paths: InferencePaths = "/jobs/*, /api/**".parse().unwrap();
        for path in ["/v1/models/Qwen/Qwen3-0.6B", "/v1/models/a%2Fb", "/v1/responses/resp_1", "/jobs/1", "/api/a/b"] {
            assert!(paths.contain(&Method::GET, path), "{path}");
        }
        for path in [
            "/v1/completions",
            "/v1/models/../../sleep",
            "/v1/models/%2e%2e/x",
            "/v1/models/..%2F..%2Fsleep",
            "/v1/models/..;/x",
            "/v1/responses/%72esp_1",
            "//v1/responses/resp_1",
            "/jobs/1/2",
            "/api",
        ] {
            assert!(!paths.contain(&Method::GET, path), "{path}");
        }
        for wrong in ["jobs", "/a/**/b", "/a*", "/a?b"] {
            assert!(wrong.parse::<InferencePaths>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_path_passes_only_with_its_methods() {
        let paths = InferencePaths::default();
        for (path, expected) in [
            ("/v1/completions", "POST OPTIONS"),
            ("/v1/models", "GET HEAD OPTIONS"),
            ("/v1/responses/resp_1", "GET HEAD DELETE OPTIONS"),
            ("/api/chat", "POST OPTIONS"),
            ("/props", "GET HEAD OPTIONS"),
            ("/ping", "GET HEAD POST OPTIONS"),
            ("/generate", "POST PUT OPTIONS"),
            ("/", "GET HEAD OPTIONS"),
            ("/sleep", ""),
        ] {
            let mut methods = vec!["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS"];
            methods.retain(|method| paths.contain(&method.parse().unwrap(), path));
            assert_eq!(methods.join(" "), expected, "{path}");
        }
    }
}

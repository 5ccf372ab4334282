//! Asks an engine over HTTP what it is, and where it sends its events.
//!
//! An engine chooses only the ports of its sockets. Their host is always that of its URL.

use crate::engine_http::EngineApi;
use crate::subscription::Sockets;
use bytes::Bytes;
use prefixd_net::bounded_json::{Lenient, SmallMap};
use prefixd_net::engine_metrics::{MAX_RANKS, Metrics};
use prefixd_net::engine_models::{ServedModel, parse_models};
use prefixd_net::http_client::{HttpError, StatusCode};
use prefixd_proto::inferencecache::registered_replica::Role;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::BTreeMap;
use std::fmt;

/// Port of vLLM's events by default, and in the examples of all engines.
pub const EVENTS_PORT: u16 = 5557;
/// Port for repeated events. Engines have no default; this is the one in our examples.
pub const REPLAY_PORT: u16 = 5657;
/// Most characters of a version or an address that are kept.
const MAX_TEXT_CHARS: usize = 128;

/// Engine program.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// vLLM, and engines with the same API.
    Vllm,
    /// SGLang.
    Sglang,
    /// TensorRT-LLM.
    TensorRtLlm,
}

impl Kind {
    /// Name in registrations.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Vllm => "vllm",
            Self::Sglang => "sglang",
            Self::TensorRtLlm => "tensorrt-llm",
        }
    }

    /// Flag or setting that turns events on.
    pub fn events_flag(self) -> String {
        let sockets = format!(r#""endpoint":"tcp://*:{EVENTS_PORT}","replay_endpoint":"tcp://*:{REPLAY_PORT}""#);
        match self {
            Self::Vllm => format!(r#"--kv-events-config '{{"enable_kv_cache_events":true,{sockets}}}'"#),
            Self::Sglang => format!(r#"--kv-events-config '{{"publisher":"zmq",{sockets}}}'"#),
            Self::TensorRtLlm => format!(
                "kv_cache_config.kv_events_config in the YAML file: {{enable_kv_cache_events: true, \
                 endpoint: 'tcp://*:{EVENTS_PORT}', replay_endpoint: 'tcp://*:{REPLAY_PORT}'}}"
            ),
        }
    }
}

/// What an engine says of itself.
#[derive(Clone, Debug, PartialEq)]
pub struct Engine {
    /// Program.
    pub kind: Kind,
    /// Version; empty if the engine doesn't tell.
    pub version: String,
    /// Names of the model, of which requests use any; the first one is the default.
    pub models: Vec<String>,
    /// Adapters (LoRA).
    pub adapters: Vec<String>,
    /// Phases that the engine works on.
    pub role: Role,
    /// Port for transfers from prefill to decode; 0 if there is none.
    pub bootstrap_port: u32,
    /// Tokens of a block; 0 if only events tell.
    pub block_tokens: u32,
    /// Where the events come from.
    pub events: Events,
    /// False if `events` has the usual ports, because the engine doesn't tell its own.
    pub has_told_sockets: bool,
    /// True if there is a metrics page.
    pub has_metrics: bool,
    /// True if the engine says that it doesn't reuse prefixes.
    pub is_prefix_caching_off: bool,
    /// Start of the process in seconds since the Unix epoch, if it tells.
    pub started_at: Option<f64>,
}

impl Engine {
    /// Says why there are no events.
    pub fn events_problem(&self) -> String {
        match &self.events {
            Events::Outgoing(address) => format!(
                "the engine connects to {address} instead of listening there: its endpoint must have a * for the host"
            ),
            _ => "the engine sends no events".to_owned(),
        }
    }

    /// Says how to turn on the reuse of prefixes, if it is off.
    pub fn prefix_caching_problem(&self) -> Option<&'static str> {
        let flag = match self.kind {
            Kind::Sglang => "start it without --disable-radix-cache",
            _ => "start it without --no-enable-prefix-caching",
        };
        self.is_prefix_caching_off.then_some(flag)
    }
}

/// Where an engine sends its events.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Events {
    /// Sockets of each data-parallel rank, as the engine says. If it doesn't tell, those with the usual ports.
    On(BTreeMap<u32, Sockets>),
    /// The engine says that it sends none.
    Off,
    /// The engine sends them to this address, instead of listening on it.
    Outgoing(String),
}

/// Reason why an engine can't be used, with the next step for the operator.
#[derive(Debug)]
pub struct DiscoveryError(String);

impl fmt::Display for DiscoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// vLLM's `/version`.
#[derive(Deserialize)]
struct Version {
    version: String,
}

/// One rank in vLLM's `/kv_event_sources`.
#[derive(Deserialize)]
struct EventSource {
    enable_kv_cache_events: Lenient<bool>,
    publisher: Lenient<String>,
    endpoint: Lenient<String>,
    replay_endpoint: Lenient<String>,
}

/// SGLang's `/server_info`.
#[derive(Deserialize)]
struct ServerInfo {
    version: Lenient<String>,
    disaggregation_mode: Lenient<String>,
    disaggregation_bootstrap_port: Lenient<u16>,
    disable_radix_cache: Lenient<bool>,
    kv_events: Lenient<SglangEvents>,
}

#[derive(Deserialize)]
struct SglangEvents {
    publisher: Lenient<String>,
    endpoint_port_base: Lenient<u16>,
    replay_endpoint_port_base: Lenient<u16>,
    block_size: Lenient<u32>,
    dp_size: Lenient<usize>,
}

/// Asks an engine.
///
/// # Errors
/// It can't be reached, or the URL isn't that of an engine.
pub async fn discover(api: &EngineApi) -> Result<Engine, DiscoveryError> {
    let models = models_page(api).await?;
    describe(models, api.url.host(), |path| page(api, path)).await
}

/// Describes the engine at `host` from its models and its further pages. `page` returns `None` for an absent page.
///
/// # Errors
/// `page` fails, or the engine has too many ranks.
pub async fn describe<F>(
    models: Vec<ServedModel>,
    host: &str,
    page: impl Fn(&'static str) -> F,
) -> Result<Engine, DiscoveryError>
where
    F: Future<Output = Result<Option<Bytes>, DiscoveryError>>,
{
    let owner = models.first().map(|model| model.owned_by.to_ascii_lowercase()).unwrap_or_default();
    // Adapters are listed with the model that they belong to.
    let (adapters, models): (Vec<_>, Vec<_>) = models.into_iter().partition(|model| model.parent.is_some());
    let metrics = page("/metrics").await?.and_then(|page| Metrics::parse(&String::from_utf8_lossy(&page)));
    let ranks = || metrics.iter().flat_map(|metrics| metrics.ranks.values());
    let block_tokens = ranks().map(|rank| rank.block_tokens).max();
    let version = json(page("/version").await?).map(|page: Version| shortened(&page.version));
    let mut engine = Engine {
        kind: Kind::Vllm,
        version: version.unwrap_or_default(),
        models: models.into_iter().map(|model| model.id).collect(),
        adapters: adapters.into_iter().map(|model| model.id).collect(),
        role: Role::Both,
        bootstrap_port: 0,
        block_tokens: block_tokens.unwrap_or(0),
        events: Events::Off,
        has_told_sockets: true,
        has_metrics: metrics.is_some(),
        is_prefix_caching_off: ranks().any(|rank| rank.is_prefix_caching_off),
        started_at: metrics.as_ref().and_then(|metrics| metrics.started_at),
    };
    let server_info: Option<ServerInfo> = json(page("/server_info").await?);
    if let Some(info) = server_info.filter(|info| owner == "sglang" || info.kv_events.0.is_some()) {
        describe_sglang(&mut engine, info, host)?;
        return Ok(engine);
    }
    if owner.contains("tensorrt") {
        engine.kind = Kind::TensorRtLlm;
    }
    let sources = page("/kv_event_sources").await?.filter(|page| serde_json::from_slice::<IgnoredAny>(page).is_ok());
    engine.events = match sources {
        Some(sources) => vllm_events(&sources, host)?,
        None => {
            engine.has_told_sockets = false;
            let ranks = metrics.map_or_else(|| vec![0], |metrics| metrics.ranks.into_keys().collect());
            Events::On(ranks.into_iter().map(|rank| (rank, usual_sockets(host, rank))).collect())
        }
    };
    Ok(engine)
}

async fn models_page(api: &EngineApi) -> Result<Vec<ServedModel>, DiscoveryError> {
    let explained = |reason: String| DiscoveryError(format!("{api}: {reason}"));
    let response = api.get("/v1/models").await.map_err(|error| match error {
        HttpError::Refused | HttpError::Connect(_) => {
            explained(format!("{error}: is the engine running, and is this its HTTP port?"))
        }
        HttpError::Timeout(_) | HttpError::Invalid(_) => explained(format!("{error}: is this the engine's HTTP port?")),
    })?;
    let page = match response.status {
        StatusCode::OK => response.body,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            return Err(explained("the engine wants its API key: give it with --engine-key-file".to_owned()));
        }
        status => {
            let reason =
                format!("/v1/models answers {status}: is this the URL of the engine's OpenAI API, without /v1?");
            return Err(explained(reason));
        }
    };
    parse_models(&page).ok_or_else(|| explained("/v1/models isn't the page of an engine: is the URL right?".to_owned()))
}

/// Requests a page that only some engines have.
async fn page(api: &EngineApi, path: &str) -> Result<Option<Bytes>, DiscoveryError> {
    match api.get(path).await {
        Ok(response) => Ok((response.status == StatusCode::OK).then_some(response.body)),
        Err(error) => Err(DiscoveryError(format!("{api}{path}: {error}: the engine may be busy or starting"))),
    }
}

fn json<T: DeserializeOwned>(page: Option<Bytes>) -> Option<T> {
    serde_json::from_slice(&page?).ok()
}

/// The beginning of an engine's text, in a form that can be logged.
fn shortened(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).filter(|c| !c.is_control()).collect()
}

fn too_many_ranks() -> DiscoveryError {
    DiscoveryError(format!("the engine has more than {MAX_RANKS} data-parallel ranks"))
}

/// Reads the sockets of each rank from vLLM's page, which is valid JSON. vLLM listens only if the address says so.
fn vllm_events(page: &[u8], host: &str) -> Result<Events, DiscoveryError> {
    if !page.trim_ascii_start().starts_with(b"{") {
        return Ok(Events::Off);
    }
    let sources: SmallMap<Lenient<EventSource>, MAX_RANKS> =
        serde_json::from_slice(page).map_err(|_| too_many_ranks())?;
    let mut ranks = BTreeMap::new();
    for (rank, source) in sources.0 {
        let Some(source) = source.0 else { continue };
        let Some(endpoint) = source.endpoint.0 else { continue };
        if endpoint.starts_with("tcp") && !endpoint.contains('*') && !endpoint.contains("::") {
            return Ok(Events::Outgoing(shortened(&endpoint)));
        }
        let is_on = source.enable_kv_cache_events.0 == Some(true) && source.publisher.0.as_deref() != Some("null");
        if is_on && let Ok(rank) = rank.parse() {
            let replay = source.replay_endpoint.0.map(|address| with_host(&address, host));
            ranks.insert(rank, Sockets { events: with_host(&endpoint, host), replay });
        }
    }
    Ok(if ranks.is_empty() { Events::Off } else { Events::On(ranks) })
}

/// Reads what only SGLang tells.
fn describe_sglang(engine: &mut Engine, info: ServerInfo, host: &str) -> Result<(), DiscoveryError> {
    engine.kind = Kind::Sglang;
    if let Some(version) = info.version.0 {
        engine.version = shortened(&version);
    }
    engine.role = match info.disaggregation_mode.0.as_deref() {
        Some("prefill") => Role::Prefill,
        Some("decode") => Role::Decode,
        _ => Role::Both,
    };
    if engine.role == Role::Prefill {
        engine.bootstrap_port = info.disaggregation_bootstrap_port.0.map_or(0, u32::from);
    }
    engine.is_prefix_caching_off = info.disable_radix_cache.0 == Some(true);
    let Some(events) = info.kv_events.0 else { return Ok(()) };
    let is_on = events.publisher.0.as_deref() != Some("null");
    let Some(port) = events.endpoint_port_base.0.filter(|_| is_on) else { return Ok(()) };
    engine.block_tokens = events.block_size.0.unwrap_or(engine.block_tokens);
    let ranks = events.dp_size.0.unwrap_or(1).max(1);
    if ranks > MAX_RANKS {
        return Err(too_many_ranks());
    }
    let sockets = |rank: u32| {
        let address = |port: u16| format!("tcp://{host}:{}", u32::from(port) + rank);
        (rank, Sockets { events: address(port), replay: events.replay_endpoint_port_base.0.map(address) })
    };
    engine.events = Events::On((0..).take(ranks).map(sockets).collect());
    Ok(())
}

/// Replaces the host of a TCP address by the engine's. Other addresses can't be connected to, and are kept for the log.
fn with_host(address: &str, host: &str) -> String {
    let address = shortened(address);
    if !address.starts_with("tcp://") {
        return address;
    }
    let port: Option<u16> = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    format!("tcp://{host}:{}", port.unwrap_or(0))
}

/// Returns the sockets of a rank with the usual ports.
fn usual_sockets(host: &str, rank: u32) -> Sockets {
    let address = |port: u16| format!("tcp://{host}:{}", u32::from(port).saturating_add(rank));
    Sockets { events: address(EVENTS_PORT), replay: Some(address(REPLAY_PORT)) }
}

/// Returns the address of a data-parallel rank, whose port follows that of the first rank.
pub fn of_rank(address: &str, rank: u32) -> String {
    match address.rsplit_once(':').map(|(host, port)| (host, port.parse::<u32>())) {
        Some((host, Ok(port))) => format!("{host}:{}", port.saturating_add(rank)),
        _ => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_socket_gets_the_engine_s_host() {
        for (address, expected) in [
            ("tcp://*:5557", "tcp://engine:5557"),
            ("tcp://0.0.0.0:1", "tcp://engine:1"),
            ("tcp://[::]:1", "tcp://engine:1"),
            ("tcp://10.0.0.7:1", "tcp://engine:1"),
            ("t\ncp://other:1", "tcp://engine:1"),
            ("ipc:///events", "ipc:///events"),
        ] {
            assert_eq!(with_host(address, "engine"), expected, "{address}");
        }
    }

    #[test]
    fn reads_the_sockets_of_vllm() {
        let source = |port: u16| {
            json!({"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": format!("tcp://*:{port}"),
                   "replay_endpoint": null, "topic": ""})
        };
        let sockets = |port: u16| Sockets { events: format!("tcp://engine:{port}"), replay: None };
        let events =
            vllm_events(json!({"0": source(5557), "1": source(5558)}).to_string().as_bytes(), "engine").unwrap();
        assert_eq!(events, Events::On([(0, sockets(5557)), (1, sockets(5558))].into()));
        assert_eq!(vllm_events(b"{}", "engine").unwrap(), Events::Off);
    }
}

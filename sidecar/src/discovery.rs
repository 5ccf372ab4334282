//! Asks an engine over HTTP what it is, and where it sends its events.

use crate::engine_http::EngineApi;
use crate::subscription::Sockets;
use bytes::Bytes;
use prefixd_net::engine_metrics::Metrics;
use prefixd_net::http_client::{HttpError, StatusCode};
use prefixd_proto::inferencecache::registered_replica::Role;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// Port of vLLM's events by default, and in the examples of all engines.
pub const EVENTS_PORT: u16 = 5557;
/// Port for repeated events. Engines have no default; this is the one in our examples.
pub const REPLAY_PORT: u16 = 5657;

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

/// Asks an engine.
///
/// # Errors
/// It can't be reached, or the URL isn't that of an engine.
pub async fn discover(api: &EngineApi) -> Result<Engine, DiscoveryError> {
    let models = models_page(api).await?;
    let items = models["data"].as_array().map_or(&[][..], Vec::as_slice);
    let name = |model: &Value| model["id"].as_str().map(str::to_owned);
    // Adapters are listed with the model that they belong to.
    let (adapters, models): (Vec<_>, Vec<_>) = items.iter().partition(|model| model["parent"].is_string());
    let owner = items.first().and_then(|model| model["owned_by"].as_str()).unwrap_or_default();
    let page = page(api, "/metrics").await?;
    let metrics = page.and_then(|page| Metrics::parse(&String::from_utf8_lossy(&page)));
    let ranks = || metrics.iter().flat_map(|metrics| metrics.ranks.values());
    let block_tokens = ranks().map(|rank| rank.block_tokens).max();
    let version = json(api, "/version").await?.and_then(|page| page["version"].as_str().map(str::to_owned));
    let mut engine = Engine {
        kind: Kind::Vllm,
        version: version.unwrap_or_default(),
        models: models.into_iter().filter_map(name).collect(),
        adapters: adapters.into_iter().filter_map(name).collect(),
        role: Role::Both,
        bootstrap_port: 0,
        block_tokens: block_tokens.unwrap_or(0),
        events: Events::Off,
        has_told_sockets: true,
        has_metrics: metrics.is_some(),
        is_prefix_caching_off: ranks().any(|rank| rank.is_prefix_caching_off),
        started_at: metrics.as_ref().and_then(|metrics| metrics.started_at),
    };
    let server_info = json(api, "/server_info").await?;
    if let Some(info) = server_info.filter(|info| owner == "sglang" || !info["kv_events"].is_null()) {
        describe_sglang(&mut engine, &info, api.url.host());
        return Ok(engine);
    }
    if owner.to_ascii_lowercase().contains("tensorrt") {
        engine.kind = Kind::TensorRtLlm;
    }
    engine.events = match json(api, "/kv_event_sources").await? {
        Some(sources) => vllm_events(&sources, api.url.host()),
        None => {
            engine.has_told_sockets = false;
            let ranks = metrics.map_or_else(|| vec![0], |metrics| metrics.ranks.into_keys().collect());
            Events::On(ranks.into_iter().map(|rank| (rank, usual_sockets(api.url.host(), rank))).collect())
        }
    };
    Ok(engine)
}

async fn models_page(api: &EngineApi) -> Result<Value, DiscoveryError> {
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
    serde_json::from_slice(&page)
        .ok()
        .filter(|models: &Value| models["data"].is_array())
        .ok_or_else(|| explained("/v1/models isn't the page of an engine: is the URL right?".to_owned()))
}

/// Requests a page that only some engines have.
async fn page(api: &EngineApi, path: &str) -> Result<Option<Bytes>, DiscoveryError> {
    match api.get(path).await {
        Ok(response) => Ok((response.status == StatusCode::OK).then_some(response.body)),
        Err(error) => Err(DiscoveryError(format!("{api}{path}: {error}: the engine may be busy or starting"))),
    }
}

async fn json(api: &EngineApi, path: &str) -> Result<Option<Value>, DiscoveryError> {
    Ok(page(api, path).await?.and_then(|page| serde_json::from_slice(&page).ok()))
}

/// Reads the sockets of each rank from vLLM's page. vLLM listens only if the address says so.
fn vllm_events(sources: &Value, host: &str) -> Events {
    let endpoints = sources.as_object().into_iter().flatten().filter_map(|(_, source)| source["endpoint"].as_str());
    if let Some(endpoint) = endpoints
        .clone()
        .find(|endpoint| endpoint.starts_with("tcp") && !endpoint.contains(['*']) && !endpoint.contains("::"))
    {
        return Events::Outgoing(endpoint.to_owned());
    }
    let rank = |(rank, source): (&String, &Value)| {
        let is_on = source["enable_kv_cache_events"] == true && source["publisher"] != "null";
        let address = |name: &str| source[name].as_str().map(|address| with_host(address, host));
        let events = address("endpoint").filter(|_| is_on)?;
        Some((rank.parse().ok()?, Sockets { events, replay: address("replay_endpoint") }))
    };
    let ranks: BTreeMap<u32, Sockets> = sources.as_object().into_iter().flatten().filter_map(rank).collect();
    if ranks.is_empty() { Events::Off } else { Events::On(ranks) }
}

/// Reads what only SGLang tells.
fn describe_sglang(engine: &mut Engine, info: &Value, host: &str) {
    engine.kind = Kind::Sglang;
    let number = |value: &Value| value.as_u64().and_then(|number| u32::try_from(number).ok());
    if let Some(version) = info["version"].as_str() {
        version.clone_into(&mut engine.version);
    }
    engine.role = match info["disaggregation_mode"].as_str() {
        Some("prefill") => Role::Prefill,
        Some("decode") => Role::Decode,
        _ => Role::Both,
    };
    if engine.role == Role::Prefill {
        engine.bootstrap_port = number(&info["disaggregation_bootstrap_port"]).unwrap_or(0);
    }
    engine.is_prefix_caching_off = info["disable_radix_cache"] == true;
    let events = &info["kv_events"];
    let Some(port) = number(&events["endpoint_port_base"]).filter(|_| events["publisher"] != "null") else { return };
    engine.block_tokens = number(&events["block_size"]).unwrap_or(engine.block_tokens);
    let host = with_host(events["endpoint_host"].as_str().unwrap_or("*"), host);
    let replay = number(&events["replay_endpoint_port_base"]);
    let sockets = |rank| {
        let address = |port: u32| format!("tcp://{host}:{}", port.saturating_add(rank));
        (rank, Sockets { events: address(port), replay: replay.map(address) })
    };
    engine.events = Events::On((0..number(&events["dp_size"]).unwrap_or(1).max(1)).map(sockets).collect());
}

/// Replaces the address of a socket that listens on all addresses by the engine's host.
fn with_host(address: &str, host: &str) -> String {
    let (scheme, rest) = address.split_once("://").map_or(("", address), |(scheme, rest)| (scheme, rest));
    let (name, port) = match rest.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => (name, port),
        _ => (rest, ""),
    };
    let name = if matches!(name, "*" | "0.0.0.0" | "::" | "[::]") { host } else { name };
    let (before, after) = (if scheme.is_empty() { "" } else { "://" }, if port.is_empty() { "" } else { ":" });
    format!("{scheme}{before}{name}{after}{port}")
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
    fn a_socket_on_all_addresses_gets_the_engine_s_host() {
        for (address, expected) in [
            ("tcp://*:5557", "tcp://engine:5557"),
            ("tcp://0.0.0.0:1", "tcp://engine:1"),
            ("tcp://[::]:1", "tcp://engine:1"),
            ("tcp://10.0.0.7:1", "tcp://10.0.0.7:1"),
            ("*", "engine"),
            ("::", "engine"),
            ("10.0.0.7", "10.0.0.7"),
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
        let events = vllm_events(&json!({"0": source(5557), "1": source(5558)}), "engine");
        assert_eq!(events, Events::On([(0, sockets(5557)), (1, sockets(5558))].into()));
        assert_eq!(vllm_events(&json!({}), "engine"), Events::Off);
    }
}

//! vLLM, as of version 0.36. docs/supported-engines.md lists the versions that have run.

mod paths;
mod peer_tier;
mod settings;
pub(crate) mod tokenizer;

use crate::description::{
    Advice, Description, EVENTS_PORT, Events, REPLAY_PORT, Sockets, TooManyRanks, host_ip, shortened,
};
use crate::dialect::{Command, Dialect};
use crate::metrics::{Exposition, MAX_RANKS, Metrics, RankMetrics, requests};
use crate::pages::Pages;
use crate::profile::Profile;
use crate::settings::Settings;
use prefixd_net::bounded_json::{Lenient, SmallMap};
use prefixd_net::metrics_text::{Sample, samples};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;

const METRICS: &str = "/metrics";
const VERSION: &str = "/version";
const EVENT_SOURCES: &str = "/kv_event_sources";
const EXPOSITION: Exposition = Exposition { prefix: "vllm:", rank_label: "engine", add: add_sample };

const PROFILE: Profile = Profile {
    signature_pages: &[METRICS, EVENT_SOURCES],
    load_pages: &[METRICS],
    description_pages: &[VERSION, EVENT_SOURCES],
    settings_pages: &[settings::SERVER_INFO, METRICS],
    reports_hit_rate: true,
    supports_salts: true,
    supports_separate_prefill: true,
    events_flag: Some(
        r#"--kv-events-config '{"enable_kv_cache_events":true,"endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:5657"}'"#,
    ),
    // vLLM enables IPv6 on a socket only for this endpoint. It fails to bind `[::]`.
    ipv6_events_flag: Some(concat!(
        "its IPv6 address in VLLM_HOST_IP, and with ",
        r#"--kv-events-config '{"enable_kv_cache_events":true,"endpoint":"tcp://*:0","replay_endpoint":"tcp://*:0"}'"#,
    )),
    tokenizer: Some(&tokenizer::VllmTokenizer),
    priority_header: Some(crate::instructions::PRIORITY_HEADER),
    native_paths: paths::NATIVE,
    admin_paths: paths::ADMIN,
    paths_ignoring_salt: &["/cohere/v2/chat"],
    paths_ignoring_key: &["/invocations", "/generative_scoring"],
    ..Profile::PLAIN
};

pub(crate) struct Vllm;

/// vLLM's `/version`.
#[derive(Deserialize)]
struct Version {
    version: String,
}

/// vLLM's `/is_paused`.
#[derive(Deserialize)]
struct Pause {
    is_paused: bool,
}

/// One rank in vLLM's `/kv_event_sources`.
#[derive(Deserialize)]
struct EventSource {
    enable_kv_cache_events: Lenient<bool>,
    publisher: Lenient<String>,
    endpoint: Lenient<String>,
    replay_endpoint: Lenient<String>,
}

impl Dialect for Vllm {
    fn name(&self) -> &'static str {
        "vllm"
    }

    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    fn has_signature(&self, pages: &Pages) -> bool {
        self.load(pages).is_some() || pages.json::<SmallMap<EventSource, MAX_RANKS>>(EVENT_SOURCES).is_some()
    }

    /// Like `/pause`, the page exists only with `VLLM_SERVER_DEV_MODE=1`.
    fn pause_page(&self, is_ready: bool) -> Option<&'static str> {
        is_ready.then_some("/is_paused")
    }

    fn is_paused(&self, _status: u16, body: &[u8]) -> bool {
        serde_json::from_slice(body).is_ok_and(|page: Pause| page.is_paused)
    }

    fn load(&self, pages: &Pages) -> Option<Metrics> {
        let page = pages.get(METRICS)?;
        let mut metrics = EXPOSITION.parse(page)?;
        let adapter_places = adapter_places(page);
        for rank in metrics.ranks.values_mut() {
            rank.adapter_places = adapter_places;
        }
        Some(metrics)
    }

    fn describe(&self, engine: &mut Description, pages: &Pages, host: &str) -> Result<(), TooManyRanks> {
        engine.version = pages.json(VERSION).map(|page: Version| shortened(&page.version)).unwrap_or_default();
        let mut ranks = self.load(pages).unwrap_or_default().ranks;
        if ranks.is_empty() {
            engine.advice.push(Advice::no_load("Let it serve /metrics."));
            ranks.insert(0, RankMetrics::default());
        }
        if ranks.values().any(|rank| rank.is_prefix_caching_off) {
            let remedy = "Enable prefix caching: start the engine without --no-enable-prefix-caching.";
            engine.advice.push(Advice::no_prefix_caching(remedy));
        }
        engine.has_peer_tier = ranks.values().any(|rank| rank.pulls.has_peer_tier);
        engine.has_told_sockets = pages.json::<IgnoredAny>(EVENT_SOURCES).is_some();
        match pages.get(EVENT_SOURCES) {
            Some(sources) if engine.has_told_sockets => read_sockets(engine, sources, host)?,
            _ => engine.events = Events::On(ranks.into_keys().map(|rank| (rank, usual_sockets(host, rank))).collect()),
        }
        Ok(())
    }

    fn settings(&self, pages: &Pages) -> Settings {
        let connector = settings::connector(pages.get(METRICS).unwrap_or_default());
        let scheduler = settings::scheduler(pages).unwrap_or_default();
        Settings { scheduler, connector, peer_address: peer_tier::address(pages), ..Settings::default() }
    }

    fn aborts_by_id(&self, path: &str) -> bool {
        path.starts_with("/v1/audio/")
    }

    fn accepts_unlisted(&self, _name: &str) -> Option<bool> {
        Some(false)
    }

    fn command(&self, command: Command<'_>) -> Option<(&'static str, Value)> {
        Some(match command {
            Command::Sleep => ("/sleep", json!({})),
            Command::Wake => ("/wake_up", json!({})),
            Command::ResetCache => ("/reset_prefix_cache", json!({})),
            Command::ResetCacheAndHostTier => ("/reset_prefix_cache?reset_external=true", json!({})),
            Command::LoadAdapter { name, path } => {
                ("/v1/load_lora_adapter", json!({"lora_name": name, "lora_path": path}))
            }
            Command::UnloadAdapter(name) => ("/v1/unload_lora_adapter", json!({"lora_name": name})),
        })
    }
}

/// Reads `--max-loras`. Its metric has no label for the rank.
fn adapter_places(page: &[u8]) -> Option<u32> {
    let start = memchr::memmem::find(page, b"vllm:lora_requests_info{")?;
    let line = page[start..].split(|byte| *byte == b'\n').next()?;
    samples(str::from_utf8(line).ok()?).next()?.label("max_lora")?.parse().ok().filter(|places| *places > 0)
}

fn add_sample(rank: &mut RankMetrics, name: &str, sample: &Sample<'_>) -> bool {
    let value = sample.value;
    match name {
        "num_requests_running" => rank.running = requests(value),
        "num_requests_waiting" => rank.waiting = requests(value),
        "kv_cache_usage_perc" | "gpu_cache_usage_perc" => rank.kv_usage = Some(value.min(1.0)),
        "generation_tokens_total" => {
            *rank.generated_tokens.get_or_insert(0.0) += value;
            rank.work_counter = rank.generated_tokens;
        }
        "iteration_tokens_total_count" => rank.steps = Some(value),
        "prompt_tokens_total" => rank.prompt_tokens += value,
        "prefix_cache_queries_total" | "gpu_prefix_cache_queries_total" => rank.query_tokens = value,
        "prefix_cache_hits_total" | "gpu_prefix_cache_hits_total" => rank.hit_tokens = value,
        "external_prefix_cache_queries_total" => rank.second_tier_query_tokens = value,
        "external_prefix_cache_hits_total" => rank.second_tier_hit_tokens = value,
        "kv_offload_tiering_active_promotion_jobs" => {
            rank.pulls.has_peer_tier |= sample.label("tier").is_some_and(|tier| tier.ends_with(":p2p"));
        }
        "kv_offload_cpu_cache_usage_perc" => rank.has_host_tier = true,
        "num_requests_waiting_by_reason" if sample.has_label("reason", "deferred") => {
            rank.pulls.blocked_requests = requests(value);
        }
        "prompt_tokens_cached_by_source_total" if sample.has_label("source", "p2p") => rank.pulls.tokens = value,
        // A lookup lasts until the blocks are in host memory.
        "kv_offload_lookup_async_delay_seconds_sum" | "kv_offload_load_time_total" => rank.pulls.seconds += value,
        "engine_sleep_state" => rank.is_asleep |= sample.has_label("sleep_state", "awake") && value == 0.0,
        "cache_config_info" => {
            let number = |name| sample.label(name).and_then(|text| text.parse::<u32>().ok());
            rank.block_tokens = number("effective_attention_block_size").or(number("block_size")).unwrap_or(0);
            rank.capacity_tokens = number("kv_cache_size_tokens").map(f64::from);
            rank.is_prefix_caching_off = sample.has_label("enable_prefix_caching", "False");
        }
        _ => return false,
    }
    true
}

/// Reads the sockets of each rank from vLLM's page, which is valid JSON.
fn read_sockets(engine: &mut Description, page: &[u8], host: &str) -> Result<(), TooManyRanks> {
    if !page.trim_ascii_start().starts_with(b"{") {
        return Ok(());
    }
    let sources: SmallMap<Lenient<EventSource>, MAX_RANKS> = serde_json::from_slice(page).map_err(|_| TooManyRanks)?;
    let mut ranks = BTreeMap::new();
    for (rank, source) in sources.0 {
        let Some(source) = source.0 else { continue };
        let Some(endpoint) = source.endpoint.0 else { continue };
        let is_on = source.enable_kv_cache_events.0 == Some(true) && source.publisher.0.as_deref() != Some("null");
        let Some(rank) = rank.parse::<u32>().ok().filter(|_| is_on) else { continue };
        // An operator who has picked the port for replays has probably also picked that for events.
        let has_picked_port = source.replay_endpoint.0.as_ref().is_some_and(|address| address.contains('*'));
        let first_port = if has_picked_port { FIRST_EPHEMERAL_PORT } else { FIRST_TUNED_PORT };
        let may_listen = match direction(&endpoint, first_port) {
            Direction::Listens => true,
            Direction::Connects => false,
            // Ranks with different addresses run on different hosts.
            Direction::Either(ip) => *engine.socket_ip.get_or_insert(ip) == ip,
        };
        if !may_listen {
            engine.events = Events::Outgoing(shortened(&endpoint));
            return Ok(());
        }
        let replay = source.replay_endpoint.0.map(|address| with_host(&address, host));
        ranks.insert(rank, Sockets { events: with_host(&endpoint, host), replay });
    }
    if !ranks.is_empty() {
        engine.events = Events::On(ranks);
    }
    Ok(())
}

/// Lowest port that Linux chooses for `tcp://*:0` by default.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// The same on hosts that are tuned for many connections.
const FIRST_TUNED_PORT: u16 = 1_024;
/// The default ports of the first ranks, on which another engine of the host is likely to listen.
const DEFAULT_PORTS: Range<u16> = EVENTS_PORT..EVENTS_PORT + 16;

/// What vLLM does with the endpoint that it reports for its events.
#[derive(Debug, PartialEq)]
enum Direction {
    Listens,
    Connects,
    /// vLLM connects to an address that the operator has set. For `tcp://*:0`, it listens on an address of its host and
    /// reports that address.
    Either(IpAddr),
}

/// Follows `ZmqEventPublisher` in vLLM's `distributed/kv_events.py`, which binds if an endpoint contains `*` or `::`.
fn direction(endpoint: &str, first_ephemeral_port: u16) -> Direction {
    let Some(address) = endpoint.strip_prefix("tcp://") else { return Direction::Listens };
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    // Any other port was set by the operator, and whatever listens there may be another engine.
    let is_ephemeral =
        port.parse().is_ok_and(|port: u16| port >= first_ephemeral_port && !DEFAULT_PORTS.contains(&port));
    match host_ip(host) {
        Some(ip) if !ip.is_unspecified() && is_ephemeral => Direction::Either(ip),
        _ if address.contains('*') || address.contains("::") => Direction::Listens,
        _ => Direction::Connects,
    }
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

#[cfg(test)]
mod tests {
    use super::*;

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
    fn only_an_ip_address_leaves_open_whether_vllm_listens() {
        let either = |ip: &str| Direction::Either(ip.parse().unwrap());
        for (endpoint, expected) in [
            ("tcp://*:5557", Direction::Listens),
            ("tcp://[::]:5557", Direction::Listens),
            ("tcp://0.0.0.0:5557", Direction::Connects),
            ("tcp://collector:5557", Direction::Connects),
            ("tcp://10.0.0.7:5557", Direction::Connects),
            ("tcp://10.0.0.7:41000", either("10.0.0.7")),
            ("tcp://[fd00::7]:41000", either("fd00::7")),
            ("tcp://[fd00:1:2:3:4:5:6:7]:41000", either("fd00:1:2:3:4:5:6:7")),
        ] {
            assert_eq!(direction(endpoint, FIRST_EPHEMERAL_PORT), expected, "{endpoint}");
            assert_eq!(direction(endpoint, 1_024), expected, "{endpoint}");
        }
        assert_eq!(direction("tcp://10.0.0.7:9000", FIRST_EPHEMERAL_PORT), Direction::Connects);
        assert_eq!(direction("tcp://10.0.0.7:9000", 1_024), either("10.0.0.7"));
        assert_eq!(direction("tcp://10.0.0.7:5507", 1_024), either("10.0.0.7"));
        assert_eq!(direction("tcp://10.0.0.7:5564", 1_024), Direction::Connects);
    }

    /// The events of an engine with two ranks.
    fn events(endpoints: [&str; 2]) -> Events {
        let [first, second] = endpoints.map(|endpoint| {
            json!({"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": endpoint,
                   "replay_endpoint": null, "topic": ""})
        });
        let mut engine = Description::default();
        read_sockets(&mut engine, json!({"0": first, "1": second}).to_string().as_bytes(), "engine").unwrap();
        engine.events
    }

    #[test]
    fn reads_the_sockets_of_vllm() {
        let sockets = |port: u16| Sockets { events: format!("tcp://engine:{port}"), replay: None };
        let expected = Events::On([(0, sockets(5557)), (1, sockets(5558))].into());
        assert_eq!(events(["tcp://*:5557", "tcp://*:5558"]), expected);
        let expected = Events::On([(0, sockets(41_000)), (1, sockets(42_000))].into());
        assert_eq!(events(["tcp://10.0.0.7:41000", "tcp://10.0.0.7:42000"]), expected);
        assert!(matches!(events(["tcp://10.0.0.7:1100", "tcp://10.0.0.7:9000"]), Events::On(_)));
        assert!(matches!(events(["tcp://10.0.0.7:41000", "tcp://10.0.0.8:42000"]), Events::Outgoing(_)));
    }
}

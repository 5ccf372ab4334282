//! SGLang, as of version 1.0.

mod paths;
mod tokenizer;

use crate::description::{Advice, Description, Events, Phase, Sockets, TooManyRanks, host_ip, shortened};
use crate::dialect::{Command, Dialect};
use crate::metrics::{Exposition, MAX_RANKS, Metrics, RankMetrics, requests};
use crate::models::ServedModel;
use crate::pages::Pages;
use crate::profile::Profile;
use crate::settings::{Scheduler, Settings};
use crate::usage::{Usage, last_number};
use prefixd_net::bounded_json::{FirstElements, Lenient};
use prefixd_net::metrics_text::Sample;
use serde::Deserialize;
use serde_json::{Value, json};

/// It exists only with `--enable-metrics`.
const METRICS: &str = "/metrics";
const GENERATE: &str = "/generate";
const LOADS: &str = "/v1/loads";
const SERVER_INFO: &str = "/server_info";
const EXPOSITION: Exposition = Exposition { prefix: "sglang:", rank_label: "dp_rank", add: add_sample };

const PROFILE: Profile = Profile {
    // `/health` generates a token, and takes at least a second.
    health_page: "/ready",
    signature_pages: &[METRICS, LOADS, SERVER_INFO],
    load_pages: &[METRICS, LOADS],
    description_pages: &[SERVER_INFO],
    settings_pages: &[SERVER_INFO],
    reports_hit_rate: true,
    supports_salts: true,
    events_flag: Some(
        r#"--kv-events-config '{"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:5657"}'"#,
    ),
    tokenizer: Some(&tokenizer::SglangTokenizer),
    // SGLang reads it only with `SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES=1`.
    second_rank_header: Some("x-override-routed-dp-rank"),
    native_paths: paths::NATIVE,
    admin_paths: paths::ADMIN,
    paths_ignoring_salt: &["/vertex_generate", "/v1/decisions", "/v1/systemone"],
    ..Profile::PLAIN
};

/// Time within which SGLang starts all its tokenizer workers. A restart of the engine takes longer.
const WORKER_START_SECONDS: f64 = 10.0;

pub(crate) struct Sglang;

/// SGLang's `/server_info`.
#[derive(Deserialize)]
struct ServerInfo {
    version: Lenient<String>,
    disaggregation_mode: Lenient<String>,
    disaggregation_bootstrap_port: Lenient<u16>,
    disable_radix_cache: Lenient<bool>,
    schedule_policy: Lenient<String>,
    tokenizer_worker_num: Lenient<u32>,
    kv_events: Lenient<SglangEvents>,
}

#[derive(Deserialize)]
struct SglangEvents {
    publisher: Lenient<String>,
    endpoint_host: Lenient<String>,
    endpoint_port_base: Lenient<u16>,
    replay_endpoint_port_base: Lenient<u16>,
    block_size: Lenient<u32>,
    dp_size: Lenient<usize>,
}

/// SGLang's `/v1/loads`.
#[derive(Deserialize)]
struct Loads {
    process_start_time: Lenient<f64>,
    loads: FirstElements<RankLoad, MAX_RANKS>,
}

#[derive(Deserialize)]
struct RankLoad {
    dp_rank: Lenient<u32>,
    num_running_reqs: u32,
    num_waiting_reqs: u32,
    num_used_tokens: Lenient<u32>,
    max_total_num_tokens: Lenient<u32>,
    recent_cache_hit_rate: Lenient<f64>,
    total_prefill_steps: Lenient<u64>,
    total_prefill_uncached_tokens: Lenient<u64>,
    max_running_requests: Lenient<u32>,
    /// The number of decode steps, and the sum of their batch sizes.
    decode_moments: Lenient<FirstElements<f64, 2>>,
    disaggregation: Lenient<Disaggregation>,
}

#[derive(Deserialize)]
struct Disaggregation {
    /// The waiting requests for which the decode engine has no room yet.
    prefill_bootstrap_queue_reqs: u32,
}

impl RankLoad {
    /// Replaces the values from the Prometheus page, which SGLang updates less often.
    fn update(&self, rank: &mut RankMetrics) {
        rank.running = requests(self.num_running_reqs.into());
        rank.waiting = requests(self.num_waiting_reqs.into());
        if let Some(capacity) = self.max_total_num_tokens.0.filter(|tokens| *tokens > 0).map(f64::from) {
            rank.capacity_tokens = Some(capacity);
            rank.kv_usage = self.num_used_tokens.0.map(|used| (f64::from(used) / capacity).min(1.0));
        }
        if let Some(prefill_steps) = self.total_prefill_steps.0 {
            let moment =
                |at: usize| self.decode_moments.0.as_ref().and_then(|all| all.0.get(at).copied()).unwrap_or(0.0) as u64;
            rank.steps = Some(prefill_steps.saturating_add(moment(0)) as f64);
            rank.work_counter = rank.steps;
            rank.generated_tokens = Some(moment(1) as f64);
        }
        let unpaired = self.disaggregation.0.as_ref().map_or(0, |queues| queues.prefill_bootstrap_queue_reqs);
        rank.waits_for_decoders = self.num_running_reqs == 0 && (1..=unpaired).contains(&self.num_waiting_reqs);
        rank.uncached_tokens = self.total_prefill_uncached_tokens.0.map(|tokens| tokens as f64);
        rank.max_running = self.max_running_requests.0.filter(|count| *count > 0);
    }
}

impl Dialect for Sglang {
    fn name(&self) -> &'static str {
        "sglang"
    }

    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    fn has_signature(&self, pages: &Pages) -> bool {
        self.load(pages).is_some() || pages.json(SERVER_INFO).is_some_and(|info: ServerInfo| info.kv_events.0.is_some())
    }

    /// `/ping` fails whenever `/ready` does, except during a pause. `/health` would mark a paused engine as unhealthy.
    fn pause_page(&self, is_ready: bool) -> Option<&'static str> {
        (!is_ready).then_some("/ping")
    }

    fn is_paused(&self, status: u16, _body: &[u8]) -> bool {
        status < 500
    }

    fn load(&self, pages: &Pages) -> Option<Metrics> {
        let exposed = pages.get(METRICS).and_then(|page| EXPOSITION.parse(page));
        let Some(page) = pages.json::<Loads>(LOADS).filter(|page| !page.loads.0.is_empty()) else { return exposed };
        // The counters of cached tokens have no label for the rank.
        let has_counters_by_rank = exposed.is_some() && page.loads.0.len() == 1;
        let mut exposed = exposed.unwrap_or_default();
        let mut metrics = Metrics { started_at: page.process_start_time.0, ..Metrics::default() };
        for load in page.loads.0 {
            let number = load.dp_rank.0.unwrap_or(0);
            let mut rank = exposed.ranks.remove(&number).unwrap_or_default();
            load.update(&mut rank);
            if !has_counters_by_rank {
                rank.hit_rate = load.recent_cache_hit_rate.0;
            }
            metrics.ranks.insert(number, rank);
        }
        Some(metrics)
    }

    /// SGLang's priorities aren't used, because they preempt running requests.
    fn settings(&self, pages: &Pages) -> Settings {
        let Some(info) = pages.json::<ServerInfo>(SERVER_INFO) else { return Settings::default() };
        let scheduler = match info.schedule_policy.0.as_deref() {
            Some("shortest-prefill-first" | "hrrn") => Scheduler::Own,
            _ => Scheduler::Arrival,
        };
        Settings { scheduler, phase: info.phase(), bootstrap_port: info.bootstrap_port(), ..Settings::default() }
    }

    fn describe(&self, engine: &mut Description, pages: &Pages, host: &str) -> Result<(), TooManyRanks> {
        if pages.get(METRICS).is_none() {
            engine.advice.push(Advice {
                problem: "no metrics, so the predicted cache hits can't be confirmed",
                remedy: "Start the engine with --enable-metrics --enable-cache-report.",
                prevents_hits: false,
            });
        }
        match pages.json(SERVER_INFO) {
            Some(info) => read_server_info(engine, info, host),
            None => Ok(()),
        }
    }

    fn aborts_by_id(&self, path: &str) -> bool {
        path.starts_with("/v1/responses")
    }

    fn rank_field(&self, path: &str) -> Option<&'static str> {
        (path == GENERATE).then_some("routed_dp_rank")
    }

    /// An adapter is named as `BASE:ADAPTER`, with any base. Its name alone selects the base model.
    fn resolve<'m>(&self, name: &str, models: &'m [ServedModel]) -> Option<&'m ServedModel> {
        let base = models.iter().find(|model| model.parent.is_none())?;
        if name == base.id || !name.contains(':') {
            return models.iter().any(|model| model.id == name).then_some(base);
        }
        let (_, adapter) = name.strip_prefix(&base.id).unwrap_or(name).split_once(':')?;
        models.iter().find(|model| model.parent.is_some() && model.id == adapter.trim())
    }

    fn may_respell(&self, name: &str) -> bool {
        name.contains(':')
    }

    fn accepts_unlisted(&self, name: &str) -> Option<bool> {
        Some(!name.contains(':'))
    }

    /// `/generate` has the numbers in `meta_info`.
    fn usage(&self, tail: &[u8], standard: Usage) -> Usage {
        if standard.prompt_tokens.is_some() {
            return standard;
        }
        Usage {
            prompt_tokens: last_number(tail, "prompt_tokens"),
            cached_tokens: last_number(tail, "cached_tokens"),
            output_tokens: last_number(tail, "completion_tokens"),
        }
    }

    /// Sleeping is left out: no page shows that SGLang has released its memory, so it would still get requests.
    fn command(&self, command: Command<'_>) -> Option<(&'static str, Value)> {
        match command {
            Command::Sleep | Command::Wake => None,
            Command::ResetCache | Command::ResetCacheAndHostTier => Some(("/flush_cache", json!({}))),
            Command::LoadAdapter { name, path } => {
                Some(("/load_lora_adapter", json!({"lora_name": name, "lora_path": path})))
            }
            Command::UnloadAdapter(name) => Some(("/unload_lora_adapter", json!({"lora_name": name}))),
        }
    }
}

/// `cache_hit_rate` is ignored, because it describes only the last batch.
fn add_sample(rank: &mut RankMetrics, name: &str, sample: &Sample<'_>) -> bool {
    let value = sample.value;
    match name {
        "num_running_reqs" => rank.running = requests(value),
        "num_queue_reqs" => rank.waiting = requests(value),
        "token_usage" => rank.kv_usage = Some(value.min(1.0)),
        // It rises only when a request ends.
        "generation_tokens_total" => *rank.work_marker.get_or_insert(0.0) += value,
        "prompt_tokens_total" => rank.prompt_tokens += value,
        "cached_tokens_total" if sample.has_label("cache_source", "device") => rank.hit_tokens += value,
        "cached_tokens_total" => {
            rank.second_tier_hit_tokens += value;
            if sample.has_label("cache_source", "host") {
                *rank.host_hit_tokens.get_or_insert(0.0) += value;
            }
        }
        "max_total_num_tokens" => rank.capacity_tokens = Some(value),
        "page_size" => rank.block_tokens = value as u32,
        _ => return false,
    }
    true
}

impl ServerInfo {
    fn phase(&self) -> Option<Phase> {
        match self.disaggregation_mode.0.as_deref() {
            Some("prefill") => Some(Phase::Prefill),
            Some("decode") => Some(Phase::Decode),
            _ => None,
        }
    }

    fn bootstrap_port(&self) -> u32 {
        let is_listening = self.phase() == Some(Phase::Prefill);
        self.disaggregation_bootstrap_port.0.filter(|_| is_listening).map_or(0, u32::from)
    }
}

fn read_server_info(engine: &mut Description, info: ServerInfo, host: &str) -> Result<(), TooManyRanks> {
    engine.phase = info.phase();
    engine.bootstrap_port = info.bootstrap_port();
    if info.tokenizer_worker_num.0.is_some_and(|workers| workers > 1) {
        engine.start_spread_seconds = WORKER_START_SECONDS;
    }
    if let Some(version) = info.version.0 {
        engine.version = shortened(&version);
    }
    if info.disable_radix_cache.0 == Some(true) {
        engine
            .advice
            .push(Advice::no_prefix_caching("Enable prefix caching: start the engine without --disable-radix-cache."));
    }
    let Some(events) = info.kv_events.0 else { return Ok(()) };
    let is_on = events.publisher.0.as_deref() != Some("null");
    let Some(port) = events.endpoint_port_base.0.filter(|_| is_on) else { return Ok(()) };
    engine.block_tokens = events.block_size.0.unwrap_or(engine.block_tokens);
    // SGLang listens on a specific address with `"bind": true`, and otherwise connects to it.
    engine.socket_ip = events.endpoint_host.0.as_deref().and_then(host_ip).filter(|ip| !ip.is_unspecified());
    let ranks = events.dp_size.0.unwrap_or(1).max(1);
    if ranks > MAX_RANKS {
        return Err(TooManyRanks);
    }
    let sockets = |rank: u32| {
        let address = |port: u16| format!("tcp://{host}:{}", u32::from(port) + rank);
        (rank, Sockets { events: address(port), replay: events.replay_endpoint_port_base.0.map(address) })
    };
    engine.events = Events::On((0..).take(ranks).map(sockets).collect());
    Ok(())
}

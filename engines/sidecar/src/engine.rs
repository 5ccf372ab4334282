//! Connects one engine: discovers its settings, subscribes to the events of each data-parallel rank, and reads its
//! health and metrics.

use crate::budget::Share;
use crate::cluster::Cluster;
use crate::completeness::SilenceDetector;
use crate::counters::{Counters, Replicas};
use crate::delivery::{self, Inputs};
use crate::discovery::{DiscoveryError, discover};
use crate::reporter::{Identity, Reporter};
use crate::settings::{EngineSettings, InPool};
use crate::state_file::{Saved, StateFile, trim_folder};
use crate::stats::{Measurements, NumberedReading, StatsTracker};
use crate::subscription::{Subscription, probe_events};
use futures::FutureExt;
use prefixd_kinds::Kind;
use prefixd_kinds::description::{Description, Events, Sockets};
use prefixd_kinds::reading::{EngineReading, Monitor};
use prefixd_net::environment;
use std::collections::BTreeMap;
use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, LazyLock, Once};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Time between two readings of the engine's metrics.
const METRICS_PERIOD: Duration = Duration::from_secs(1);
/// Age up to which the node's reading of the metrics replaces a request.
const MAX_READING_AGE: Duration = Duration::from_secs(4);
/// How often to re-read the engine's model, adapters and ranks.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// Time between two attempts to reach an engine that doesn't answer yet.
const START_PERIOD: Duration = Duration::from_secs(1);
/// Time between two attempts if the engine answers, but sends no events.
const NO_EVENTS_PERIOD: Duration = Duration::from_secs(5);
/// Time between two searches for the new ports of an engine.
const NEW_PORTS_PERIOD: Duration = Duration::from_secs(2);
/// Limits the advice to turn events on to one line, however many engines a node has.
static EVENTS_ADVICE: Once = Once::new();
/// Updates that wait for the delivery. Further messages wait in the connection to the engine.
const MAX_QUEUED_UPDATES: usize = 16;
/// Pause after a panic. It doubles with each further panic, up to the maximum.
const MIN_RESTART_PAUSE: Duration = Duration::from_secs(1);
const MAX_RESTART_PAUSE: Duration = Duration::from_secs(60);

/// Tasks of one data-parallel rank.
struct Rank {
    sockets: Sockets,
    identity: watch::Sender<Identity>,
    stats: watch::Sender<Measurements>,
    restarted: Arc<Notify>,
    tracker: StatsTracker,
    silence: SilenceDetector,
    counters: Arc<Counters>,
    stop: CancellationToken,
    delivery: JoinHandle<()>,
    subscription: JoinHandle<()>,
}

/// Connection to one engine.
struct Connection {
    settings: EngineSettings,
    cluster: Arc<dyn Cluster>,
    replicas: Arc<Replicas>,
    share: Arc<Share>,
    /// True after a panic. Saved blocks are then ignored, since they may have caused it.
    has_failed: bool,
    ranks: BTreeMap<u32, Rank>,
    /// Time of the last successful discovery; `None` if it is due.
    discovered_at: Option<Instant>,
    /// Reason why the engine isn't reported, as it was logged.
    logged_problem: Option<String>,
    /// True if the last discovery found an engine that sends no events.
    lacks_events: bool,
    /// The kind at the last successful discovery.
    kind: Kind,
    /// True if the engine may have chosen its ports itself, so that they change when it restarts.
    may_change_ports: bool,
    /// Start of the process at the last successful discovery, if the engine stated whether it publishes events.
    described_start: Option<f64>,
    created_at: Instant,
    monitor: Monitor,
    /// Time of the latest reading of the metrics.
    metrics_at: Instant,
    /// Latest start of the engine's process according to its metrics, in seconds since the Unix epoch.
    started_at: Option<f64>,
    /// See [`Description::start_spread_seconds`].
    start_spread_seconds: f64,
}

/// Reports an engine until `stop` is cancelled. After a panic in any of its tasks, it starts again.
pub async fn subscribe(
    settings: EngineSettings,
    cluster: Arc<dyn Cluster>,
    replicas: Arc<Replicas>,
    stop: CancellationToken,
) {
    let mut connection = Connection::new(settings, cluster, replicas);
    let mut pause = MIN_RESTART_PAUSE;
    while !stop.is_cancelled() {
        let outcome = stop.run_until_cancelled(AssertUnwindSafe(connection.subscribe()).catch_unwind()).await;
        stop_ranks(std::mem::take(&mut connection.ranks), &connection.replicas).await;
        if outcome.is_none() {
            return;
        }
        connection.replicas.restarts.inc();
        connection.has_failed = true;
        connection.discovered_at = None;
        let engine = &connection.settings.api;
        tracing::error!(%engine, ?pause, "internal error while reading an engine's events: resubscribing");
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
        pause = (pause * 2).min(MAX_RESTART_PAUSE);
    }
}

impl Rank {
    /// The tasks end by themselves only after a panic.
    fn has_failed(&self) -> bool {
        self.delivery.is_finished() || self.subscription.is_finished()
    }
}

impl Connection {
    fn new(settings: EngineSettings, cluster: Arc<dyn Cluster>, replicas: Arc<Replicas>) -> Self {
        Self {
            share: settings.budget.share(),
            has_failed: false,
            settings,
            cluster,
            replicas,
            ranks: BTreeMap::new(),
            discovered_at: None,
            logged_problem: None,
            lacks_events: false,
            kind: Kind::Unknown,
            may_change_ports: false,
            described_start: None,
            created_at: Instant::now(),
            monitor: Monitor::default(),
            metrics_at: Instant::now(),
            started_at: None,
            start_spread_seconds: 0.0,
        }
    }

    /// Subscribes to the engine until a task of a rank has failed.
    async fn subscribe(&mut self) {
        while !self.ranks.values().any(Rank::has_failed) {
            let period = if self.has_lost_ports() { NEW_PORTS_PERIOD } else { DISCOVERY_PERIOD };
            if self.discovered_at.is_none_or(|at| at.elapsed() >= period) && !self.still_lacks_events() {
                self.discover().await;
            }
            if self.ranks.is_empty() {
                tokio::time::sleep(self.discovery_pause()).await;
            } else {
                tokio::time::sleep_until((last_multiple(METRICS_PERIOD) + METRICS_PERIOD).into()).await;
                self.read_metrics().await;
            }
        }
    }

    /// True if the engine may have restarted with other ports. Its metrics don't always show a restart.
    fn has_lost_ports(&self) -> bool {
        self.may_change_ports && self.ranks.values().any(|rank| rank.counters.unreachable.get() == 1)
    }

    /// True if the node's reading of the metrics shows that another discovery would find no events either.
    fn still_lacks_events(&self) -> bool {
        let Some(reading) = self.cluster.load_reading() else { return false };
        let is_same_process = self.is_same_start(self.described_start, reading.metrics.started_at);
        let never_has_events = self.kind.profile().events_flag.is_none();
        self.lacks_events && reading.kind == self.kind && (is_same_process || never_has_events)
    }

    /// True if both start times are known, and belong to the same run of the engine.
    fn is_same_start(&self, one: Option<f64>, other: Option<f64>) -> bool {
        one.zip(other).is_some_and(|(one, other)| (one - other).abs() <= self.start_spread_seconds)
    }

    /// Time until the next discovery of an engine that isn't reported.
    fn discovery_pause(&self) -> Duration {
        if !self.lacks_events {
            return START_PERIOD;
        }
        match self.kind.profile().events_flag {
            Some(_) => NO_EVENTS_PERIOD,
            None => DISCOVERY_PERIOD,
        }
    }

    /// Discovers the engine, and starts and stops the tasks of its ranks accordingly.
    async fn discover(&mut self) {
        let mut engine = match self.describe().await {
            Ok(engine) => engine,
            // Some engines don't respond during a prefill, so a timeout doesn't indicate that an engine has changed.
            Err(error) if self.lacks_events && error.is_timeout() => return,
            Err(error) => {
                self.lacks_events = false;
                self.discovery_failed(&error);
                return;
            }
        };
        self.kind = engine.kind;
        self.start_spread_seconds = engine.start_spread_seconds;
        // The identity must not change with the process that has answered.
        if self.is_same_start(self.started_at, engine.started_at) {
            engine.started_at = self.started_at;
        }
        self.may_change_ports = engine.socket_ip.is_some();
        self.described_start = engine.started_at.filter(|_| engine.has_told_sockets);
        self.lacks_events = self.settings.sockets(&engine).is_empty();
        if let Err(error) = self.settings.check(&engine) {
            self.discovery_failed(&error);
            return;
        }
        self.discovered_at = Some(Instant::now());
        self.logged_problem = None;
        self.update_ranks(&engine).await;
    }

    /// Logs why the engine isn't reported, unless the reason is unchanged.
    fn discovery_failed(&mut self, error: &dyn Error) {
        if !self.ranks.is_empty() {
            // A running engine may be too busy to answer.
            self.discovered_at = Some(Instant::now());
            return;
        }
        let problem = error.to_string();
        if self.logged_problem.as_ref() != Some(&problem) {
            self.log_problem(&problem);
            self.logged_problem = Some(problem);
        }
    }

    /// Describes the engine. If an engine of a pool doesn't report its ports, the default ports are only used if it is
    /// alone on its host and something publishes there.
    async fn describe(&self) -> Result<Description, DiscoveryError> {
        let mut engine = discover(&self.settings.api).await?;
        if let Some(InPool { shares_host }) = self.settings.in_pool
            && !engine.has_told_sockets
            && let Some(sockets) = self.settings.sockets(&engine).values().next()
            && (shares_host || probe_events(&sockets.events).await.is_err())
        {
            engine.events = Events::Off;
        }
        Ok(engine)
    }

    fn log_problem(&self, problem: &str) {
        let engine = &self.settings.api;
        match self.settings.in_pool {
            None => tracing::warn!(%engine, "waiting for the engine: {problem}"),
            Some(_) if self.lacks_events => {
                let kind = self.kind.name();
                tracing::info!(%engine, kind, "an engine sends no events, so its cache can only be estimated");
                if self.kind.profile().events_flag.is_some() {
                    EVENTS_ADVICE.call_once(|| tracing::warn!(%engine, "cache hits are estimated, because {problem}"));
                }
            }
            Some(_) => tracing::warn!(%engine, "can't determine yet whether an engine publishes events: {problem}"),
        }
    }

    /// Starts the tasks of new ranks, and ends those of ranks that are gone or became another replica.
    async fn update_ranks(&mut self, engine: &Description) {
        let sockets = self.settings.sockets(engine);
        let identity = |rank| self.settings.identity(engine, rank, &sockets);
        let is_gone = |number: &u32, rank: &mut Rank| {
            sockets.get(number) != Some(&rank.sockets) || !identity(*number).is_same_replica(&rank.identity.borrow())
        };
        let gone: BTreeMap<u32, Rank> = self.ranks.extract_if(.., is_gone).collect();
        stop_ranks(gone, &self.replicas).await;
        for (number, rank_sockets) in &sockets {
            let identity = identity(*number);
            if let Some(rank) = self.ranks.get(number) {
                rank.identity.send_if_modified(|current| {
                    let is_changed = *current != identity;
                    *current = identity;
                    is_changed
                });
            } else {
                let state = open_state(&self.settings, identity.clone()).await;
                let rank = self.start_rank(engine, rank_sockets.clone(), identity, state);
                self.ranks.insert(*number, rank);
            }
        }
    }

    fn start_rank(&self, engine: &Description, sockets: Sockets, identity: Identity, state: State) -> Rank {
        let replica_id = identity.replica.replica_id.clone();
        let counters = self.replicas.add(&replica_id);
        let (updates, received_updates) = mpsc::channel(MAX_QUEUED_UPDATES);
        let (stats, received_stats) = watch::channel(Measurements::default());
        let restarted = Arc::new(Notify::new());
        let stop = CancellationToken::new();
        let mut subscription = Subscription::new(
            replica_id,
            sockets.clone(),
            updates,
            Arc::clone(&restarted),
            Arc::clone(&counters),
            Arc::clone(&self.share),
        );
        if let (Some(reason), Some(setup)) = (engine.unreachable_reason(), engine.events_setup()) {
            subscription.advice = Some(format!("{reason}: start it with {setup}"));
        }
        let State { file, saved } = state;
        let mut reporter = match saved.filter(|_| !self.has_failed) {
            Some(Saved { started_at, position, map }) => {
                let is_same_process = self.is_same_start(started_at, identity.started_at);
                subscription.resume_after(position, is_same_process);
                Reporter::with_map(map, identity.clone(), Instant::now())
            }
            None => Reporter::new(identity.clone(), Instant::now()),
        };
        let interval = self.settings.report_interval;
        reporter.set_schedule(last_multiple(interval), interval);
        let (identity, received_identity) = watch::channel(identity);
        let inputs = Inputs {
            updates: received_updates,
            share: Arc::clone(&self.share),
            identity: received_identity,
            stats: received_stats,
            stop: stop.clone(),
        };
        Rank {
            sockets,
            identity,
            stats,
            restarted,
            tracker: StatsTracker::default(),
            silence: SilenceDetector::default(),
            counters: Arc::clone(&counters),
            stop,
            delivery: tokio::spawn(delivery::run(reporter, file, Arc::clone(&self.cluster), inputs, counters)),
            subscription: tokio::spawn(subscription.run()),
        }
    }

    /// Reads the engine, or takes the node's reading. Returns `None` if the node has no new one.
    async fn read(&mut self) -> Option<(EngineReading, Instant)> {
        match self.cluster.load_reading().filter(|shared| shared.read_at.elapsed() < MAX_READING_AGE) {
            Some(shared) if shared.read_at <= self.metrics_at => None,
            Some(shared) => {
                Some((EngineReading { health: shared.health, metrics: Some(shared.metrics) }, shared.read_at))
            }
            None => Some((self.monitor.read(self.settings.api.reader(), self.kind, true).await, Instant::now())),
        }
    }

    /// The rank whose heartbeats carry the reading of the whole engine: the first one that is reported.
    fn first_reported_rank(&self) -> Option<u32> {
        let order = |rank: &Rank| (rank.counters.reporting.get() == 0, rank.counters.unreachable.get() == 1);
        self.ranks.iter().min_by_key(|(_, rank)| order(rank)).map(|(number, _)| *number)
    }

    /// Reads the health and the load of all ranks. A later start of the process means that the engine was restarted.
    async fn read_metrics(&mut self) {
        let Some((reading, read_at)) = self.read().await else { return };
        let seconds = read_at.duration_since(self.metrics_at).as_secs_f64();
        self.metrics_at = read_at;
        let metrics = reading.metrics.clone();
        let started_at = metrics.as_ref().and_then(|metrics| metrics.started_at);
        let is_reported = self.ranks.values().any(|rank| rank.counters.reporting.get() == 1);
        let first_reported_rank = self.first_reported_rank();
        let reading = NumberedReading { number: environment::random(), read_at, reading };
        for (number, rank) in &mut self.ranks {
            rank.counters.elsewhere.set(i64::from(is_reported && rank.counters.unreachable.get() == 1));
            let values = metrics.as_ref().and_then(|metrics| metrics.ranks.get(number));
            if let Some(values) = values {
                let messages = rank.counters.messages.get();
                let is_silent = rank.silence.update(values.computed_tokens(), values.block_tokens, messages);
                rank.counters.silent.set(i64::from(is_silent && !values.is_prefix_caching_off));
            }
            let stats = values.map(|values| rank.tracker.update(values, seconds));
            rank.stats.send_replace(Measurements {
                stats: stats.map(|stats| stats.with_ages(started_at, self.created_at.elapsed())),
                reading: (first_reported_rank == Some(*number)).then(|| reading.clone()),
            });
            rank.counters.prefill_rate.set(rank.tracker.prefill_rate() as i64);
        }
        let Some(started_at) = started_at else { return };
        if self.is_same_start(self.started_at, Some(started_at)) {
            return;
        }
        if self.started_at.is_some_and(|before| started_at > before) {
            for rank in self.ranks.values() {
                rank.restarted.notify_one();
            }
            self.discovered_at = None;
        }
        self.started_at = Some(self.started_at.map_or(started_at, |before| before.max(started_at)));
    }
}

/// The file of a replica, and what the last sidecar has saved in it.
#[derive(Default)]
struct State {
    /// `None` if blocks are not kept across restarts.
    file: Option<StateFile>,
    saved: Option<Saved>,
}

async fn open_state(settings: &EngineSettings, identity: Identity) -> State {
    let Some(dir) = settings.state_dir.clone() else { return State::default() };
    let max_bytes = settings.budget.block_bytes();
    let has_own_folder = settings.in_pool.is_some();
    let earlier_id = settings.earlier_id_of(&identity);
    let open = move || {
        if has_own_folder {
            trim_folder(&dir, max_bytes);
        }
        let (file, mut saved) = match StateFile::open(&dir, &identity, max_bytes) {
            Ok(opened) => opened,
            Err(error) => {
                tracing::warn!(folder = %dir.display(), %error, "can't keep the engine's blocks across a restart: set --state-dir");
                return State::default();
            }
        };
        if let (None, Some(earlier_id)) = (&saved, earlier_id) {
            saved = file.read_earlier(&identity, &earlier_id, max_bytes);
        }
        State { file: Some(file), saved }
    };
    tokio::task::spawn_blocking(open).await.unwrap_or_default()
}

/// The latest multiple of an interval after a fixed time of this process. Work that is timed by it happens together for
/// all its engines, which saves wake-ups and log entries.
fn last_multiple(interval: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let elapsed_ns = ORIGIN.elapsed().as_nanos();
    *ORIGIN + Duration::from_nanos_u128(elapsed_ns - elapsed_ns % interval.as_nanos().max(1))
}

/// Stops the tasks of ranks, all at the same time.
async fn stop_ranks(ranks: BTreeMap<u32, Rank>, replicas: &Replicas) {
    for rank in ranks.values() {
        rank.stop.cancel();
    }
    for rank in ranks.into_values() {
        _ = rank.delivery.await;
        rank.subscription.abort();
        replicas.remove(&rank.identity.borrow().replica.replica_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RemoteCluster;
    use crate::engine_http::EngineApi;
    use clap::{Args, FromArgMatches};
    use prefixd_client::flags::Target;
    use prefixd_net::http_client::StatusCode;
    use prefixd_proto::engine::engine_reading::Health;
    use prefixd_test_support::ports::reserve_addr;
    use prefixd_test_support::stub_engine::StubEngine;
    use serde_json::json;

    #[tokio::test]
    async fn the_tokenizer_workers_of_sglang_are_one_process() {
        let engine = StubEngine::start();
        engine.set_page("/v1/models", json!({"data": [{"id": "m", "owned_by": "sglang"}]}));
        engine.set_page("/server_info", json!({"tokenizer_worker_num": 3}));
        let flags = Target::augment_args(clap::Command::new("sidecar")).get_matches_from(["sidecar"]);
        let cluster = RemoteCluster::new(Target::from_arg_matches(&flags).unwrap()).unwrap();
        let settings = EngineSettings::new(EngineApi::new(&engine.url(), None).unwrap());
        let mut connection = Connection::new(settings, Arc::new(cluster), Arc::default());
        connection.discover().await;
        for (started_at, is_restart) in [(100.2, false), (100.5, false), (99.9, false), (160.0, true), (160.3, false)] {
            let load = json!({"num_running_reqs": 0, "num_waiting_reqs": 0, "token_usage": 0.0});
            engine.set_page("/v1/loads", json!({"process_start_time": started_at, "loads": [load]}));
            connection.discovered_at = Some(Instant::now());
            connection.read_metrics().await;
            assert_eq!(connection.discovered_at.is_none(), is_restart, "{started_at}");
        }
    }

    #[tokio::test]
    async fn each_discovery_and_each_reading_of_the_metrics_reaches_the_rank() {
        let engine = StubEngine::start();
        // Nothing publishes events, so the rank makes no calls to the cluster.
        let source = json!({"enable_kv_cache_events": true, "endpoint": format!("tcp://{}", reserve_addr())});
        engine.set_page("/kv_event_sources", json!({"0": source}));
        let flags = Target::augment_args(clap::Command::new("sidecar")).get_matches_from(["sidecar"]);
        let cluster = RemoteCluster::new(Target::from_arg_matches(&flags).unwrap()).unwrap();
        let settings = EngineSettings::new(EngineApi::new(&engine.url(), None).unwrap());
        let mut connection = Connection::new(settings, Arc::new(cluster), Arc::default());
        for (round, health) in (1..).zip([Health::Ready, Health::Paused, Health::Unhealthy]) {
            let adapter = format!("adapter-{round}");
            let model = json!({"id": "m", "owned_by": "vllm", "max_model_len": round});
            let models = [model, json!({"id": adapter, "parent": "m"})];
            engine.set_page("/is_paused", json!({"is_paused": health == Health::Paused}));
            if health == Health::Unhealthy {
                engine.set_status("/health", StatusCode::SERVICE_UNAVAILABLE);
            }
            engine.set_page("/v1/models", json!({"data": models}));
            let running = format!("vllm:num_requests_running{{engine=\"0\"}} {round}");
            engine.set_page("/metrics", format!("process_start_time_seconds {round}\n{running}\n"));
            connection.discover().await;
            connection.read_metrics().await;
            let rank = &connection.ranks[&0];
            assert_eq!(rank.identity.borrow().replica.adapters, [adapter]);
            assert_eq!(rank.stats.borrow().stats.as_ref().unwrap().stats.running_requests, Some(round));
            let reading = rank.stats.borrow().reading.as_ref().unwrap().message();
            assert_eq!((reading.health(), reading.ranks[0].running_requests), (health, Some(round)));
            assert_eq!(rank.identity.borrow().context_tokens, Some(round.into()));
            let was_restarted = round > 1;
            assert_eq!(rank.restarted.notified().now_or_never().is_some(), was_restarted);
            assert_eq!(connection.discovered_at.is_none(), was_restarted);
        }
    }
}

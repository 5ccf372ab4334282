//! Subscribes to the events of the engines in `--engines`, using the sidecar crate. Each engine without a sidecar has
//! one subscriber node (`failover`).
//!
//! That node saves the engine's blocks in its data directory, and the node that would subscribe next copies the files
//! (`peer_calls`). The next subscriber continues from its copy, with the events that the engine repeats.

mod failover;
mod peer_calls;
mod reports;

use failover::{Failover, Situation, Step};
use futures::future::join_all;
use peer_calls::PeerCalls;
use prefixd_net::BaseUrl;
use prefixd_routing::engines::engine::Engine;
use prefixd_routing::router::Router;
use prefixd_server::config::memory::node_bytes;
use prefixd_server::grpc::engine_reports::EngineReporting;
use prefixd_server::startup::host::IndexService;
use prefixd_sidecar::budget::Budget;
use prefixd_sidecar::engine_http::EngineApi;
use prefixd_sidecar::state_file::remove_old_folders;
use prefixd_sidecar::{EngineSettings, InPool, Replicas};
use reports::OwnReports;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Folder of the saved blocks in the data directory.
const FOLDER: &str = "engines";
/// Part of the node's memory for the blocks of the engines that it subscribes to, in percent.
const BLOCKS_PERCENT: u64 = 25;
/// How often the engines are assigned.
const TICK: Duration = Duration::from_millis(500);
/// Time between two reports of an engine's changes. The router knows what it has sent in the meantime.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How often the next subscriber asks for newer blocks.
const COPY_INTERVAL: Duration = Duration::from_secs(5);
/// How often the blocks of engines that are long gone are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3_600);

/// The engines of the operator's pools, as far as this node subscribes to them.
pub(crate) struct Subscribers {
    reporting: Arc<EngineReporting>,
    router: Arc<Router>,
    peers: Arc<PeerCalls>,
    counters: Arc<Replicas>,
    budget: Arc<Budget>,
}

/// State of one engine.
struct Listed {
    failover: Failover,
    subscriber: Option<Subscriber>,
    /// The task that uses the engine's files: that of a subscriber, even after it was stopped, or one that copies them.
    task: Option<JoinHandle<()>>,
    copied_at: Instant,
}

struct Subscriber {
    reports: Arc<OwnReports>,
    stop: CancellationToken,
    /// The Authorization header that it was started with.
    key: Option<Arc<str>>,
}

impl Listed {
    fn new(now: Instant) -> Self {
        Self { failover: Failover::new(now), subscriber: None, task: None, copied_at: now }
    }

    /// Ends the subscription. Unless another subscriber takes over, the cluster is notified that this node's
    /// registration has ended.
    fn stop(&mut self, has_next_subscriber: bool) {
        if let Some(Subscriber { reports, stop, .. }) = self.subscriber.take() {
            if has_next_subscriber {
                reports.hand_over();
            }
            stop.cancel();
        }
    }

    fn is_idle(&self) -> bool {
        self.task.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Subscribers {
    /// Prepares to subscribe to engines. `counters` gets their metrics.
    pub(crate) fn new(index: &IndexService, router: Arc<Router>, data_dir: &Path, counters: Arc<Replicas>) -> Self {
        let budget = Arc::new(Budget::new(node_bytes() / 100 * BLOCKS_PERCENT));
        let peers =
            PeerCalls::start(index.node.clone(), Arc::clone(&router), data_dir.join(FOLDER), budget.block_bytes());
        Self { reporting: Arc::clone(&index.reporting), router, peers, counters, budget }
    }

    /// Subscribes to engines until `stop` is cancelled, and then saves their blocks. They stay registered.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut engines = HashMap::new();
        let assign = async {
            self.router.live().synced().cancelled().await;
            loop {
                self.assign(&mut engines);
                tokio::time::sleep(TICK).await;
            }
        };
        let clean = async {
            loop {
                tokio::time::sleep(CLEANUP_INTERVAL).await;
                let dir = self.peers.dir().to_owned();
                _ = tokio::task::spawn_blocking(move || remove_old_folders(&dir)).await;
            }
        };
        stop.run_until_cancelled(async { tokio::join!(assign, clean) }).await;
        engines.retain(|_, engine| engine.subscriber.is_some());
        engines.values_mut().for_each(|engine| engine.stop(true));
        join_all(engines.into_values().filter_map(|engine| engine.task)).await;
    }

    fn assign(&self, engines: &mut HashMap<String, Listed>) {
        let (listed, now) = (self.router.pools().listed_engines(), Instant::now());
        let (has_leader, key) = (self.reporting.can_accept_reports(), (self.router.pools().config().key)());
        engines.extract_if(|name, _| !listed.contains_key(name)).for_each(|(_, mut engine)| engine.stop(false));
        for (name, (url, probed, reported_by)) in &listed {
            let (name, engine) = (name.clone(), engines.entry(name.clone()).or_insert_with(|| Listed::new(now)));
            if engine.subscriber.as_ref().is_some_and(|subscriber| subscriber.key != key) {
                engine.stop(true);
            }
            let situation = Situation { rank: self.router.live().rank(&name), reported_by: *reported_by, has_leader };
            let stage = engine.subscriber.as_ref().map(|subscriber| subscriber.reports.stage());
            let may_copy = stage.is_none() && situation.rank <= 1 && now >= engine.copied_at + COPY_INTERVAL;
            match engine.failover.next(situation, stage, now) {
                Step::Start if engine.is_idle() => {
                    let shares_host = listed.values().any(|(other, ..)| other != url && other.host() == url.host());
                    self.start(engine, name, url, probed, InPool { shares_host }, key.clone());
                }
                Step::HandOver => {
                    tracing::info!(engine = name, "another node has subscribed to the engine's events");
                    engine.stop(true);
                }
                Step::Withdraw => {
                    tracing::info!(engine = name, "a sidecar has subscribed to the engine's events");
                    engine.stop(false);
                }
                Step::Wait if may_copy && engine.is_idle() => {
                    let peers = Arc::clone(&self.peers);
                    engine.task = Some(tokio::spawn(async move { peers.fetch_blocks(&name).await }));
                    engine.copied_at = now;
                }
                Step::Start | Step::Wait => {}
            }
        }
    }

    fn start(
        &self,
        engine: &mut Listed,
        name: String,
        url: &BaseUrl,
        probed: &Arc<Engine>,
        in_pool: InPool,
        key: Option<Arc<str>>,
    ) {
        let Ok(api) =
            EngineApi::new(&url.to_string(), key.as_deref().and_then(|header| header.strip_prefix("Bearer ")))
        else {
            return;
        };
        let settings = EngineSettings {
            replica_id: name.clone(),
            tenant: self.router.pools().config().default_tenant.to_string(),
            state_dir: Some(self.peers.dir_of(&name)),
            report_interval: REPORT_INTERVAL,
            in_pool: Some(in_pool),
            budget: Arc::clone(&self.budget),
            ..EngineSettings::new(api)
        };
        let (peers, counters, stop) = (Arc::clone(&self.peers), Arc::clone(&self.counters), CancellationToken::new());
        let reports =
            Arc::new(OwnReports::new(Arc::clone(&self.reporting), Arc::clone(&self.router), Arc::clone(probed)));
        engine.subscriber = Some(Subscriber { reports: Arc::clone(&reports), stop: stop.clone(), key });
        engine.task = Some(tokio::spawn(async move {
            stop.run_until_cancelled(peers.fetch_blocks(&name)).await;
            prefixd_sidecar::subscribe(settings, reports, counters, stop).await;
        }));
    }
}

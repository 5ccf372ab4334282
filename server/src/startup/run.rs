//! Starts the parts of a node in order, and stops them in order.
//!
//! The [`Extension`] is an optional service in the same process, such as the router. The *responses in flight* are
//! those that it relays from engines to clients.
//!
//! In an upgrade, the old process is the *predecessor* and the new process the *successor*. A predecessor *retires*
//! instead of stopping: it finishes its open connections while the successor accepts the new ones. It also sends the
//! successor its *live state*, such as heartbeats, which isn't in the Raft log.

use crate::config::credentials::Credentials;
use crate::config::paths::{check_data_dir, check_paths};
use crate::config::{Config, ServeArgs, memory};
use crate::extension::{Chooser, Extension, Started, UpgradeStatus};
use crate::health::HealthSampler;
use crate::http;
use crate::live::{LiveState, Restore};
use crate::metrics::Metrics;
use crate::startup::handover::ProcessExit;
use crate::startup::host::{Host, Lifecycle, StartExtension, Tasks};
use crate::startup::listeners::Listeners;
use crate::startup::reload::Reloader;
use crate::startup::steps::Startup;
use anyhow::{anyhow, ensure};
use arc_swap::ArcSwap;
use prefixd_net::links::Frames;
use prefixd_raft::{NODE_STOP_TIMEOUT, Node};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Time limit for ending open connections after the node has stopped. Callers also use it to flush traces.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a retiring process logs what it is waiting for.
const LONG_WAIT: Duration = Duration::from_secs(2);

/// The shares of `--stop-timeout` for the steps of a stop. At most [`NODE_STOP_TIMEOUT`] is divided up, so a longer
/// timeout only gives the responses in flight more time.
struct StopBudget {
    leadership_transfer: Duration,
    /// Time for gateways to notice the stop, counted from its beginning.
    notice: Duration,
    /// Reserved for the steps that follow the responses: stopping the writes and the Raft node.
    after_drain: Duration,
    /// The part of `after_drain` for finishing the writes in progress.
    writes: Duration,
}

impl StopBudget {
    fn new(stop_timeout: Duration) -> Self {
        let percent = |share: u32| stop_timeout.min(NODE_STOP_TIMEOUT) * share / 100;
        Self { leadership_transfer: percent(30), notice: percent(20), after_drain: percent(30), writes: percent(10) }
    }
}

/// Reads and validates everything that doesn't need a port.
///
/// # Errors
/// A setting is invalid, or names an unusable file or directory. The message names the flag.
pub fn open_config(args: &ServeArgs) -> anyhow::Result<(Config, Credentials)> {
    let config = Config::resolve(args, host_name().as_deref())?;
    memory::check(&config)?;
    let credentials = Credentials::open(&config)?;
    // A standalone node starts even without a usable disk.
    if args.check || !config.is_standalone() {
        check_data_dir(&config.settings)?;
    }
    check_paths(&config)?;
    Ok((config, credentials))
}

/// A running node with its servers.
pub struct RunningNode {
    /// The Raft node.
    pub node: Node,
    /// The configuration in use, which each reload replaces.
    pub(super) current_config: Arc<ArcSwap<Config>>,
    pub(super) extension: Option<Arc<dyn Extension>>,
    chooser: Option<Arc<dyn Chooser>>,
    pub(super) health: Arc<HealthSampler>,
    pub(super) lifecycle: Lifecycle,
    live: Arc<LiveState>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    stopping_since: OnceLock<Instant>,
    /// True if callers must learn that the node stops before its ports close.
    needs_notice: bool,
    /// Cancelled when no response passes through the extension any more.
    responses_ended: CancellationToken,
}

impl RunningNode {
    /// Starts a node on ports that are already bound. `start_extension` must be given if the configuration has an
    /// extension.
    ///
    /// # Errors
    /// The credentials can't be read, or the node can't start.
    pub async fn start(
        config: &Config,
        listeners: Listeners,
        start_extension: Option<StartExtension>,
    ) -> anyhow::Result<Self> {
        Self::start_with(config, listeners, Arc::new(Credentials::open(config)?), start_extension, None).await
    }

    /// Starts the HTTP servers, then the Raft node, which loads its state, then the extension, then the gRPC server.
    /// /healthz answers from the start; lookups are answered as soon as the state is loaded, even while the node isn't
    /// ready.
    ///
    /// `predecessor_state` is the live state of a process that still serves. If it is given, the node accepts no
    /// connections until the caller begins [`Lifecycle::accepting`].
    pub(super) async fn start_with(
        config: &Config,
        listeners: Listeners,
        credentials: Arc<Credentials>,
        start_extension: Option<StartExtension>,
        predecessor_state: Option<Frames>,
    ) -> anyhow::Result<Self> {
        let mut startup = Startup::begin(config, credentials);
        if predecessor_state.is_none() {
            startup.lifecycle.accepting.begin();
        }
        let own_ports = listeners.addresses()?;
        let loaded = startup.serve_http(listeners.http, listeners.internal)?;
        let index = startup.start_index(listeners.node).await?;
        let kubernetes_failures = startup.start_policy_source(&index.node).await?;

        // The extension restores the live state. Without an extension, there are only heartbeats to restore.
        let restore = Restore::new(&index.reporting.index_live, predecessor_state);
        let caught_up = restore.caught_up.clone();
        let restored = restore.restored.clone();
        let responses_ended = CancellationToken::new();
        let (chooser, extension) = if let Some(start_extension) = start_extension {
            let host = Host {
                config,
                index: &index,
                lifecycle: &startup.lifecycle,
                tasks: &mut startup.tasks,
                listeners: listeners.extension,
                own_ports,
                pages: http::health_and_metrics(Arc::clone(&loaded)),
                restore,
                responding: responses_ended.clone().drop_guard(),
            };
            let Started { chooser, extension } = start_extension(host).await?;
            (Some(chooser), extension)
        } else {
            startup.spawn_until_closed(restore.run_without_extension());
            responses_ended.cancel();
            (None, None)
        };

        // The remaining parts refer to the extension, so they start after it.
        let shared_state = chooser.clone().map(Chooser::shared_state);
        let live = startup.share_live_state(&index, shared_state, caught_up, restored)?;
        tokio::spawn(Arc::clone(&index.health).run(index.node.clone()));
        if let Some(chooser) = &chooser {
            index.reporting.ancestors.set_chooser(Arc::downgrade(chooser));
        }
        startup.complete_admin_service(&index, kubernetes_failures, chooser.as_ref());
        let stopping = &startup.lifecycle.stopping;
        let current_config = Reloader::start(config, &index, extension.clone(), &startup.metrics, stopping)?;

        // From here on, the HTTP servers answer all their paths.
        loaded.get_or_init(|| startup.loaded_node(&index, chooser.clone(), extension.clone()));
        startup.serve_grpc(listeners.grpc, &listeners.bound, &index, chooser.clone(), extension.clone())?;
        Ok(Self {
            node: index.node,
            current_config,
            extension,
            chooser,
            health: index.health,
            lifecycle: startup.lifecycle,
            live,
            metrics: startup.metrics,
            tasks: startup.tasks,
            stopping_since: OnceLock::new(),
            needs_notice: config.extension.as_ref().is_some_and(|extension| extension.needs_stop_notice),
            responses_ended,
        })
    }

    /// Returns what an upgrade must know of the extension.
    pub(super) fn upgrade_status(&self) -> UpgradeStatus {
        self.extension.as_deref().map(Extension::upgrade_status).unwrap_or_default()
    }

    /// Waits until the upgrade status meets a condition, but at most for `limit`.
    pub(super) async fn wait_for_upgrade_status(&self, limit: Duration, is_met: impl Fn(UpgradeStatus) -> bool) {
        let Some(extension) = &self.extension else { return };
        let wait = async {
            while !is_met(extension.upgrade_status()) {
                extension.upgrade_status_changed().await;
            }
        };
        _ = tokio::time::timeout(limit, wait).await;
    }

    /// Returns the live state of this process and all its later updates, for its successor.
    pub(super) fn updates_for_successor(&self) -> Frames {
        self.live.updates_for_successor(self.chooser.as_deref().map(Chooser::updates_for_successor))
    }

    /// Waits until one of the servers ends, which happens only after a failure.
    pub(super) async fn server_ended(&mut self) -> anyhow::Error {
        match self.tasks.servers.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Err(panicked)) => panicked.into(),
            Some(Ok(Ok(()))) | None => anyhow!("a server ended unexpectedly"),
        }
    }

    /// Announces the stop and waits for the responses in flight, then stops the writes, the Raft node and the servers.
    /// Reports that arrive in the meantime are forwarded to the next leader, and calls in progress are answered.
    ///
    /// # Errors
    /// The Raft node doesn't stop within `stop_timeout`.
    pub async fn stop(mut self, stop_timeout: Duration) -> anyhow::Result<()> {
        self.announce_stop(stop_timeout).await;
        self.drain(stop_timeout).await;
        if !self.responses_ended.is_cancelled() {
            tracing::warn!("responses in flight will be cut off: raise --stop-timeout to let them finish");
        }
        self.stop_writing(StopBudget::new(stop_timeout).writes).await;
        let left = stop_timeout.saturating_sub(self.stopping_for());
        // `stop_within` waits for the last sync of the log without a limit, so it needs a timeout around it.
        let stopped = tokio::time::timeout(left, self.node.stop_within(left)).await;
        self.close().await;
        ensure!(stopped.is_ok(), "the node did not stop within --stop-timeout ({stop_timeout:?})");
        Ok(())
    }

    /// Returns the time since [`Self::announce_stop`] was first called; zero before that.
    pub(super) fn stopping_for(&self) -> Duration {
        self.stopping_since.get().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// First step of a stop: becomes unready, transfers leadership, and gives callers time to notice. May be repeated.
    pub(super) async fn announce_stop(&self, stop_timeout: Duration) {
        let budget = StopBudget::new(stop_timeout);
        if !self.lifecycle.stopping.is_cancelled() {
            self.stopping_since.get_or_init(Instant::now);
            self.lifecycle.stopping.cancel();
            // If the transfer times out, the other nodes elect a leader after the stop.
            _ = tokio::time::timeout(budget.leadership_transfer, self.node.transfer_leadership()).await;
        }
        let waits_for_clients = self.needs_notice || !self.responses_ended.is_cancelled();
        if waits_for_clients {
            // Does nothing on a healthy node. A failed one must not vote or acknowledge log entries while it waits.
            self.node.mark_disk_failed_after_fatal_error();
        }
        if self.needs_notice {
            tokio::time::sleep(budget.notice.saturating_sub(self.stopping_for())).await;
        }
    }

    /// Second step of a stop: closes the ports for clients, and waits for the responses in flight. May be repeated.
    pub(super) async fn drain(&self, stop_timeout: Duration) {
        self.lifecycle.draining.cancel();
        let reserved = StopBudget::new(stop_timeout).after_drain;
        let left = stop_timeout.saturating_sub(reserved + self.stopping_for());
        _ = tokio::time::timeout(left, self.responses_ended.cancelled()).await;
    }

    /// Gives the writes in progress up to `timeout` to finish, then refuses further reports.
    async fn stop_writing(&mut self, timeout: Duration) {
        self.lifecycle.writers_stopping.cancel();
        _ = tokio::time::timeout(timeout, self.wait_for_writes()).await;
        self.lifecycle.ingest_ended.cancel();
    }

    /// Waits until the tasks that write to the data directory have ended, and no ingest stream is open.
    async fn wait_for_writes(&mut self) {
        self.tasks.join_writers().await;
        self.metrics.ingest.streams_closed().await;
    }

    /// Leaves the data directory and the node port to a successor. The other ports go on serving from memory.
    pub(super) async fn release_data_dir(&mut self) -> anyhow::Result<()> {
        self.health.freeze(&self.node);
        self.stop_writing(StopBudget::new(NODE_STOP_TIMEOUT).writes).await;
        // `stop_writing` may have timed out, and no writer may outlive the lock of the directory.
        self.tasks.join_writers().await;
        Ok(self.node.release_data_dir().await?)
    }

    /// Leaves new connections to the successor, and serves the accepted ones for what is left of `stop_timeout`.
    /// Then waits for the responses of the extension and for `predecessor_exit`. Only `stop` limits that wait.
    pub(super) async fn retire(
        mut self,
        stop_timeout: Duration,
        stop: CancellationToken,
        predecessor_exit: Option<ProcessExit>,
    ) {
        self.lifecycle.accepting.hand_over();
        self.lifecycle.stopping.cancel();
        let left = stop_timeout.saturating_sub(self.stopping_for());
        _ = tokio::time::timeout(left, self.tasks.join_servers()).await;
        stop.run_until_cancelled(wait_for_responses(&self.responses_ended, predecessor_exit)).await;
        self.close().await;
    }

    /// Ends the servers within [`CLOSE_TIMEOUT`], and flushes the output of the extension.
    async fn close(&mut self) {
        self.lifecycle.closing.cancel();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.tasks.join_servers()).await.is_err() {
            tracing::info!("closing connections that are still open");
            self.tasks.servers.abort_all();
        }
        if let Some(chooser) = self.chooser.clone() {
            // The task fails only if it panics, which the panic hook logs.
            _ = tokio::task::spawn_blocking(move || chooser.flush()).await;
        }
    }
}

/// Waits until neither this process nor its predecessor relays a response.
///
/// The successor watches only this process. If this process exited before its own predecessor, the successor could
/// report an engine as drained while that predecessor still relays responses from it.
async fn wait_for_responses(responses_ended: &CancellationToken, predecessor_exit: Option<ProcessExit>) {
    let mut ended = std::pin::pin!(async {
        responses_ended.cancelled().await;
        if let Some(exit) = predecessor_exit {
            exit.wait().await;
        }
    });
    if tokio::time::timeout(LONG_WAIT, &mut ended).await.is_err() {
        tracing::info!("waiting for the remaining responses; SIGTERM ends this process");
        ended.await;
    }
}

fn host_name() -> Option<String> {
    let from_kernel = std::fs::read_to_string("/proc/sys/kernel/hostname");
    let name = from_kernel.or_else(|_| std::env::var("HOSTNAME")).ok()?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}

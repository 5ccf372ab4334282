//! The life of a process: starts the node or takes it over, and serves until a signal, a failure or a successor.
//!
//! In an upgrade, the old process is the *predecessor* and the new process the *successor*. Their protocol is in
//! [`crate::startup::handover`]. A *standalone* node is a single node whose extension keeps serving without the disk.
//! An *instance* is one [`RunningNode`]; a process starts another after a failed upgrade, to rejoin with an empty disk,
//! or after a *recovery*, in which an operator turns the node into a new cluster because the quorum is lost.
//! [`crate::startup::run`] defines *extension* and *live state*.

use crate::config::Config;
use crate::config::credentials::Credentials;
use crate::extension::UpgradeStatus;
use crate::health::{Readiness, SAMPLE_INTERVAL, wait_for_start};
use crate::startup::handover::{
    LiveStateWriter, Predecessor, ProcessExit, StartResources, Successor, SuccessorListener, spawn_successor,
    take_over_or_bind,
};
use crate::startup::host::StartExtension;
use crate::startup::listeners::{BoundAddrs, Listeners, Sockets};
use crate::startup::run::RunningNode;
use crate::startup::systemd;
use anyhow::{Context, bail};
use futures::future::LocalBoxFuture;
use prefixd_net::error_chain;
use prefixd_storage::{DataDir, DataDirError};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Exit code after a second signal: that of a process killed by SIGINT.
const EXIT_SECOND_SIGNAL: i32 = 130;
/// Time after SIGTERM for which a standalone node keeps its ports open for a successor.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(1);
/// Replaces [`SUCCESSOR_WAIT`] while the node has responses to finish anyway.
const BUSY_SUCCESSOR_WAIT: Duration = Duration::from_secs(5);
/// Time limit for releasing the data directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for a failed successor to exit, which unlocks the data directory.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for a restarted node to become ready. The node then accepts connections even if it is unready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a ready successor must reach the engines of its predecessor's models.
const MODELS_TIMEOUT: Duration = Duration::from_secs(10);

/// Called with the addresses of the ports, once all are bound.
type OnBound = fn(&Config, &BoundAddrs);

/// Runs a node until SIGTERM, SIGINT or a successor. `start_extension` must be given if the configuration has an
/// extension. `on_bound` is called once the ports are bound.
///
/// # Errors
/// The node can't start, fails, or doesn't stop in time.
#[inline(never)]
pub fn serve(
    config: &Config,
    credentials: Credentials,
    start_extension: Option<StartExtension>,
    on_bound: OnBound,
) -> LocalBoxFuture<'_, anyhow::Result<()>> {
    // Boxed and never inlined, so that this large future is compiled here and not in the calling crate.
    Box::pin(run(config, credentials, start_extension, on_bound))
}

async fn run(
    config: &Config,
    credentials: Credentials,
    start_extension: Option<StartExtension>,
    on_bound: OnBound,
) -> anyhow::Result<()> {
    credentials.log_warnings(config);
    raise_file_limit();
    let stop = watch_stop_signals()?;
    let upgrade_signal = signal(SignalKind::user_defined2())?;
    let starting = Process::start(config, Arc::new(credentials), start_extension, on_bound);
    let Some(started) = stop.run_until_cancelled(starting).await else {
        return Ok(());
    };
    let mut process = started?;
    let served = process.serve(&stop, upgrade_signal).await;
    let stopped = process.end(stop).await;
    served.and(stopped)
}

/// Which process has the node.
enum Owner {
    ThisProcess,
    /// The successor serves, and receives this process's live state through the writer.
    Successor(LiveStateWriter),
}

/// A running node, and everything needed to hand it over or to restart it.
struct Process<'a> {
    config: &'a Config,
    credentials: Arc<Credentials>,
    start_extension: Option<StartExtension>,
    running: RunningNode,
    /// Shared by two futures of [`Self::drain`]: one closes the client ports, and the other offers the open ports.
    sockets: RefCell<Sockets>,
    /// Accepts the connections of successors.
    successors: SuccessorListener,
    owner: Owner,
    /// After a handover, this process also waits for its own predecessor, which may still be responding.
    predecessor_exit: Option<ProcessExit>,
    /// Earlier instances of the node, which finish their responses.
    retiring: JoinSet<()>,
}

impl<'a> Process<'a> {
    async fn start(
        config: &'a Config,
        credentials: Arc<Credentials>,
        start_extension: Option<StartExtension>,
        on_bound: OnBound,
    ) -> anyhow::Result<Self> {
        let StartResources { listeners, sockets, predecessor, live_state } = take_over_or_bind(config).await?;
        if let Some(path) = &config.settings.addr_file {
            listeners.bound.write_to(path)?;
        }
        on_bound(config, &listeners.bound);
        let predecessor_exit = predecessor.as_ref().and_then(Predecessor::watch_exit);
        let running =
            RunningNode::start_with(config, listeners, Arc::clone(&credentials), start_extension, live_state).await?;
        let successors = SuccessorListener::listen(config).await;
        if let Some(predecessor) = predecessor {
            take_over_when_ready(&running, predecessor).await?;
        } else {
            let started = wait_for_start(running.health.readiness());
            tokio::spawn(async {
                started.await;
                systemd::notify_ready();
            });
        }
        let sockets = RefCell::new(sockets);
        Ok(Self {
            config,
            credentials,
            start_extension,
            running,
            sockets,
            successors,
            owner: Owner::ThisProcess,
            predecessor_exit,
            retiring: JoinSet::new(),
        })
    }

    fn owns_node(&self) -> bool {
        matches!(self.owner, Owner::ThisProcess)
    }

    /// Serves until a successor takes over, the node fails, or the node has drained after `stop`.
    async fn serve(&mut self, stop: &CancellationToken, mut upgrade_signal: Signal) -> anyhow::Result<()> {
        while self.owns_node() {
            let node = self.running.node.clone();
            let extension = self.running.extension.clone();
            tokio::select! {
                () = stop.cancelled() => {
                    self.drain().await;
                    break;
                }
                error = node.exit_required() => return Err(error.into()),
                error = self.running.server_ended() => return Err(error),
                lost_voters = node.recovery_requested() => self.recover(&lost_voters, stop).await?,
                () = node.rejoin_required() => self.rejoin(stop).await?,
                _ = upgrade_signal.recv() => match spawn_successor() {
                    Ok(()) => tracing::info!("SIGUSR2: starting a successor"),
                    Err(error) => tracing::error!(%error, "SIGUSR2: can't start a successor"),
                },
                successor = self.successors.accept(self.config, &node, extension.as_deref(), &self.sockets) => {
                    self.hand_over(successor).await;
                    if self.owns_node() && !stop.is_cancelled() {
                        self.take_back(stop).await;
                    }
                }
            }
        }
        Ok(())
    }

    /// Begins to stop, and waits for the responses of the extension. A successor may still take over. If that
    /// fails, the stop resumes: its steps can be repeated, and their deadlines count from the first attempt.
    async fn drain(&mut self) {
        tracing::info!("stopping");
        systemd::notify_stopping(self.config.stop_timeout());
        while self.owns_node() {
            // The node stops in any case, so its extension sets no conditions for a successor.
            let successor = tokio::select! {
                () = drain_instance(&self.running, self.config, &self.sockets) => return,
                successor = self.successors.accept(self.config, &self.running.node, None, &self.sockets) => successor,
            };
            self.hand_over(successor).await;
        }
    }

    async fn release_data_dir(&mut self) -> anyhow::Result<()> {
        match tokio::time::timeout(RELEASE_TIMEOUT, self.running.release_data_dir()).await {
            Ok(result) => result,
            Err(_elapsed) => bail!("its files were not closed within {RELEASE_TIMEOUT:?}"),
        }
    }

    /// Releases the data directory, and waits until the successor serves and becomes the [`Owner`]. After a failure,
    /// this process listens for successors again, and the directory stays released.
    async fn hand_over(&mut self, successor: Successor) {
        if let Err(error) = self.release_data_dir().await {
            let error = error_chain(&*error);
            tracing::error!(error, "the upgrade failed: can't release the data directory");
            successor.refuse(error).await;
            self.listen_after_failed_upgrade().await;
            return;
        }
        match successor.hand_over(self.running.updates_for_successor()).await {
            Ok(writer) => {
                tracing::info!("the successor serves; finishing the open connections");
                self.owner = Owner::Successor(writer);
            }
            Err(error) => {
                tracing::error!(%error, "the upgrade failed: see the log of the successor");
                self.listen_after_failed_upgrade().await;
            }
        }
    }

    /// Waits for the failed successor to unlock the data directory, then listens for the next one.
    async fn listen_after_failed_upgrade(&mut self) {
        let data_dir = self.config.settings.data_dir.clone();
        // The task fails only if it panics, which the panic hook logs.
        _ = tokio::task::spawn_blocking(move || wait_until_unlocked(data_dir)).await;
        self.successors = SuccessorListener::listen(self.config).await;
    }

    /// Starts the node again after a failed upgrade. If that fails too, the old instance goes on serving from memory.
    async fn take_back(&mut self, stop: &CancellationToken) {
        match self.start_ready_instance(stop).await {
            Ok(running) => {
                self.replace_instance(running, stop);
                tracing::info!("took the data directory back");
            }
            Err(error) => tracing::error!(
                error = %error_chain(&*error),
                "can't take the data directory back: this process serves from memory, but writes fail until a \
                 successor is started"
            ),
        }
    }

    /// Recovers the data directory, and starts the node again whatever the result. Lookups are answered meanwhile.
    async fn recover(&mut self, lost_voters: &[String], stop: &CancellationToken) -> anyhow::Result<()> {
        self.release_data_dir().await.context("can't release the data directory")?;
        match self.running.node.recover_data_dir(lost_voters).await {
            Ok(done) => {
                tracing::warn!(entries = done.entries, "recovered this node as cluster {:032x}", done.cluster_id)
            }
            Err(error) => tracing::error!(%error, "the recovery failed"),
        }
        let running = self.start_ready_instance(stop).await?;
        self.replace_instance(running, stop);
        Ok(())
    }

    /// Moves the files aside, and starts the node again with an empty disk. The ports stay open meanwhile.
    async fn rejoin(&mut self, stop: &CancellationToken) -> anyhow::Result<()> {
        self.release_data_dir().await.context("can't release the data directory")?;
        let kept = self.running.node.move_files_aside().await.context("can't move the files aside")?;
        tracing::warn!(kept = %kept.display(), "moved the files aside, and rejoining with an empty disk");
        let running = self.start_instance().await?;
        // The former instance is unready too, and its index is outdated.
        running.lifecycle.accepting.begin();
        self.replace_instance(running, stop);
        Ok(())
    }

    fn replace_instance(&mut self, running: RunningNode, stop: &CancellationToken) {
        let former = std::mem::replace(&mut self.running, running);
        // The former instance can't write, so it must stop accepting now, not only when its task first runs.
        former.lifecycle.accepting.hand_over();
        // Only the last instance waits for the predecessor, in `end`.
        let predecessor_exit = None;
        self.retiring.spawn(former.retire(self.config.stop_timeout(), stop.clone(), predecessor_exit));
    }

    /// Starts a new instance of the node in this process, with the same ports and the current settings.
    async fn start_instance(&self) -> anyhow::Result<RunningNode> {
        let config = self.running.current_config.load_full();
        let (listeners, _duplicates) = Listeners::inherit(&config, &mut self.sockets.borrow().clone())?;
        let live_state = Some(self.running.updates_for_successor());
        RunningNode::start_with(&config, listeners, Arc::clone(&self.credentials), self.start_extension, live_state)
            .await
    }

    /// Starts a new instance, which accepts connections once it is ready, or after [`READY_TIMEOUT`].
    async fn start_ready_instance(&self, stop: &CancellationToken) -> anyhow::Result<RunningNode> {
        let running = self.start_instance().await?;
        let mut readiness = running.health.readiness();
        tokio::select! {
            _ = tokio::time::timeout(READY_TIMEOUT, readiness.wait_for(|state| *state == Readiness::Ready)) => {}
            () = stop.cancelled() => {}
        }
        running.lifecycle.accepting.begin();
        Ok(running)
    }

    /// Stops the node, or finishes its connections after a handover. Then waits for the earlier instances.
    async fn end(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        drop(self.sockets);
        self.successors.hold_until_exit();
        let timeout = self.config.stop_timeout();
        if let Owner::Successor(writer) = self.owner {
            self.running.retire(timeout, stop, self.predecessor_exit).await;
            writer.finish().await;
        } else {
            self.running.stop(timeout).await?;
            // After a failure, no signal has told the earlier instances to end.
            stop.cancel();
        }
        while self.retiring.join_next().await.is_some() {}
        Ok(())
    }
}

/// Begins to accept connections once this process is as ready as its predecessor was, and serves the same models.
/// The wait for readiness needs no timeout, because the predecessor kills a successor that takes too long.
async fn take_over_when_ready(running: &RunningNode, predecessor: Predecessor) -> anyhow::Result<()> {
    let mut readiness = running.health.readiness();
    tokio::select! {
        _ = readiness.wait_for(|state| *state == Readiness::Ready) => {}
        () = wait_for_start(running.health.readiness()), if !predecessor.was_ready => {}
        () = predecessor.disconnected() => {}
        () = running.node.rejoin_required() => bail!("the data directory is damaged or outdated"),
        failure = running.node.failed() => bail!(failure),
    }
    tokio::select! {
        served = wait_for_models(running, &predecessor.models) => served?,
        () = predecessor.disconnected() => {}
    }
    running.lifecycle.accepting.begin();
    // systemd must know the new main process before the previous one exits.
    systemd::notify_ready();
    predecessor.announce_serving().await;
    Ok(())
}

/// Waits for a limited time until this process has a healthy engine for each model.
async fn wait_for_models(running: &RunningNode, models: &[String]) -> anyhow::Result<()> {
    let missing_model = |status: UpgradeStatus| models.iter().find(|model| !status.models.contains(*model));
    running.wait_for_upgrade_status(MODELS_TIMEOUT, |status| missing_model(status).is_none()).await;
    if let Some(missing) = missing_model(running.upgrade_status()) {
        bail!(
            "the running process serves {missing:?}, but this one has no healthy engine for it: check the engines and \
             the engine key in its settings, or remove the model's engines before the upgrade"
        );
    }
    Ok(())
}

/// Announces the stop, gives a successor time to connect, closes the client ports, and waits for the responses.
async fn drain_instance(running: &RunningNode, config: &Config, sockets: &RefCell<Sockets>) {
    let timeout = config.stop_timeout();
    running.announce_stop(timeout).await;
    if config.is_standalone() {
        wait_for_successor(running, timeout).await;
    }
    sockets.borrow_mut().close_client_ports();
    running.drain(timeout).await;
}

/// Waits while a stopping node should keep its ports open for a successor: for at most a fifth of `stop_timeout`.
async fn wait_for_successor(running: &RunningNode, stop_timeout: Duration) {
    let time_left = |wait: Duration| wait.min(stop_timeout / 5).saturating_sub(running.stopping_for());
    tokio::time::sleep(time_left(SUCCESSOR_WAIT)).await;
    running.wait_for_upgrade_status(time_left(BUSY_SUCCESSOR_WAIT), |status| !status.is_busy).await;
}

/// Blocks until no process has the lock of a data directory, but at most for [`UNLOCK_TIMEOUT`].
fn wait_until_unlocked(data_dir: PathBuf) {
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    loop {
        let is_locked = matches!(DataDir::open(&data_dir), Err(DataDirError::InUse { .. }));
        // Sleeps even if the lock is free, because the exiting process may still have other files open.
        std::thread::sleep(SAMPLE_INTERVAL);
        if !is_locked || Instant::now() >= deadline {
            return;
        }
    }
}

/// Returns a token that the first SIGTERM or SIGINT cancels. The second one ends the process.
fn watch_stop_signals() -> std::io::Result<CancellationToken> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = CancellationToken::new();
    let requested = stop.clone();
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if requested.is_cancelled() {
                tracing::warn!("second signal, exiting immediately");
                prefixd_net::log_writer::flush_standard_streams();
                std::process::exit(EXIT_SECOND_SIGNAL);
            }
            requested.cancel();
        }
    });
    Ok(stop)
}

/// Raises the limit of open files to the hard limit. The usual 1,024 are enough for a few hundred callers only.
pub fn raise_file_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::debug!(%error, "can't raise the limit of open files");
    }
}

//! The running Raft instance of this node.
//!
//! There is at most one at a time. It ends when the log fails on a full disk, and another one starts over the same
//! index once the log is open again (see [`crate::disk::log_recovery`]).

use crate::config::Timing;
use crate::consensus::log_store::RaftLog;
use crate::consensus::peer_link::Network;
use crate::consensus::state_machine::StateMachine;
use crate::transport::peer_identity::PeerIdentity;
use crate::types::TypeConfig;
use arc_swap::ArcSwapOption;
use openraft::ConfigError;
use openraft::error::RaftError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Maximum number of log entries in one AppendEntries request, in addition to the limit in bytes.
const MAX_APPEND_ENTRIES: u64 = 1_024;
/// Time limit for each phase of a stop: openraft's shutdown, and then the wait until no task uses the index.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// openraft's handle with this crate's types.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The reason why a Raft instance didn't start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartRaftError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("can't align the log with the snapshot: {0}")]
    Log(#[source] std::io::Error),
    #[error(transparent)]
    Raft(#[from] Box<RaftError<TypeConfig, ConfigError>>),
}

/// Tasks of a stopped instance were still running after [`STOP_TIMEOUT`].
#[derive(Debug, thiserror::Error)]
#[error("a stopped Raft instance does not release the index")]
pub(crate) struct StopTimedOut;

/// A running Raft instance, and this node's identity in it.
#[derive(Clone)]
pub(crate) struct RunningRaft {
    pub(crate) me: Arc<PeerIdentity>,
    pub(crate) raft: Raft,
}

/// Starts and stops Raft instances, and holds the running instance.
#[derive(Default)]
pub(crate) struct RaftInstance {
    current: ArcSwapOption<RunningRaft>,
    started: Notify,
    /// Stops the tasks of the latest instance, even if its start has failed.
    stop_signal: Mutex<watch::Sender<bool>>,
}

impl RaftInstance {
    pub(crate) fn current(&self) -> Option<RunningRaft> {
        self.current.load().as_ref().map(|current| current.as_ref().clone())
    }

    /// Waits until an instance runs, and returns it.
    pub(crate) async fn wait_until_running(&self) -> RunningRaft {
        loop {
            let started = self.started.notified();
            if let Some(current) = self.current() {
                return current;
            }
            started.await;
        }
    }

    /// Starts Raft with the current log and index. Any earlier instance must have been stopped.
    pub(crate) async fn start(
        &self,
        timing: &Timing,
        network: Network,
        log: RaftLog,
        mut machine: StateMachine,
    ) -> Result<Raft, StartRaftError> {
        let me = network.me.clone();
        *self.stop_signal.lock() = machine.state.begin_instance();
        let config = Arc::new(config(timing).validate()?);
        let raft = Raft::new(me.node_id, config, network, log, machine).await.map_err(Box::new)?;
        self.current.store(Some(Arc::new(RunningRaft { me, raft: raft.clone() })));
        self.started.notify_waiters();
        Ok(raft)
    }

    /// Stops the instance. Afterwards none of its tasks touches the index or the log.
    pub(crate) async fn stop(&self) -> Result<(), StopTimedOut> {
        if let Some(current) = self.current.swap(None) {
            let raft = &current.raft;
            let shutdown = tokio::time::timeout(STOP_TIMEOUT, raft.shutdown()).await.map_err(|_| StopTimedOut)?;
            if let Err(error) = shutdown {
                // The failure of the log, which has stopped Raft, was already reported.
                tracing::debug!(%error, "Raft had already stopped");
            }
        }
        let stop_signal = std::mem::take(&mut *self.stop_signal.lock());
        stop_signal.send_replace(true);
        tokio::time::timeout(STOP_TIMEOUT, stop_signal.closed()).await.map_err(|_| StopTimedOut)
    }
}

/// Returns openraft's configuration.
pub(crate) fn config(timing: &Timing) -> openraft::Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: "prefixd".into(),
        heartbeat_interval: millis(timing.heartbeat),
        // Appends that a follower has just acknowledged replace a heartbeat.
        heartbeat_min_interval: Some(millis(timing.heartbeat / 2)),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        max_payload_entries: MAX_APPEND_ENTRIES,
        // This crate's own background task triggers snapshots and purges, because it counts bytes as well as entries.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A leader without a quorum falls silent, so that its remaining followers can vote. This is the shortest pause
        // that openraft allows: a lease and an election timeout.
        quorum_loss_probe_interval: Some(millis(timing.election_max * 2)),
        // Followers receive entries while the leader's own disk still writes them. A leader that resumed its old term
        // after a restart could therefore reuse a log index of that term for a different entry.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
}

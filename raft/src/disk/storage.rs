//! What the tasks of a running node share about its disk: the log, the snapshots, and their counters for the status.

use crate::consensus::instance::{Raft, StartRaftError};
use crate::consensus::log_store::CurrentLog;
use crate::consensus::peer_link::Network;
use crate::consensus::state_machine::StateMachine;
use crate::context::Context;
use crate::disk::log_callbacks::LogCallbacks;
use crate::transport::disk_history::DiskState;
use crate::transport::limits::call_timeout;
use crate::transport::peer_identity::PeerIdentity;
use prefixd_net::failures::Operation;
use prefixd_storage::{LogOptions, LogPos, SnapshotStore};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio_util::sync::CancellationToken;

/// The log and the snapshots of a node.
pub(crate) struct Storage {
    pub(crate) context: Arc<Context>,
    /// Number of starts with this data directory.
    pub(crate) incarnation: AtomicU64,
    /// Links the files of the log to each other.
    pub(crate) store_uuid: u128,
    pub(crate) log: CurrentLog,
    pub(crate) log_callbacks: LogCallbacks,
    /// Set when the log is first opened. A node that was started on a full disk waits for it.
    pub(crate) log_opened: Latch,
    pub(crate) snapshots: Arc<SnapshotStore>,
    /// Number of invalid snapshots that were set aside at the start.
    pub(crate) snapshots_set_aside: u64,
    /// Held while a snapshot is received: there is one at a time.
    pub(crate) receive_lock: tokio::sync::Mutex<()>,
    /// The attempts to receive a snapshot.
    pub(crate) receiving: Operation,
    /// Seeds the hash tables of the index.
    pub(crate) hash_seed: u64,
    /// Highest log index that this process knew to be committed.
    pub(crate) highest_committed: AtomicU64,
    /// True while files that were moved aside need the attention of an operator.
    pub(crate) has_moved_files: AtomicBool,
    /// See [`crate::NodeStatus::log_growth`].
    pub(crate) log_growth: Gauge,
}

/// A flag that is set once, and that tasks can wait for.
#[derive(Default)]
pub(crate) struct Latch(CancellationToken);

impl Latch {
    pub(crate) fn set(&self) {
        self.0.cancel();
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.is_cancelled()
    }

    pub(crate) async fn wait(&self) {
        self.0.cancelled().await;
    }
}

/// A measurement that tasks share without a lock.
#[derive(Default)]
pub(crate) struct Gauge(AtomicU64);

impl Gauge {
    pub(crate) fn set(&self, value: f64) {
        self.0.store(value.to_bits(), Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> f64 {
        f64::from_bits(self.0.load(Ordering::Relaxed))
    }
}

impl Storage {
    pub(super) fn log_options(&self) -> LogOptions {
        self.log_callbacks.options(self.store_uuid, &self.context.config.limits)
    }

    /// Starts a Raft instance over the log and the applied state as they are now.
    pub(crate) async fn start_raft(&self, me: Arc<PeerIdentity>) -> Result<Raft, StartRaftError> {
        let context = &self.context;
        let timing = &context.config.timing;
        let machine = StateMachine {
            state: context.state.clone(),
            snapshots: self.snapshots.clone(),
            cluster_id: me.cluster_id,
            hash_seed: self.hash_seed,
            failures: context.failures.clone(),
        };
        let network = Network {
            me,
            dialer: context.dialer.clone(),
            call_timeout: call_timeout(timing),
            unreachable: Arc::default(),
            disk_history: context.disk_history.clone(),
            snapshots: self.snapshots.clone(),
        };
        let mut log = self.log.current();
        if let Some(snapshot) = self.snapshot_pos() {
            log.align_with_snapshot(snapshot).await.map_err(StartRaftError::Log)?;
        }
        context.raft.start(timing, network, log, machine).await
    }

    /// Position of the newest snapshot that the applied state has reached. A received snapshot is on disk before it is
    /// applied.
    pub(crate) fn snapshot_pos(&self) -> Option<LogPos> {
        let applied_index = self.context.state.published.summary().applied.map_or(0, |pos| pos.index);
        let generations = self.snapshots.generations();
        let positions = generations.iter().filter_map(|generation| generation.manifest().last);
        positions.filter(|pos| pos.index <= applied_index).max_by_key(|pos| pos.index)
    }

    /// Log index of [`Storage::snapshot_pos`].
    pub(crate) fn snapshot_index(&self) -> Option<u64> {
        self.snapshot_pos().map(|pos| pos.index)
    }

    /// Log index of the second newest snapshot, if there is one.
    pub(crate) fn previous_snapshot_index(&self) -> Option<u64> {
        let generations = self.snapshots.generations();
        let [_newest, previous, ..] = generations.as_slice() else { return None };
        previous.manifest().last.map(|pos| pos.index)
    }

    /// Log index of the last purged entry, if there is one.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.log.store().state().purged.map(|pos| pos.index)
    }

    /// Like [`Storage::disk_state`], but before Raft starts, when the peers also check the vote and the log.
    pub(crate) fn disk_state_at_start(&self, node_id: u64) -> DiskState {
        DiskState { is_starting: true, ..self.disk_state(node_id) }
    }

    /// State of this disk while Raft runs, from which the peers can tell whether it is an outdated copy.
    pub(crate) fn disk_state(&self, node_id: u64) -> DiskState {
        let log = self.log.store().state();
        DiskState {
            node_id,
            incarnation: self.incarnation.load(Ordering::Relaxed),
            start_id: self.context.start_id,
            vote_term: log.vote.map_or(0, |vote| vote.term),
            // Applied entries may be only in a snapshot, which is on this disk too.
            last: log.last.max(self.context.state.published.summary().applied),
            is_starting: false,
        }
    }
}

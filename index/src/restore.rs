//! The commands that restore a backup into a running cluster. A restore is a sequence of numbered steps, so that a
//! repeated or late step changes nothing. The index is valid after each step.

use crate::engine::{EngineState, RegisteredEngine};
use crate::period;
use crate::rows::{EntryPage, StatsRow};
use serde::{Deserialize, Serialize};

/// One command of a restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreStep {
    /// Random id of the restore.
    pub id: u64,
    /// Number of the step, from 0.
    pub number: u64,
    /// What the step does.
    pub action: RestoreAction,
}

/// Content of a [`RestoreStep`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RestoreAction {
    /// Begins a restore.
    Begin {
        /// Id of the last restore, finished or not. The step is ignored if another restore has begun since.
        previous: Option<u64>,
    },
    /// Adds the engines that have neither a registration nor entries. Their producers must register again, which
    /// clears their replicas.
    Engines(Vec<(RegisteredEngine, EngineState)>),
    /// Adds the stats of the replicas that have none.
    Stats(Vec<StatsRow>),
    /// Adds the entries that are missing, haven't expired, and fit within the cap and the quotas.
    Entries(EntryPage),
    /// Marks the restore as finished.
    End,
}

/// State of the last restore. Like the sessions, it isn't part of the digest.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// Id of the restore.
    pub id: u64,
    /// Number of the last step that was applied.
    pub last_step: u64,
    /// Cluster time of that step in microseconds.
    pub updated_us: u64,
    /// Number of entries that the restore has added.
    pub entries: u64,
    /// True after [`RestoreAction::End`].
    pub is_finished: bool,
}

/// Returns the cluster time at which a saved entry was last known to exist. For the entry of a registered engine, which
/// reports its evictions, that is the time of the backup.
pub fn last_known_us(last_seen_us: u64, backup_us: u64) -> u64 {
    if period::is_registered(last_seen_us) { backup_us } else { last_seen_us }
}

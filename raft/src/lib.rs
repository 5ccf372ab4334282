//! Replication of the index with Raft; the only crate that uses openraft. It batches submitted deltas into log entries,
//! commits them on a quorum's disks, applies them to the index of every node, and manages the membership.
//!
//! Each module may import those below it in this list, never those above:
//!
//! - `node`: the public [`Node`], its start, stop and background tasks, and the services of the node port
//! - `health`: readiness and status
//! - `disk`: full, stalled and damaged disks
//! - `recovery`: backups, and a new cluster from a surviving disk
//! - `write`: batching, routing to the leader, proposing
//! - `membership`: bootstrap, joining, removal and changes by operators
//! - `context`: what the modules above share
//! - `election`: when to hold an election, and who stands for it
//! - `consensus`: the implementations of openraft's traits
//! - `state`: the thread that owns the index, snapshots, and cluster time
//! - `transport`: channels to peers
//! - `invariants`: the assertions that protect acknowledged writes
//! - `entry_codec`: the encoding of log entries
//! - `environment`: tasks, threads, the network and the disk, which the simulation replaces

#![cfg_attr(
    test,
    expect(clippy::disallowed_methods, reason = "tests outside of the simulation use the real environment")
)]

mod cluster_id;
mod config;
mod consensus;
mod context;
mod disk;
mod disk_space;
mod election;
mod entry_codec;
mod environment;
pub mod finding_codes;
mod health;
mod invariants;
mod member;
mod membership;
mod node;
mod node_status;
pub mod producer_names;
mod recovery;
mod retry;
mod runtime;
mod state;
mod transport;
mod types;
mod write;

pub use config::{BootstrapMode, Limits, NodeConfig, Peer, Timing};
pub use context::fatal_error::FatalError;
pub use context::staleness::UNKNOWN_STALE_MS;
pub use entry_codec::{FEATURE_MAX, decode_command, encode_command};
pub use member::Member;
pub use membership::change_rules::MAX_MEMBERS;
pub use node::Node;
pub use node::admin_extension::AdminExtension;
pub use node::live_channel::{MemberCallError, OtherMembers};
pub use node::recovery::NodeRecoveryError;
pub use node::start::StartError;
pub use node::stop::{NODE_STOP_TIMEOUT, ReleaseError};
pub use node_status::{DiskCondition, Histogram, NodeStatus, Role, WriteMetrics};
pub use recovery::assessment::{PeerLiveness, RecoveryAssessment};
pub use recovery::{backup, recover};
pub use state::change_history::{EntryChanges, HistoryPage};
pub use state::dropped_reports::Producer;
pub use transport::peer_error::PeerError;
pub use write::early_acks::{EarlyAck, MAX_OPEN_TIME};
pub use write::error::SubmitError;
pub use write::timeline::Timeline;

#[cfg(test)]
#[expect(clippy::panic, reason = "a test that cannot go on panics")]
mod fixture_tests;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod test_nodes;
#[cfg(test)]
mod tests;

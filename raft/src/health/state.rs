//! The state of [`Health`]. The other modules of this folder implement its methods.

use crate::context::Context;
use crate::disk::storage::Storage;
use crate::health::outcomes::Outcomes;
use crate::health::readiness_tracker::ReadinessTracker;
use crate::membership::state::MembershipState;
use crate::write::path::WritePath;
use crate::write::refusal::RefusalRules;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::time::Instant;

/// The readiness tracker, with the time from which its observations count.
pub(super) struct StartedTracker {
    pub(super) tracker: ReadinessTracker,
    pub(super) raft_started_at: Instant,
}

/// Determines the readiness and the status of a node.
pub(crate) struct Health {
    pub(super) context: Arc<Context>,
    pub(super) membership: Arc<MembershipState>,
    pub(super) write: Arc<WritePath>,
    pub(super) storage: Arc<Storage>,
    /// `None` until Raft has started.
    pub(super) tracker: Mutex<Option<StartedTracker>>,
    /// `None` until Raft has started.
    pub(super) refusal_rules: Mutex<Option<RefusalRules>>,
    pub(crate) outcomes: Mutex<Outcomes>,
    /// Number of leader changes since the start.
    pub(crate) leader_changes: AtomicU64,
    /// Number of [pauses](super::stall_detector) of this process since the start.
    pub(super) process_stalls: AtomicU64,
}

impl Health {
    pub(crate) fn new(membership: Arc<MembershipState>, write: Arc<WritePath>, storage: Arc<Storage>) -> Self {
        Self {
            context: membership.context.clone(),
            membership,
            write,
            storage,
            tracker: Mutex::default(),
            refusal_rules: Mutex::default(),
            outcomes: Mutex::default(),
            leader_changes: AtomicU64::default(),
            process_stalls: AtomicU64::default(),
        }
    }
}

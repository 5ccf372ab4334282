//! Starts an election earlier than openraft's timer would.
//!
//! Liveness doesn't depend on this module: openraft elects a leader on its own. However, it always waits for the old
//! leader's lease and a random timeout, even if that leader has crashed. Probes shorten the wait:
//!
//! 1. Each follower *probes* its leader. It is *leaderless* if two probes in a row fail, if the leader says that it
//!    doesn't lead, or if no answer or no heartbeat arrives in time. A leader without a quorum is leaderless too.
//! 2. A leaderless voter probes all voters. It is a *candidate* if a quorum is leaderless, and no log
//!    in that quorum is longer than its own. Unlike a candidate in Raft, it has not raised its term yet.
//! 3. Each leaderless voter names the candidate with the longest log as its *nominee*. A candidate that a quorum
//!    names starts an election, in which leaderless voters ignore the old leader's lease.
//!
//! Early elections preserve liveness. A node starts at most two until it knows a leader again. The winner has working
//! connections to and from the quorum that named it, so that quorum has no reason to replace it.
//!
//! Early elections are safe, because openraft still decides each vote by the term and the log. Ignoring the lease would
//! only break lease-based reads, which prefixd doesn't use.
//!
//! A node whose own disk is slow delays openraft's timer, up to a fixed limit, so that it doesn't interrupt the writes
//! of an election. A leader whose disk stalls transfers its leadership.

pub(crate) mod probe;
pub(crate) mod rules;

use parking_lot::Mutex;
use rules::Leaderless;
use tokio::sync::Notify;

/// The state that the task of the elections shares with the node port.
#[derive(Default)]
pub(crate) struct ElectionState {
    /// Set while this node has lost its leader.
    pub(crate) leaderless: Mutex<Option<Leaderless>>,
    /// Notified by [`Self::report_broken_connection`].
    pub(crate) connection_broken: Notify,
}

impl ElectionState {
    /// True if this node has lost its leader. It then votes although the leader's lease hasn't expired.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.leaderless.lock().is_some()
    }

    /// Makes the task probe the leader at once.
    pub(crate) fn report_broken_connection(&self) {
        self.connection_broken.notify_one();
    }
}

//! Takes a node whose disk can't be trusted out of Raft. [`crate::membership::rejoin`] decides when it returns.

use crate::context::Context;
use crate::context::fatal_error::FatalError;

/// Advice for a node that can't rejoin by itself.
pub(crate) const ADVICE_WITHOUT_PEERS: &str = "This node has no --peers through which it could rejoin. Stop it, and \
    move its data directory away, which may be the only copy. Then start it with the other nodes of its cluster in \
    --peers. If there are none, start it as before, and run `prefixd ctl restore` if you have a backup";

/// Advice for a node that waits to rejoin.
const ADVICE_WITH_PEERS: &str = "This node keeps its files, and rejoins empty once it finds a quorum of its cluster \
    through --peers or --members. Start these nodes, or run `prefixd ctl recover --yes` on a node with an intact disk. \
    To join another cluster, or to create one for `prefixd ctl restore`, move this data directory away";

/// A disk that is damaged, outdated or of a replaced cluster.
#[derive(Clone, Debug)]
pub(crate) struct UntrustedDisk {
    /// The explanation for the operator.
    pub(crate) reason: String,
    /// The cluster that the node should rejoin; `None` if its files don't tell.
    pub(crate) cluster_id: Option<u128>,
}

impl UntrustedDisk {
    /// A disk of `cluster_id` that `peer` rejects as an outdated copy.
    pub(crate) fn outdated(cluster_id: u128, peer: &str, evidence: &str) -> Self {
        Self { reason: format!("{peer} rejects this node's data directory: {evidence}"), cluster_id: Some(cluster_id) }
    }

    /// Describes the problem, and what ends it.
    pub(crate) fn describe(&self) -> String {
        format!("{}. {ADVICE_WITH_PEERS}", self.reason)
    }
}

impl Context {
    /// Stops using the disk: Raft stops, and the node becomes unready. A node that can't rejoin fails instead. Only the
    /// first call has an effect.
    pub(crate) fn stop_using_disk(&self, disk: UntrustedDisk) {
        if !self.config.can_rejoin() {
            self.fail(FatalError::Other(format!("{}. {ADVICE_WITHOUT_PEERS}", disk.reason)));
            return;
        }
        let problem = disk.describe();
        if self.untrusted_disk.set(disk).is_ok() {
            self.waiting.send_replace(Some(problem.clone()));
            self.disk_space.set_unusable(problem);
        }
    }

    /// Stops using a disk with the committed log entry `index`, which the leader lacks.
    pub(crate) fn stop_using_disk_ahead_of_leader(&self, index: u64) {
        let reason = format!(
            "the leader lacks the committed log entry {index}: some nodes have run with old copies of their disks, so \
             this node's files may have the only copy of some writes. Before a recovery, find out which nodes these \
             are: see \"Copies of volumes\" in docs/operate-a-cluster.md"
        );
        self.stop_using_disk(UntrustedDisk { reason, cluster_id: self.identity.get().map(|me| me.cluster_id) });
    }
}

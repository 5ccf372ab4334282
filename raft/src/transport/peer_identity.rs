//! Identity of this node in its calls to peers.

use prefixd_proto::node as wire;
use std::sync::atomic::{AtomicU32, Ordering};

/// Identity of this node as a member of a cluster.
#[derive(Debug)]
pub(crate) struct PeerIdentity {
    pub(crate) cluster_id: u128,
    pub(crate) node_id: u64,
    /// Feature level of the cluster as applied on this node.
    pub(crate) feature_level: AtomicU32,
    /// Highest feature level that this node supports.
    pub(crate) feature_max: u32,
}

impl PeerIdentity {
    /// True if the cluster id of a message is the id of this node's cluster.
    pub(crate) fn is_in_cluster(&self, cluster_id: &[u8]) -> bool {
        cluster_id == self.cluster_id.to_be_bytes()
    }

    /// Header of a call to the node with the id `to`.
    pub(crate) fn header(&self, to: u64) -> wire::PeerHeader {
        wire::PeerHeader {
            cluster_id: self.cluster_id.to_be_bytes().to_vec().into(),
            from: self.node_id,
            to,
            feature_level: self.feature_level.load(Ordering::Relaxed),
            feature_max: self.feature_max,
        }
    }
}

//! Members of a cluster, the size of their quorum, and the choice of the next leader.

/// No disk has this id. It is what protobuf decodes when a message omits the id.
pub(crate) const MISSING_NODE_ID: u64 = 0;

/// A member of a cluster. It is identified by its disk, so a node that loses its disk returns as a new member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Id of the disk; never 0.
    pub node_id: u64,
    /// Name of the node. Two members share a name only while a new disk replaces a lost one.
    pub name: String,
    /// host:port of the node port as announced; a peer list overrides it. See [`Member::has_addr`].
    pub addr: String,
    /// False for a learner.
    pub voter: bool,
}

impl Member {
    /// False for an initial member until a leader has recorded its address. The log stores a missing one as `""`.
    pub fn has_addr(&self) -> bool {
        !self.addr.is_empty()
    }
}

/// Number of voters that make a quorum of `voters`.
pub fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Chooses the next leader from pairs of a node id and the end of its log. The longest log wins, and then the highest
/// id.
pub(crate) fn choose_next_leader<End: Ord>(nodes: impl IntoIterator<Item = (u64, End)>) -> Option<u64> {
    let (_, id) = nodes.into_iter().map(|(id, end)| (end, id)).max()?;
    Some(id)
}

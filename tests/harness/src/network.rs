//! Faults of the network between nodes, made by a TCP proxy or by network namespaces.

/// The network between the nodes of one cluster.
pub trait Network {
    /// Number of nodes.
    fn size(&self) -> usize;

    /// Stops everything that node `from` sends to node `to`. The other direction stays open.
    fn cut(&self, from: usize, to: usize);

    /// Ends all faults.
    fn heal(&self);

    /// Bytes carried so far between all nodes. Nothing is delivered before it is counted.
    fn carried_bytes(&self) -> u64;

    /// Number of chunks or packets that faults have affected so far.
    fn affected(&self) -> u64;

    /// Cuts both directions between these nodes and all others.
    fn isolate(&self, nodes: &[usize]) {
        for node in nodes {
            for other in (0..self.size()).filter(|other| !nodes.contains(other)) {
                self.cut(*node, other);
                self.cut(other, *node);
            }
        }
    }
}

//! The state behind the HTTP ports. The ports open before the node has loaded its index, so their handlers receive a
//! [`LoadedNode`] later, through a `OnceLock`.

use crate::extension::Extension;
use crate::health::HealthSampler;
use prefixd_raft::Node;
use prefixd_tokenizer::Tokenizers;
use prometheus_client::registry::Registry;
use std::sync::Arc;

/// The parts of a node that the HTTP ports use.
pub struct LoadedNode {
    /// The Raft node.
    pub node: Node,
    /// Readiness of the node.
    pub health: Arc<HealthSampler>,
    /// Metrics of the node.
    pub registry: Registry,
    /// The node's own tokenizers.
    pub tokenizers: Arc<Tokenizers>,
    /// The extension of the node, if it has one.
    pub extension: Option<Arc<dyn Extension>>,
}

//! The state behind the HTTP ports. The ports open before the node has loaded its index, so their handlers receive a
//! [`LoadedNode`] later, through a `OnceLock`.

use crate::extension::{Chooser, Extension};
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
    /// The part of the extension that runs without settings, if the node has one.
    pub chooser: Option<Arc<dyn Chooser>>,
    /// The rest of the extension, if that runs.
    pub extension: Option<Arc<dyn Extension>>,
}

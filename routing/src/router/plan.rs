//! How a prompt reaches the cache of the replica that generates the response.

use crate::engines::pool::Replica;
use std::sync::Arc;

/// How the prompt of a request reaches the cache of the route's replica.
pub(crate) enum Plan {
    /// The replica computes the prompt itself.
    Direct,
    /// The replica pulls a part of the route's cached tokens from a peer.
    Pull(Box<PlannedPull>),
    /// This prefill replica computes the prompt, and the route's replica then reads the blocks, as in vLLM.
    PrefillThenDecode(Arc<Replica>),
    /// This prefill replica and the route's replica receive the request concurrently, as in SGLang.
    PrefillWithDecode(Arc<Replica>),
}

impl Plan {
    /// The prefill replica, if the prefill is separate.
    pub(super) fn prefill(&self) -> Option<&Arc<Replica>> {
        match self {
            Self::PrefillThenDecode(replica) | Self::PrefillWithDecode(replica) => Some(replica),
            Self::Direct | Self::Pull(_) => None,
        }
    }
}

/// A replica that has offloaded a prefix of a prompt.
pub(crate) struct PullSource {
    pub(crate) replica: Arc<Replica>,
    /// Address of its tier.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Length of that prefix.
    pub(crate) tokens: u32,
}

/// The pull of a route.
pub(crate) struct PlannedPull {
    pub(crate) source: PullSource,
    /// The tokens of the source that the route's replica lacks, and the estimated time to pull them.
    pub(crate) tokens: u32,
    pub(crate) time_us: u32,
}

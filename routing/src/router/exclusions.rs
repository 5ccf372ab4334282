//! The replicas that one request must not get, or should avoid.

use crate::engines::name_set::NameSet;
use crate::engines::pool::Replica;
use crate::engines::silent_requests::Receiver;
use crate::router::request::EngineIds;
use crate::router::resolve::Resolved;

/// The exclusions of a request. They differ between requests, so they apply to the sample of a large pool.
#[derive(Default)]
pub(super) struct Exclusions {
    /// The gateway's names, and the engines that the proxy has tried.
    names: NameSet,
    engines: EngineIds,
    /// The replica that has left the same request unanswered.
    pub(super) silent: Option<Receiver>,
}

impl Exclusions {
    pub(super) fn of(resolved: &Resolved<'_>) -> Self {
        Self {
            names: resolved.request.names.excluded.iter().map(String::as_str).collect(),
            engines: resolved.request.excluded.clone(),
            silent: resolved.tenant.silent_requests.receiver_of(resolved.fingerprint()),
        }
    }

    /// True if the request must not go to a replica.
    pub(super) fn forbid(&self, replica: &Replica) -> bool {
        self.names.has_id(&replica.id) || replica.is_in(&self.names) || self.engines.contains(&replica.engine.id)
    }

    /// True if a replica is neither forbidden nor silent.
    pub(super) fn permit(&self, replica: &Replica) -> bool {
        !self.forbid(replica) && self.silent.as_ref().is_none_or(|silent| !silent.includes(replica))
    }
}

//! The offload tiers of an engine, and the address at which peers pull from them.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::pulls::Puller;
use crate::engines::service::Service;
use parking_lot::{MappedMutexGuard, MutexGuard};
use std::sync::atomic::Ordering;

impl Engine {
    pub(crate) fn has_host_tier(&self) -> bool {
        self.state.lock().load.has_host_tier()
    }

    /// True if the engine can pull blocks, and serves its own.
    pub(crate) fn has_peer_tier(&self) -> bool {
        self.has_peer_tier.load(Ordering::Relaxed)
    }

    /// The pull state of a rank, or of the engine's only rank; `None` without metrics.
    pub(crate) fn puller(&self, rank: Option<u32>) -> Option<MappedMutexGuard<'_, Puller>> {
        MutexGuard::try_map(self.state.lock(), |state| state.load.puller(rank)).ok()
    }

    /// True if a pull from the engine is likely to be answered. A drained engine still serves pulls.
    pub(crate) fn serves_pulls(&self) -> bool {
        let state = self.state.lock();
        state.service != Service::Removed
            && state.health.condition() == Condition::Healthy
            && !state.features.pull_source.is_avoided()
    }

    /// Host and port of the tier of a rank; `None` if they are unknown, or could belong to another server. `shares_ip`
    /// returns whether another engine has the same IP address.
    pub(crate) fn peer_address(&self, rank: Option<u32>, shares_ip: impl FnOnce() -> bool) -> Option<(String, u16)> {
        let address = self.features().settings.peer_address.clone()?;
        let rank = rank.or_else(|| self.ranks().first().copied())?;
        let port = address.port.checked_add(rank.try_into().ok()?)?;
        let problem = match address.host {
            // Peers know each other by the exact text.
            Some(host) if self.is_own_host(&host) => return Some((host, port)),
            Some(_) => "set the host of its p2p tier to the engine's IP address",
            None if self.is_behind_ingress() || shares_ip() => {
                "it shares its IP address, and only reports the port of its p2p tier with VLLM_SERVER_DEV_MODE=1"
            }
            None => return Some((self.address?.ip().to_string(), port)),
        };
        let was_reported = std::mem::replace(&mut self.features().pull_source.is_address_reported, true);
        if !was_reported {
            tracing::warn!(engine = %self.id, "can't pull blocks from an engine: {problem}");
        }
        None
    }

    fn is_own_host(&self, host: &str) -> bool {
        let (Some(address), Some(url)) = (self.address, &self.url) else { return false };
        let ip = address.ip();
        host.parse() == Ok(ip) || host == url.host() || host == "localhost" && ip.is_loopback()
    }
}

//! Filters that decide which replicas of a pool may get a request.

use crate::NoRoute;
use crate::engines::health::Health;
use crate::engines::registry::{Replica, Role};
use std::net::IpAddr;

/// What limits the candidates of one request.
pub(crate) struct Filters<'a> {
    /// Adapter; empty for the base model.
    pub(crate) adapter: &'a str,
    /// The gateway's subset, as `ip` or `ip:port`; `None` for all.
    pub(crate) subset: Option<&'a [String]>,
    /// Waiting requests from which an engine gets no more; 0 for no limit.
    pub(crate) max_waiting_requests: u32,
    pub(crate) health: &'a Health,
}

impl Filters<'_> {
    /// Positions of the replicas that may get the request.
    pub(crate) fn candidates(&self, replicas: &[Replica]) -> Result<Vec<usize>, NoRoute> {
        let keep = |positions: &[usize], filter: &dyn Fn(&Replica) -> bool| {
            let kept: Vec<usize> =
                positions.iter().copied().filter(|at| replicas.get(*at).is_some_and(filter)).collect();
            (!kept.is_empty()).then_some(kept)
        };
        let all: Vec<usize> = (0..replicas.len()).collect();
        let allowed = keep(&all, &|replica| has_adapter(replica, self.adapter) && is_in_subset(replica, self.subset));
        let allowed = allowed.ok_or(if self.subset.is_some() { NoRoute::NoneAllowed } else { NoRoute::NoEngine })?;
        let free =
            keep(&allowed, &|replica| is_below_queue_limit(replica, self.max_waiting_requests)).ok_or(NoRoute::Busy)?;
        // If no engine seems healthy, the fault is more likely with this node.
        Ok(keep(&free, &|replica| self.health.is_healthy(&replica.url)).unwrap_or(free))
    }
}

fn has_adapter(replica: &Replica, adapter: &str) -> bool {
    adapter.is_empty() || replica.adapters.iter().any(|name| name == adapter)
}

fn is_in_subset(replica: &Replica, subset: Option<&[String]>) -> bool {
    let is_it = |name: &String| match name.trim().parse::<IpAddr>() {
        Ok(ip) => ip == replica.address.ip(),
        Err(_) => name.trim().parse() == Ok(replica.address),
    };
    subset.is_none_or(|names| names.iter().any(is_it))
}

fn is_below_queue_limit(replica: &Replica, limit: u32) -> bool {
    limit == 0 || replica.waiting_requests.is_none_or(|waiting| waiting < limit)
}

/// True if a replica works on a phase of requests.
pub(crate) fn has_role(replica: &Replica, phase: Role) -> bool {
    replica.role == Role::Both || replica.role == phase
}

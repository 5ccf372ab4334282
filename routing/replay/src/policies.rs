//! The policies that a replay compares. They are the policies of `--routing`, and run the code of the nodes.

use prefixd_routing::pick::Policy;

/// A policy and its name in the results.
#[derive(Debug, Clone, Copy)]
pub struct NamedPolicy {
    /// Name in results.
    pub name: &'static str,
    /// How engines are chosen.
    pub policy: Policy,
    /// True if engines may pull from the host tiers of their peers.
    pub has_pulls: bool,
}

/// The default policy.
pub const PREFIXD: NamedPolicy = NamedPolicy { name: "prefixd", policy: Policy::LowestCost, has_pulls: false };

/// The default policy, with pulls.
pub const WITH_PULLS: NamedPolicy = NamedPolicy { name: "prefixd, pulls", policy: Policy::LowestCost, has_pulls: true };

/// The other policies of `--routing`.
pub const SIMPLE: [NamedPolicy; 3] = [
    NamedPolicy { name: "round robin", policy: Policy::RoundRobin, has_pulls: false },
    NamedPolicy { name: "least requests", policy: Policy::LeastRequests, has_pulls: false },
    NamedPolicy { name: "sticky", policy: Policy::Sticky, has_pulls: false },
];

/// All policies without pulls.
pub const ALL: [NamedPolicy; 4] = [PREFIXD, SIMPLE[0], SIMPLE[1], SIMPLE[2]];

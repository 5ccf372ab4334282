//! The ways in which the engines of a round exchange blocks.

use prefixd_test_simulation::engine::Connector;
use std::net::SocketAddr;

/// Engines that generate answers during a whole round. A setup adds its own engines after them.
pub const ENGINES: usize = 4;
/// The first added engine: a prefill engine, or the engine that is drained.
pub const SOURCE: usize = ENGINES;
/// Number of the request before which the drain begins.
pub const DRAIN_REQUEST: usize = 60;

/// The connector and the roles of a fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    Plain,
    /// Two prefill engines are added. Round-robin can't use them, so their faults must never reach a client.
    Roles,
    /// SGLang's two concurrent requests. Four prefill engines are added, since no engine can answer alone.
    SglangRoles,
    /// All engines can pull from each other's host tiers. One engine is added, and drained in the middle of the round.
    HostTiers,
}

impl Setup {
    /// The setups that a round is drawn from, unless one of its behaviors needs a certain setup.
    pub const CHOICES: [Self; 5] = [Self::Plain, Self::Plain, Self::Roles, Self::SglangRoles, Self::HostTiers];

    pub fn has_roles(self) -> bool {
        matches!(self, Self::Roles | Self::SglangRoles)
    }

    pub fn connector(self, engine: usize) -> Option<Connector> {
        match self {
            Self::Plain => None,
            Self::Roles => Some(Connector::Nixl),
            Self::SglangRoles if engine < ENGINES => Some(Connector::SglangDecode),
            Self::SglangRoles => Some(Connector::SglangPrefill),
            Self::HostTiers => Some(Connector::PeerTier),
        }
    }

    /// Returns the size of the fleet.
    pub fn engines(self) -> usize {
        match self {
            Self::Plain => ENGINES,
            Self::Roles => ENGINES + 2,
            Self::SglangRoles => 2 * ENGINES,
            Self::HostTiers => ENGINES + 1,
        }
    }

    /// Returns the extra words of a conversation's first turn, which make a transfer worthwhile.
    pub fn document_words(self) -> usize {
        match self {
            Self::Plain | Self::SglangRoles => 0,
            Self::Roles | Self::HostTiers => 500,
        }
    }

    /// Returns an engine's entry in `--engines`.
    pub fn entry(self, engine: usize, addr: SocketAddr) -> String {
        match self {
            Self::Roles if engine < ENGINES => format!("decode={addr}"),
            Self::Roles => format!("prefill={addr}"),
            Self::Plain | Self::SglangRoles | Self::HostTiers => addr.to_string(),
        }
    }
}

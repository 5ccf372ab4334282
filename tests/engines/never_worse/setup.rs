//! The ways in which the engines of a round exchange blocks.

use prefixd_simulator::engine::Connector;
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
    /// All engines can pull from each other's host tiers. One engine is added, and drained in the middle of the round.
    HostTiers,
}

impl Setup {
    /// The setups that a round is drawn from, unless one of its behaviors needs a certain setup.
    pub const CHOICES: [Self; 4] = [Self::Plain, Self::Plain, Self::Roles, Self::HostTiers];

    pub fn connector(self) -> Option<Connector> {
        match self {
            Self::Plain => None,
            Self::Roles => Some(Connector::Nixl),
            Self::HostTiers => Some(Connector::PeerTier),
        }
    }

    /// Returns the size of the fleet.
    pub fn engines(self) -> usize {
        match self {
            Self::Plain => ENGINES,
            Self::Roles => ENGINES + 2,
            Self::HostTiers => ENGINES + 1,
        }
    }

    /// Returns the extra words of a conversation's first turn, which make a transfer worthwhile.
    pub fn document_words(self) -> usize {
        match self {
            Self::Plain => 0,
            Self::Roles | Self::HostTiers => 500,
        }
    }

    /// Returns an engine's entry in `--engines`.
    pub fn entry(self, engine: usize, addr: SocketAddr) -> String {
        match self {
            Self::Roles if engine < ENGINES => format!("decode={addr}"),
            Self::Roles => format!("prefill={addr}"),
            Self::Plain | Self::HostTiers => addr.to_string(),
        }
    }
}

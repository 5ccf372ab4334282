//! The settings of an engine that change how requests are sent to it.

use crate::description::Phase;

/// The settings that an engine reports. The default applies to an engine that reports no settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Set if it runs only this phase, and refuses ordinary requests.
    pub phase: Option<Phase>,
    /// Port on which it arranges its transfers to decode engines; 0 if there is none.
    pub bootstrap_port: u32,
    /// How it orders prefills.
    pub scheduler: Scheduler,
    /// How it transfers blocks between prefill and decode.
    pub connector: Connector,
    /// Where peers reach its host tier, if [`crate::metrics::PullMetrics::has_peer_tier`].
    pub peer_address: Option<PeerAddress>,
}

/// The address at which an engine serves blocks to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// `None` if the engine doesn't report the host. The port is then only the default.
    pub host: Option<String>,
    /// Port of rank 0. The other ranks follow.
    pub port: u16,
}

/// How an engine orders prefills.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Scheduler {
    /// By arrival among requests of the same priority, as far as is known.
    #[default]
    Arrival,
    /// The engine's own scheduler lets short prefills overtake long prefills.
    Own,
}

/// How an engine transfers blocks between prefill and decode.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Connector {
    /// The engine doesn't report this setting.
    #[default]
    Unknown,
    /// With vLLM's `NixlConnector`.
    Nixl,
    /// In another way, or not at all.
    Other,
}

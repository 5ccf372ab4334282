//! The settings and event sockets that an engine reports.
//!
//! An engine chooses only the ports of its sockets. The host always comes from the caller.

use crate::kind::Kind;
use crate::metrics::MAX_RANKS;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Port of vLLM's events by default, and in the examples of all engines.
pub const EVENTS_PORT: u16 = 5557;
/// Port for repeated events. Engines have no default; this is the one in our examples.
pub const REPLAY_PORT: u16 = 5657;
/// Maximum number of characters of a version or an address that are kept.
const MAX_TEXT_CHARS: usize = 128;

/// The properties that an engine reports about itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Description {
    /// Program.
    pub kind: Kind,
    /// The version; empty if the engine doesn't report it.
    pub version: String,
    /// Names of the model, of which requests use any; the first one is the default.
    pub models: Vec<String>,
    /// Adapters (LoRA).
    pub adapters: Vec<String>,
    /// The only phase that the engine works on, if prefill and decode are separate.
    pub phase: Option<Phase>,
    /// Port for transfers from prefill to decode; 0 if there is none.
    pub bootstrap_port: u32,
    /// Limit of the tokens of a prompt and its answer, if the engine lists it.
    pub context_tokens: Option<u64>,
    /// Block size in tokens; 0 if it is only available from events.
    pub block_tokens: u32,
    /// True if peers can pull the blocks that the engine has offloaded.
    pub has_peer_tier: bool,
    /// Where the events come from.
    pub events: Events,
    /// False if `events` assumes the default ports, because the engine doesn't report its ports.
    pub has_told_sockets: bool,
    /// The IP address in the engine's endpoint, unless that is a wildcard. The engine either listens only on this
    /// address or connects to it, and its pages don't distinguish the two.
    pub socket_ip: Option<IpAddr>,
    /// The data-parallel ranks whose sockets are on a `socket_ip` outside the engine's host. Only `--events` reaches them.
    pub unreachable_ranks: Vec<u32>,
    /// True if the engine's URL leads only to IPv6 addresses, other than loopback. The caller of a dialect sets it.
    pub has_only_ipv6: bool,
    /// Settings that cost cache hits, or hide them.
    pub advice: Vec<Advice>,
    /// Start of the process in seconds since the Unix epoch, if reported.
    pub started_at: Option<f64>,
    /// Largest difference between two such times of one engine, whose processes each report their own, in seconds.
    pub start_spread_seconds: f64,
}

impl Description {
    /// Says why there are no events.
    pub fn events_problem(&self) -> String {
        match &self.events {
            Events::Outgoing(address) if self.socket_ip.is_some() => format!(
                "the engine's endpoint is on {address}, which isn't the host of its URL: the engine connects to that \
                 address instead of listening there, or it listens on another network interface"
            ),
            Events::Outgoing(address) => format!(
                "the engine connects to {address} instead of listening there: its endpoint must have a * for the host"
            ),
            _ => "the engine sends no events".to_owned(),
        }
    }

    /// The likely reason if the event sockets can't be reached; `None` if the description suggests none.
    pub fn unreachable_reason(&self) -> Option<&'static str> {
        if self.socket_ip.is_some() {
            return Some(
                "a firewall blocks the port, or the engine connects to this address instead of listening on it, in \
                 which case its endpoint must have a * for the host",
            );
        }
        self.has_only_ipv6.then_some("the engine's address is IPv6, but its endpoint listens only on IPv4")
    }

    /// How to enable events that reach a subscriber, as the words after "start it with"; `None` if this kind has no
    /// events.
    pub fn events_setup(&self) -> Option<String> {
        let profile = self.kind.profile();
        let flag = profile.events_flag?;
        if !self.has_only_ipv6 {
            return Some(flag.to_owned());
        }
        // On IPv6 the engine chooses the ports, so it must be able to report them.
        if let Some(flag) = profile.ipv6_events_flag.filter(|_| self.has_told_sockets) {
            return Some(flag.to_owned());
        }
        Some(format!(
            "{flag}. Since this engine can't publish on IPv6, run `prefixd sidecar` on its host or in its pod, with \
             --events tcp://127.0.0.1:{EVENTS_PORT} --replay tcp://127.0.0.1:{REPLAY_PORT}"
        ))
    }
}

/// A phase of a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Phase {
    /// Computing the prompt.
    Prefill,
    /// Generating the answer.
    Decode,
}

/// A setting that an operator should change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Advice {
    /// The effect of the setting, without a capital letter or a full stop.
    pub problem: &'static str,
    /// The suggested fix, as a sentence.
    pub remedy: &'static str,
    /// True if the engine can't have any cache hit.
    pub prevents_hits: bool,
}

impl Advice {
    pub(crate) fn no_prefix_caching(remedy: &'static str) -> Self {
        Self { problem: "the engine doesn't reuse prefixes", remedy, prevents_hits: true }
    }

    pub(crate) fn no_load(remedy: &'static str) -> Self {
        Self { problem: "no metrics, so the engine's load is unknown", remedy, prevents_hits: false }
    }
}

/// Where an engine sends its events.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Events {
    /// The sockets of each data-parallel rank: as reported by the engine, or else at the default ports.
    On(BTreeMap<u32, Sockets>),
    /// The engine reports that events are disabled.
    #[default]
    Off,
    /// The engine's endpoint has this address, at which subscribers can't reach it. Usually the engine connects to it.
    Outgoing(String),
}

/// Sockets of one data-parallel rank of an engine.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Sockets {
    /// Address of the events, like `tcp://10.0.0.7:5557`.
    pub events: String,
    /// Address for repeated messages, if there is one.
    pub replay: Option<String>,
}

/// An engine reports more than [`MAX_RANKS`] data-parallel ranks.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the engine has more than {MAX_RANKS} data-parallel ranks")]
pub struct TooManyRanks;

/// Truncates and sanitizes a string from an engine for logging.
pub(crate) fn shortened(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).filter(|c| !c.is_control()).collect()
}

/// Parses the host of an endpoint, which has brackets for IPv6; `None` for a name or `*`.
pub(crate) fn host_ip(host: &str) -> Option<IpAddr> {
    let ip: IpAddr = host.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
    Some(ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_events_fits_the_address_family() {
        for (kind, has_told_sockets, has_only_ipv6, expected) in [
            (Kind::Vllm, true, false, "tcp://*:5557"),
            (Kind::Vllm, true, true, "tcp://*:0"),
            (Kind::Vllm, false, true, "prefixd sidecar"),
            (Kind::Sglang, true, true, "prefixd sidecar"),
        ] {
            let engine = Description { kind, has_told_sockets, has_only_ipv6, ..Description::default() };
            let setup = engine.events_setup().unwrap();
            assert!(setup.contains(expected), "{setup}");
        }
    }
}

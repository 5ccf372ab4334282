//! The call with which voters watch their leader and agree on a successor.

use prefixd_proto::node as wire;
use prefixd_storage::LogPos;
use std::time::Duration;

/// How long the log of a node takes for its writes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskLatency {
    /// Duration of the write in progress so far; zero if there is none.
    pub(crate) pending: Duration,
    /// Duration of recent writes.
    pub(crate) usual: Duration,
}

impl DiskLatency {
    pub(crate) fn worst(self) -> Duration {
        self.pending.max(self.usual)
    }
}

/// The state of a probed node. The fields are those of [`wire::ProbeResponse`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeAnswer {
    pub(crate) is_leader: bool,
    pub(crate) is_leaderless: bool,
    pub(crate) is_candidate: bool,
    pub(crate) successor: Option<u64>,
    pub(crate) last: Option<LogPos>,
    pub(crate) write_time: Duration,
}

/// The outcome of a probe.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    Answered(ProbeAnswer),
    /// The node runs, but its release has no probes.
    Unsupported,
    Failed,
}

impl ProbeAnswer {
    pub(crate) fn to_wire(self) -> wire::ProbeResponse {
        wire::ProbeResponse {
            is_leader: self.is_leader,
            is_leaderless: self.is_leaderless,
            is_candidate: self.is_candidate,
            successor: self.successor,
            last: self.last.map(|last| wire::LogPos { term: last.term, index: last.index }),
            write_time_us: u64::try_from(self.write_time.as_micros()).unwrap_or(u64::MAX),
            progress: None,
        }
    }

    pub(crate) fn from_wire(response: wire::ProbeResponse) -> Self {
        Self {
            is_leader: response.is_leader,
            is_leaderless: response.is_leaderless || response.successor.is_some(),
            is_candidate: response.is_candidate,
            successor: response.successor,
            last: response.last.map(|last| LogPos { term: last.term, index: last.index }),
            write_time: Duration::from_micros(response.write_time_us),
        }
    }
}

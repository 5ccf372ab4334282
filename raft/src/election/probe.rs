//! The call with which voters watch their leader and agree on the next leader.

use crate::runtime::micros;
use prefixd_proto::node as wire;
use prefixd_storage::LogPos;
use std::time::Duration;

/// The latency of a node's log writes.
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

/// The state of a probed node. [`crate::election`] defines the terms.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeAnswer {
    pub(crate) is_leader: bool,
    /// The node has lost its leader.
    pub(crate) is_leaderless: bool,
    /// The node could win an election.
    pub(crate) is_candidate: bool,
    /// The candidate that the node supports.
    pub(crate) nominee: Option<u64>,
    pub(crate) last_log_pos: Option<LogPos>,
    /// The [worst](DiskLatency::worst) latency of the node's log writes.
    pub(crate) write_time: Duration,
}

/// The outcome of a probe.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    Answered(ProbeAnswer),
    /// The call failed or timed out.
    Failed,
}

impl ProbeAnswer {
    /// Leaves `progress`, which elections don't use, for the caller to fill in.
    pub(crate) fn to_wire(self) -> wire::ProbeResponse {
        wire::ProbeResponse {
            is_leader: self.is_leader,
            is_leaderless: self.is_leaderless,
            is_candidate: self.is_candidate,
            successor: self.nominee,
            last: self.last_log_pos.map(|last| wire::LogPos { term: last.term, index: last.index }),
            write_time_us: micros(self.write_time),
            progress: None,
        }
    }

    pub(crate) fn from_wire(response: wire::ProbeResponse) -> Self {
        Self {
            is_leader: response.is_leader,
            is_leaderless: response.is_leaderless,
            is_candidate: response.is_candidate,
            nominee: response.successor,
            last_log_pos: response.last.map(|last| LogPos { term: last.term, index: last.index }),
            write_time: Duration::from_micros(response.write_time_us),
        }
    }
}

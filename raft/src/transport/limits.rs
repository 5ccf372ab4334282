//! Time limits between nodes, which must not turn a slow link or disk into a failure.
//!
//! A connection fails when it makes no progress, and its calls fail with it. The limits of the calls themselves are
//! therefore generous: they only end calls to a peer that is connected but stuck.

use crate::config::Timing;
use socket2::SockRef;
use std::time::Duration;

/// Time without an answer, from the next hop or from the peer, after which a connection fails. A new connection notices
/// a healed link sooner than TCP's retransmissions do.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The stall timeout of connections that carry snapshots. It is longer, because an interrupted transfer restarts from
/// the beginning.
pub(crate) const BULK_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without data from the peer after which a client sends an HTTP/2 ping.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of a ping, however much data is ahead of it.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Slowest transfer rate that must not cause a timeout, in bytes per second: an eighth of a link of 1 Mbit/s.
pub(crate) const MIN_RATE: u64 = 16 << 10;
/// Time limit of a call, in multiples of `election_max`.
const CALL_ELECTION_TIMEOUTS: u32 = 10;

/// Time limit of a call with a small request. The shorter limit that openraft suggests (`soft_ttl`) would discard
/// answers that openraft can still use.
pub(crate) fn call_timeout(timing: &Timing) -> Duration {
    timing.election_max * CALL_ELECTION_TIMEOUTS
}

/// Time to transfer `bytes` at [`MIN_RATE`], rounded down to seconds.
pub(crate) const fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MIN_RATE)
}

/// Makes a connection fail after `stall_timeout` without progress, and keeps the kernel from queueing megabytes ahead
/// of a ping or a small call. Accepted connections inherit both options from their listener.
#[cfg(target_os = "linux")]
pub(crate) fn limit_stalls(socket: &SockRef<'_>, stall_timeout: Duration) {
    const MAX_UNSENT_BYTES: u32 = 32 << 10;
    let results = [socket.set_tcp_user_timeout(Some(stall_timeout)), socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES)];
    for error in results.into_iter().filter_map(Result::err) {
        // Some sandboxes lack these options. Pings still detect a dead peer.
        tracing::debug!(%error, "could not set a TCP option");
    }
}

/// Other systems rely on pings alone.
#[cfg(not(target_os = "linux"))]
pub(crate) fn limit_stalls(_socket: &SockRef<'_>, _stall_timeout: Duration) {}

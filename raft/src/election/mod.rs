//! Decides when to hold an election, and who stands for it.
//!
//! openraft's own timer waits for the leader's lease and then for a random timeout, whatever has happened to the leader.
//! This module replaces that timer, through openraft's public interface:
//!
//! 1. Each follower *probes* its leader. The follower has *lost* the leader if two probes in a row fail, if the leader
//!    says that it doesn't lead, or if no answer or no heartbeat arrives within the time limit.
//! 2. A voter without a leader probes all voters. As its *successor* it names the one with the longest log among those
//!    that answer and have no leader either.
//! 3. A voter that a quorum names as the successor starts an election. The others vote despite the old leader's lease.
//! 4. If the voters name no common successor, for example because some run an older release, they use Raft's pre-vote.
//!
//! A leader whose disk stalls transfers its leadership instead.
//!
//! These rules affect only liveness. Raft is safe whenever elections start, and openraft still decides each vote by the
//! term and the log. The lease would also protect reads on the leader, but no lookup relies on it.

pub(crate) mod probe;
mod rules;
pub(crate) mod task;

//! Starts an election earlier than openraft's timer would.
//!
//! Progress is Raft's own: openraft's timer, pre-vote and quorum check elect a leader even if no probe is answered.
//! They wait for the old leader's lease and a random timeout, whatever has happened to that leader. Probes shorten the
//! wait:
//!
//! 1. Each follower *probes* its leader. It is *leaderless* if two probes in a row fail, if the leader says that it
//!    doesn't lead, or if no answer or no heartbeat arrives in time. So is a leader without a quorum.
//! 2. A leaderless voter probes all voters. It is a *candidate* if a quorum is leaderless, and no log
//!    in that quorum is longer than its own. Unlike a candidate in Raft, it has not raised its term yet.
//! 3. Each leaderless voter names the candidate with the longest log as its *successor*. A candidate that a quorum
//!    names starts an election, in which leaderless voters ignore the old leader's lease.
//!
//! Early elections can't prevent progress. A node starts at most two until it knows a leader again, and the quorum that
//! has named the winner reaches it in both directions, and so keeps it. They can't affect safety, because openraft
//! decides each vote by the term and the log. The lease would also protect reads on the leader, but no lookup relies on
//! it.
//!
//! A node whose own disk is slow delays openraft's timer, up to a fixed limit, so that it doesn't interrupt the writes
//! of an election. A leader whose disk stalls transfers its leadership.

pub(crate) mod probe;
mod rules;
pub(crate) mod task;

//! The log and the snapshots on disk, and what happens when the disk is full or damaged.
//!
//! A full disk stops a node's writes, but not its lookups or its process:
//!
//! 1. When the free space falls below the reserve ([`space_monitor`]), the node rejects reports with
//!    `RESOURCE_EXHAUSTED` and accepts no log entries, but still votes. A leader hands over to a voter that has space
//!    ([`crate::health::leader_handoff`]). The other nodes go on writing as long as a quorum has space.
//! 2. If a write of the log finds the disk full nevertheless, Raft stops, so the node no longer votes.
//!    [`log_recovery`] reopens the log once there is space, and starts Raft over the same index. A node that starts on
//!    a full disk waits likewise ([`deferred_open`]). A snapshot that fails is retried.
//! 3. Meanwhile the node's index becomes stale. The node stays ready until it exceeds `--max-staleness` while a peer is
//!    much fresher.
//! 4. Writes resume by themselves when the free space exceeds the reserve by an eighth.
//!
//! The exception is an open log that fills the disk before the node has joined a cluster. Like any other failure of
//! the log, this ends the process, unless the node is [`standalone`].

pub(crate) mod deferred_open;
pub(crate) mod directory_monitor;
pub(crate) mod error;
pub(crate) mod log_callbacks;
pub(crate) mod log_recovery;
pub(crate) mod open;
pub(crate) mod space_monitor;
pub(crate) mod standalone;
pub(crate) mod storage;

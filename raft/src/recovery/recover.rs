//! Disaster recovery: makes a new one-node cluster from a disk whose cluster has lost its quorum for good.
//!
//! Recovery keeps the whole log of the disk, committed or not, because any of it may have been acknowledged. It holds
//! the lock of the directory and can be killed at any time: the disk belongs to the old cluster until the snapshot of
//! the new one is complete, and the next run or start does the rest. [`crate::recovery::assessment`] tells whether a
//! recovery is advisable.

use crate::cluster_id;
use crate::config::{Peer, Timing};
use crate::entry_codec;
use crate::environment;
use crate::member::Member;
use crate::recovery::assessment::{DiskPosition, PeerLiveness, RecoveryAssessment, assess};
use crate::runtime::wall_us;
use crate::state::apply_thread::{AppliedState, SnapshotPoint};
use crate::state::snapshot_codec::{self, log_set_aside};
use crate::state::snapshot_load::{MissingSnapshot, load_snapshot};
use crate::transport::channels::Dialer;
use crate::transport::peer_error::PeerError;
use crate::transport::peer_table::PeerTable;
use crate::types::{MemberNode, Payload, cluster_id_from_wire, members_of, pos_from_wire, single_voter};
use prefixd_index::SnapshotAborted;
use prefixd_net::environment::{random, with_rng};
use prefixd_net::tls::ClientTls;
use prefixd_storage::{
    CodecError, DataDir, DataDirError, FileLog, Identity, IdentityError, LogError, LogOptions, LogPos, LogRecord,
    LogStore, Promise, SnapshotError, SnapshotStore, Vote, identity_path,
};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Log records read at a time, in bytes.
const READ_BYTES: usize = 8 << 20;
/// Entries written into the snapshot at a time.
const SLICE_ENTRIES: usize = 65_536;
/// Longest wait for a member to accept a connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a disk can't be read or recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory contains no node.
    #[error("{}: not a node's data directory: it holds no identity; check --data-dir", .0.display())]
    NoIdentity(PathBuf),
    /// Another process has locked the directory.
    #[error("{0}: stop the node that runs on it first")]
    InUse(#[source] DataDirError),
    /// The directory or its log can't be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The new identity can't be written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log can't be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The disk has no log entry and no snapshot.
    #[error("the log of this disk is empty")]
    EmptyLog,
    /// Entries are missing from the log.
    #[error("the log ends before its last index {0}")]
    IncompleteLog(u64),
    /// A command in the log is damaged, or was written by a later release.
    #[error(
        "log entry {index} can't be read by this release ({}): {source}; recover with a release that can",
        env!("CARGO_PKG_VERSION")
    )]
    UnreadableCommand {
        /// Log index of the command.
        index: u64,
        /// Why it can't be decoded.
        source: CodecError,
    },
    /// The snapshots can't be opened or written.
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
    /// No snapshot covers the purged part of the log.
    #[error(transparent)]
    MissingSnapshot(#[from] MissingSnapshot),
    /// The index didn't complete the new snapshot.
    #[error(transparent)]
    SnapshotAborted(#[from] SnapshotAborted),
    /// A record is invalid, or the new snapshot can't be stored and read back.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A mistake in the operator's list of lost voters.
#[derive(Debug, thiserror::Error)]
pub enum LostVotersError {
    /// There is no voter that could be lost.
    #[error("this disk knows no other voter, so --lost doesn't apply: run this again without --lost")]
    NoOtherVoters,
    /// A name is not that of another voter.
    #[error("--lost names {name}; the other voters are {}", voters.join(", "))]
    Unknown {
        /// The name in the list.
        name: String,
        /// The names that the list may have.
        voters: Vec<String>,
    },
    /// A listed voter answers.
    #[error("--lost names {name}, which is alive at {addr}")]
    Alive {
        /// The name in the list.
        name: String,
        /// The address at which the voter answers.
        addr: String,
    },
}

/// Content of a disk.
#[derive(Clone, Debug)]
pub struct DiskSummary {
    /// Name of the node.
    pub node_name: String,
    /// Id of the disk.
    pub node_id: u64,
    /// The cluster that it belongs to.
    pub cluster_id: Option<u128>,
    /// The members that it knows.
    pub members: Vec<Member>,
    /// Position of the last log entry.
    pub last: Option<LogPos>,
    /// Last index known to be committed. Later entries may have been acknowledged as well.
    pub committed: Option<u64>,
    /// Entries of the index, with the whole log applied.
    pub entries: u64,
    /// Digest of the same state.
    pub digest: u128,
}

/// A disk locked by this process, with its whole log applied in memory. Opening it doesn't count as a start of the
/// node, but *sets aside* damaged snapshots: it renames them, so that they are no longer loaded.
pub struct SurvivingDisk {
    identity: Identity,
    dir: DataDir,
    log: FileLog,
    snapshots: SnapshotStore,
    state: AppliedState,
    members: Vec<Member>,
}

/// Result of a recovery.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The new cluster.
    pub cluster_id: u128,
    /// Entries of the index.
    pub entries: u64,
    /// Digest of the state.
    pub digest: u128,
    /// Log index of the snapshot.
    pub index: u64,
}

impl SurvivingDisk {
    /// Locks the disk and reads all of it. Blocks.
    ///
    /// # Errors
    /// The directory is in use or contains no node, or its log or snapshots are damaged.
    pub fn open(data_dir: &Path) -> Result<SurvivingDisk, RecoverError> {
        if !identity_path(data_dir).is_file() {
            return Err(RecoverError::NoIdentity(data_dir.to_owned()));
        }
        let dir = DataDir::open(data_dir).map_err(|error| match error {
            DataDirError::InUse { .. } => RecoverError::InUse(error),
            _ => RecoverError::DataDir(error),
        })?;
        let (identity, log) = dir.inspect(LogOptions::new)?;
        let (snapshots, damaged) = SnapshotStore::open(&dir.snapshots_path())?;
        log_set_aside(&damaged);
        let hash_seed = random();
        let loaded = load_snapshot(&identity, Some(&log), &snapshots, hash_seed)?;
        loaded.check_complete(data_dir)?;
        let mut state = loaded.state;
        replay(&log, &mut state)?;
        let members = members_of(&state.membership);
        Ok(SurvivingDisk { identity, dir, log, snapshots, state, members })
    }

    /// Returns the content of the disk.
    pub fn summary(&self) -> DiskSummary {
        let log = self.log.state();
        DiskSummary {
            node_name: self.identity.node_name.clone(),
            node_id: self.identity.node_id,
            cluster_id: self.identity.cluster_id,
            members: self.members.clone(),
            last: self.last_pos(),
            committed: log.committed.map(|pos| pos.index),
            entries: self.state.index.totals().entries,
            digest: self.state.index.digest(),
        }
    }

    /// Asks all other members for their state, at their address in `peers` or else in the membership. Voters in
    /// `lost` that don't answer count as destroyed.
    ///
    /// # Errors
    /// `lost` names a node that isn't another voter, or a voter that answers.
    pub async fn ask_members(
        &self,
        peers: &[Peer],
        lost: &[String],
        tls: Option<ClientTls>,
    ) -> Result<BTreeMap<u64, PeerLiveness>, LostVotersError> {
        let own = DiskPosition {
            cluster_id: self.identity.cluster_id,
            node_id: self.identity.node_id,
            last: self.last_pos(),
        };
        ask_members(Arc::new(Dialer::new(peers, tls)), &self.identity.node_name, own, &self.members, lost).await
    }

    /// Assesses whether the disk should be recovered.
    pub fn assess(&self, liveness: &BTreeMap<u64, PeerLiveness>) -> RecoveryAssessment {
        assess(self.identity.cluster_id, self.identity.node_id, &self.members, liveness)
    }

    /// Makes the disk the only member of a new cluster, which replaces its old cluster. Durable on return. Blocks.
    ///
    /// # Errors
    /// The disk can't be written, or does not read back what was written.
    pub fn recover(self) -> Result<Recovered, RecoverError> {
        let old = self.identity.cluster_id.ok_or(RecoverError::EmptyLog)?;
        self.recover_as(with_rng(|rng| cluster_id::generate_recovered(old, wall_us(), rng)))
    }

    fn recover_as(mut self, cluster_id: u128) -> Result<Recovered, RecoverError> {
        let snapshot_pos = self.write_snapshot(cluster_id)?;
        self.change_identity(cluster_id)?;
        self.drop_old_cluster(snapshot_pos)?;
        let entries = self.state.index.totals().entries;
        let digest = self.state.index.digest();
        Ok(Recovered { cluster_id, entries, digest, index: snapshot_pos.index })
    }

    /// Position of the last entry in the log or the snapshot.
    fn last_pos(&self) -> Option<LogPos> {
        self.log.state().last.max(self.state.applied)
    }

    /// Writes the state as the first snapshot of the new cluster, at the index after the old cluster's last one.
    fn write_snapshot(&mut self, cluster_id: u128) -> Result<LogPos, RecoverError> {
        let last = self.last_pos().ok_or(RecoverError::EmptyLog)?;
        let snapshot_pos = LogPos { term: last.term, index: last.index + 1 };
        let id = self.identity.node_id;
        let addr = self.members.iter().find(|member| member.node_id == id).map(|member| member.addr.clone());
        // The membership stores an unknown address as empty.
        let node = MemberNode { name: self.identity.node_name.clone(), addr: addr.unwrap_or_default() };
        let membership = single_voter(id, node)?;
        let point = SnapshotPoint::of_index(&mut self.state.index, snapshot_pos, membership);
        let mut writer = self.snapshots.begin()?;
        loop {
            let slice = self.state.index.snapshot_slice(SLICE_ENTRIES)?;
            for record in &slice.records {
                writer.put(&snapshot_codec::encode_record(record)?)?;
            }
            if slice.done {
                break;
            }
        }
        // The snapshot is complete, so this only releases its state in the index.
        self.state.index.abort_snapshot();
        let manifest = snapshot_codec::manifest(cluster_id, &point, writer.record_count())?;
        snapshot_codec::publish(writer, manifest)?;
        Ok(snapshot_pos)
    }

    /// Makes the disk belong to the new cluster.
    fn change_identity(&self, cluster_id: u128) -> Result<(), RecoverError> {
        Promise::clear(&self.dir.promise_path())?;
        let identity = Identity { cluster_id: Some(cluster_id), ..self.identity.clone() };
        Ok(identity.write(&self.dir.identity_path())?)
    }

    /// Replaces the old cluster's vote, purges its log and deletes its snapshots. The node can start even if this is
    /// interrupted.
    fn drop_old_cluster(&self, snapshot_pos: LogPos) -> Result<(), RecoverError> {
        self.log.save_vote(first_vote(self.identity.node_id, self.log.state().vote, snapshot_pos))?;
        self.log.purge(snapshot_pos)?;
        self.log.save_committed(Some(snapshot_pos));
        self.log.close()?;
        // The latest snapshot is that of the new cluster.
        self.snapshots.keep_only_latest();
        Ok(())
    }
}

/// Returns the liveness of all `members` except `own`, by node id. See [`SurvivingDisk::ask_members`] for `lost`.
pub(crate) async fn ask_members(
    dialer: Arc<Dialer>,
    own_name: &str,
    own: DiskPosition,
    members: &[Member],
    lost: &[String],
) -> Result<BTreeMap<u64, PeerLiveness>, LostVotersError> {
    let others = Vec::from_iter(members.iter().filter(|member| member.node_id != own.node_id));
    check_lost_names(lost, &others)?;
    let statuses = PeerTable::new(dialer.clone(), own_name.to_owned(), Timing::default());
    let mut liveness_by_id = BTreeMap::new();
    for member in others {
        // An earlier disk of this node has the same address.
        if member.name == own_name {
            liveness_by_id.insert(member.node_id, PeerLiveness::DiskLost);
            continue;
        }
        let peer = dialer.peer(&member.name, &member.addr);
        let is_declared_lost = lost.contains(&member.name);
        let answer = statuses.ask(&peer).await;
        if let Err(error @ PeerError::WrongName(_)) = &answer {
            tracing::warn!(member = peer.name, address = peer.addr, %error, "the address leads to another node");
        }
        let liveness = match answer {
            Ok(status) => {
                // A node without a cluster sends an empty id.
                let cluster_id = cluster_id_from_wire(&status.cluster_id).ok();
                let found = DiskPosition { cluster_id, node_id: status.node_id, last: pos_from_wire(status.last) };
                PeerLiveness::of_answer(own, member, found)
            }
            // A node that has taken over the address says nothing about the member.
            Err(error) if !matches!(error, PeerError::WrongName(_)) && accepts_connections(&peer.addr).await => {
                PeerLiveness::NotResponding
            }
            Err(_) if is_declared_lost => PeerLiveness::DeclaredLost,
            Err(_) => PeerLiveness::Unknown,
        };
        if is_declared_lost && matches!(liveness, PeerLiveness::Alive | PeerLiveness::Ahead) {
            return Err(LostVotersError::Alive { name: peer.name, addr: peer.addr });
        }
        liveness_by_id.insert(member.node_id, liveness);
    }
    Ok(liveness_by_id)
}

/// Fails unless each name in `lost` is that of a voter in `others`.
fn check_lost_names(lost: &[String], others: &[&Member]) -> Result<(), LostVotersError> {
    let voters: Vec<String> = others.iter().filter(|member| member.voter).map(|voter| voter.name.clone()).collect();
    match lost.iter().find(|name| !voters.contains(name)) {
        None => Ok(()),
        Some(_) if voters.is_empty() => Err(LostVotersError::NoOtherVoters),
        Some(name) => Err(LostVotersError::Unknown { name: name.clone(), voters }),
    }
}

/// Applies the log from the snapshot on.
fn replay(log: &FileLog, state: &mut AppliedState) -> Result<(), RecoverError> {
    let Some(last) = log.state().last else { return Ok(()) };
    let mut next = state.applied.map_or(0, |pos| pos.index + 1);
    while next <= last.index {
        let records = log.read(next..last.index + 1, READ_BYTES)?;
        if records.is_empty() {
            return Err(RecoverError::IncompleteLog(last.index));
        }
        for stored in records {
            next = stored.pos.index + 1;
            apply_record(state, stored)?;
        }
    }
    Ok(())
}

/// Applies one log record, committed or not.
fn apply_record(state: &mut AppliedState, stored: LogRecord) -> Result<(), RecoverError> {
    let pos = stored.pos;
    match entry_codec::decode_record(stored)?.payload {
        Payload::Blank => {}
        Payload::Normal(proposal) => {
            let stamped = entry_codec::decode_command(&proposal.0)
                .map_err(|source| RecoverError::UnreadableCommand { index: pos.index, source })?;
            state.index.apply(pos.index, &stamped);
        }
        Payload::Membership(membership) => {
            state.membership = membership;
            state.membership_at = Some(pos);
        }
    }
    state.applied = Some(pos);
    Ok(())
}

/// Returns the vote with which a recovered node starts. Its term follows all terms that the disk has seen.
fn first_vote(node_id: u64, old_vote: Option<Vote>, snapshot_pos: LogPos) -> Vote {
    let voted_term = old_vote.map_or(0, |vote| vote.term);
    Vote { term: voted_term.max(snapshot_pos.term) + 1, voted_for: Some(node_id), committed: false }
}

/// True if a connection can be opened.
async fn accepts_connections(addr: &str) -> bool {
    tokio::time::timeout(ANSWER_TIMEOUT, environment::accepts_connections(addr)).await.unwrap_or(false)
}

#[cfg(test)]
mod tests;

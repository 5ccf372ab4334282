//! openraft's state machine over the real index, with snapshots on a simulated disk. Their records, manifests and digests are
//! written and checked by the product's code.

use crate::entry_codec;
use crate::simulation::SimConfig;
use crate::simulation::disk::{Disk, StoredSnapshot};
use crate::simulation::executor;
use crate::simulation::world::{PlantedBug, World};
use crate::state::apply_thread::{AppliedState, ApplyHandle, SliceError, SnapshotPoint};
use crate::state::snapshot_codec;
use crate::types::{Entry, LogId, Payload, Proposal, SnapshotMeta, StoredMembership, log_id, log_pos};
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use openraft::{OptionalSend, RaftSnapshotBuilder};
use prefixd_storage::LogPos;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Entries in one slice of a snapshot.
const SLICE_ENTRIES: usize = 3;
/// Pause after a snapshot that could not be written.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Entries that may change while a snapshot is taken.
const PREIMAGE_ENTRIES: usize = 16;

/// The state machine of one node.
#[derive(Clone)]
pub(super) struct SimStateMachine {
    pub(super) node: u64,
    pub(super) cluster_id: u128,
    pub(super) core: ApplyHandle,
    pub(super) disk: Arc<Disk>,
    pub(super) world: Arc<World>,
    pub(super) hash_seed: u64,
}

/// Loads the state of a snapshot.
pub(super) fn load(snapshot: &StoredSnapshot, hash_seed: u64) -> io::Result<AppliedState> {
    let index = snapshot_codec::load(snapshot.records(), &snapshot.manifest, hash_seed)?;
    let meta = snapshot_codec::meta(&snapshot.manifest)?;
    Ok(AppliedState {
        index,
        applied: meta.last_log_id.as_ref().map(log_pos),
        membership_at: meta.last_membership.log_id().as_ref().map(log_pos),
        membership: meta.last_membership.membership().clone(),
    })
}

impl SimStateMachine {
    /// The planted bug: replaces the timestamp of an entry by this node's own clock.
    fn replace_timestamp(&self, entry: &mut Entry) {
        if self.world.options.bug == PlantedBug::ClockInApply
            && let Payload::Normal(proposal) = &entry.payload
            && let Ok(mut stamped) = entry_codec::decode_command(&proposal.0)
        {
            stamped.stamp_us = self.world.wall_us(self.node);
            entry.payload = Payload::Normal(Proposal(entry_codec::encode_command(&stamped).unwrap()));
        }
    }

    fn snapshot(&self, snapshot: Arc<StoredSnapshot>) -> io::Result<SnapshotOf<SimConfig, Arc<StoredSnapshot>>> {
        Ok(openraft::Snapshot { meta: snapshot_codec::meta(&snapshot.manifest)?, snapshot })
    }
}

impl RaftStateMachine<SimConfig> for SimStateMachine {
    type SnapshotData = Arc<StoredSnapshot>;
    type SnapshotBuilder = SimSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let summary = self.core.published.summary();
        let membership = StoredMembership::new(summary.membership_at.map(log_id), summary.membership);
        Ok((summary.applied.map(log_id), membership))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<SimConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let applied: Mutex<Vec<LogPos>> = Mutex::default();
        let observed = entries.map(|item| {
            let (mut entry, responder) = item?;
            let pos = log_pos(&entry.log_id);
            self.world.checker_of(self.cluster_id).lock().unwrap().commit(
                &self.world,
                self.node,
                pos,
                &entry_codec::encode_payload(&entry.payload)?,
            );
            self.replace_timestamp(&mut entry);
            applied.lock().unwrap().push(pos);
            Ok((entry, responder))
        });
        crate::consensus::state_machine::apply::<SimConfig, _>(&self.core, observed).await?;
        let checker = self.world.checker_of(self.cluster_id);
        let mut checker = checker.lock().unwrap();
        for pos in applied.into_inner().unwrap() {
            if let Some(digest) = self.core.published.digest_at(pos.index) {
                checker.digest(&self.world, self.node, pos.index, digest);
            }
        }
        let published = self.core.published.view.load().status();
        checker.time(&self.world, self.node, published.applied_index, published.time_us);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SimSnapshotBuilder {
        let point = self.core.begin_snapshot(PREIMAGE_ENTRIES).await;
        SimSnapshotBuilder { machine: self.clone(), point: Some(point) }
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: Arc<StoredSnapshot>) -> Result<(), io::Error> {
        let start = load(&snapshot, self.hash_seed)?;
        if !self.disk.snapshots().first().is_some_and(|latest| Arc::ptr_eq(latest, &snapshot)) {
            self.disk.save_snapshot(&self.world, snapshot.clone()).await?;
        }
        self.core.install(|| Ok(start)).await?;
        self.world.count("snapshot installed", self.node, (snapshot.last(), 0));
        let checker = self.world.checker_of(self.cluster_id);
        let mut checker = checker.lock().unwrap();
        checker.digest(&self.world, self.node, snapshot.last(), self.core.published.summary().digest);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<SimConfig, Arc<StoredSnapshot>>>, io::Error> {
        let latest = self.disk.snapshots().first().cloned();
        latest.map(|snapshot| self.snapshot(snapshot)).transpose()
    }
}

/// Takes one snapshot while entries are applied.
pub(super) struct SimSnapshotBuilder {
    machine: SimStateMachine,
    point: Option<io::Result<SnapshotPoint>>,
}

impl SimSnapshotBuilder {
    async fn records(&self, point: &SnapshotPoint) -> io::Result<Option<Vec<Vec<u8>>>> {
        let mut records = Vec::new();
        loop {
            let slice = match self.machine.core.next_slice_async(point, SLICE_ENTRIES).await {
                Ok(slice) => slice,
                Err(SliceError::TooManyChanges) => return Ok(None),
                Err(error) => return Err(io::Error::other(format!("{error:?}"))),
            };
            for record in &slice.records {
                records.push(snapshot_codec::encode_record(record)?);
            }
            if slice.done {
                return Ok(Some(records));
            }
            executor::sleep(executor::random_duration(Duration::ZERO, Duration::from_millis(4))).await;
        }
    }
}

impl RaftSnapshotBuilder<SimConfig> for SimSnapshotBuilder {
    type SnapshotData = Arc<StoredSnapshot>;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<SimConfig, Arc<StoredSnapshot>>, io::Error> {
        let (world, node) = (self.machine.world.clone(), self.machine.node);
        let mut point = self.point.take();
        let mut preimage_entries = PREIMAGE_ENTRIES;
        loop {
            let begun = match point.take() {
                Some(begun) => begun?,
                None => self.machine.core.begin_snapshot(preimage_entries).await?,
            };
            let records = self.records(&begun).await;
            self.machine.core.end_snapshot(&begun).await;
            if *self.machine.core.instance_stopped.borrow() {
                return Err(io::Error::other("this Raft has ended"));
            }
            let records = match records {
                Ok(Some(records)) => records,
                Ok(None) => {
                    world.count("snapshot restarted", node, (0, 0));
                    preimage_entries *= 2;
                    continue;
                }
                // An installed snapshot ended this one. Begin another, as the product does.
                Err(_) => {
                    executor::sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            let manifest = snapshot_codec::manifest(self.machine.cluster_id, &begun, records.len() as u64)?;
            let snapshot = Arc::new(StoredSnapshot { manifest, records });
            snapshot_codec::verify_digest(snapshot.records(), begun.digest)?;
            if self.machine.disk.save_snapshot(&world, snapshot.clone()).await.is_err() {
                // The log still holds all entries, so the node goes on and tries again.
                executor::sleep(RETRY_PAUSE).await;
                continue;
            }
            world.count("snapshot taken", node, (snapshot.last(), 0));
            return self.machine.snapshot(snapshot);
        }
    }
}

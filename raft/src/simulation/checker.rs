//! Checks the invariants against the committed log. The first node that applies an index determines its entry, and all others
//! must agree. A small model of sessions, updates and evictions determines what lookups must show.

use crate::membership::promise::Promise;
use crate::simulation::clients::CLIENTS;
use crate::simulation::eviction_model::{Entries, Limits, ModelEntry};
use crate::simulation::executor::{self, Group};
use crate::simulation::hosts::Host;
use crate::simulation::process::{self, Process};
use crate::simulation::world::{Invariant, Limit, WALL_AT_START_US, check, count, fail, trace, world};
use crate::types::{LogId, Membership, Payload};
use crate::{Node, cluster_id, entry_codec};
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::{Delta, EventKind};
use prefixd_index::{LookupRequest, LookupScratch, Prompt, RankConfig};
use prefixd_storage::{LogPos, LogRecord};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

/// Number of hashes that clients report.
pub(super) const HASHES: u8 = 6;
/// Token count of an entry, less the number of its update: a lookup shows by it which update it found.
const BASE_TOKENS: i32 = 100;
/// Interval of checking all nodes.
const INTERVAL: Duration = Duration::from_millis(250);
/// A node that has applied nothing new is compared again after so many intervals.
const IDLE_INTERVALS: u64 = 12;
/// An entry this close to its expiry may be shown or not.
const EXPIRY_SLACK_US: u64 = 2_000;

/// An operation of a client.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Add(Vec<u8>),
    Evict(u8),
    Clear,
}

/// An update that a client sent.
struct Issued {
    client: u64,
    /// The process that received it.
    stream: Group,
    /// The log indexes at which it was applied.
    applied_at: Vec<u64>,
    /// The removals that the process had counted as lost when it received the update.
    lost_before: u64,
}

/// Known part of the committed log.
#[derive(Default)]
pub(super) struct Checker {
    /// The disks that created the cluster.
    founders: BTreeSet<u64>,
    memberships: BTreeMap<u64, Membership>,
    limits: Limits,
    /// The committed entries. Those of a recovered cluster begin with the entries that the recovery has kept.
    committed: BTreeMap<u64, LogRecord>,
    /// The last index that any node has applied.
    latest: u64,
    digests: BTreeMap<u64, u128>,
    /// Cluster time after each index.
    times: BTreeMap<u64, u64>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The last cluster time that a process showed.
    clocks: BTreeMap<Group, u64>,
    /// The index at which the lookups of a process were compared.
    compared: BTreeMap<Group, u64>,
    time_us: u64,
    sessions: BTreeMap<u128, u64>,
    entries: Entries,
    issued: BTreeMap<u64, Issued>,
    last_of_stream: BTreeMap<(u64, Group), u64>,
    /// The updates of each client and process that were acknowledged early.
    early_acks: BTreeMap<(u64, Group), Vec<u64>>,
}

pub(super) fn replica(client: u64) -> String {
    format!("r{client}")
}

pub(super) fn tenant(client: u64) -> &'static str {
    ["t0", "t1"][usize::try_from(client % 2).unwrap()]
}

fn client_of(replica: &str) -> u64 {
    replica[1..].parse().unwrap()
}

pub(super) fn hash_bytes(hash: u8) -> Vec<u8> {
    vec![hash; 8]
}

/// The token count of an update's entries.
pub(super) fn tokens(update: u64) -> i32 {
    BASE_TOKENS + i32::try_from(update).unwrap()
}

/// Returns the checker of a cluster.
pub(super) fn of_cluster(cluster_id: u128) -> Rc<RefCell<Checker>> {
    world().checkers.borrow_mut().entry(cluster_id).or_default().clone()
}

impl Checker {
    /// Records the founders of the cluster, if a disk has adopted the cluster with their promise.
    pub(super) fn record_founders(&mut self, promise: Option<&Promise>) {
        self.founders.extend(promise.iter().flat_map(|promise| promise.founders()).map(|founder| founder.node_id));
    }

    /// Returns the checker of a recovered cluster, whose first snapshot has the log index `index`. The recovered disk
    /// `node_id` had the committed log before the records in `tail`.
    pub(super) fn recovered(&self, node_id: u64, tail: Vec<LogRecord>, index: u64) -> Self {
        let mut kept = self.committed.clone();
        kept.split_off(&tail.first().map_or(index, |record| record.pos.index));
        kept.extend(tail.into_iter().map(|record| (record.pos.index, record)));
        let mut recovered = Self { latest: index, founders: BTreeSet::from([node_id]), ..Self::default() };
        for record in kept.into_values() {
            recovered.apply(record);
        }
        recovered
    }

    /// The last index that any node has applied.
    pub(super) fn latest(&self) -> u64 {
        self.latest
    }

    /// The sets of voters of which a majority must agree: two while a membership change is halfway.
    pub(super) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        let latest = self.memberships.last_key_value();
        latest.map_or_else(|| vec![self.founders.clone()], |(_, membership)| membership.get_joint_config().clone())
    }

    /// Records that a node acts as the leader of a term.
    pub(super) fn leads(&mut self, term: u64, node: u64) {
        let known = *self.leaders.entry(term).or_insert_with(|| {
            count("leader", 0, (term, node));
            node
        });
        check(Invariant::OneLeader, known == node, || format!("{known} and {node} both lead term {term}"));
    }

    /// Checks the log entries that a node has just applied, or the snapshot that it has installed instead.
    pub(super) fn check_applied(&mut self, host: &Host, node: &Node, indexes: RangeInclusive<u64>) {
        let published = &node.inner.context.state.published;
        // A snapshot replaces the node's earlier digests.
        let is_snapshot = indexes.start() > &1 && node.digest_at(indexes.start() - 1).is_none()
            || node.digest_at(*indexes.start()).is_none();
        if is_snapshot {
            count("snapshot installed", host.number, (*indexes.end(), 0));
        }
        for index in indexes {
            let Some(digest) = node.digest_at(index) else { continue };
            self.check_digest(host.number, index, digest);
            if let Some(record) = host.disk.log().and_then(|log| log.record(index)).filter(|_| !is_snapshot) {
                self.commit(host.number, record);
            }
        }
        let status = published.view.load().status();
        let is_recovered = node.cluster_id().is_some_and(cluster_id::is_recovered);
        self.check_time(host.number, status.applied_index, status.time_us, is_recovered);
    }

    /// Records that a host has applied an entry.
    fn commit(&mut self, host: u64, record: LogRecord) {
        let pos = record.pos;
        trace("apply", host, (pos.term, pos.index));
        if pos.index <= self.latest {
            let known = self.committed.get(&pos.index);
            return check(Invariant::Committed, known == Some(&record), || {
                format!(
                    "host {host} applies {pos:?}, others applied another entry at {:?}",
                    known.map(|known| known.pos)
                )
            });
        }
        if let Some(membership) = membership_of(&record) {
            count("membership", host, (pos.index, membership.get_joint_config().len() as u64));
            self.memberships.insert(pos.index, membership);
        }
        if world().options.checks_disks {
            self.check_quorum(host, pos);
        }
        check(Invariant::Committed, pos.index == self.latest + 1, || {
            format!("host {host} applies index {} while {} was the last", pos.index, self.latest)
        });
        self.latest = pos.index;
        self.apply(record);
    }

    /// Checks that an applied entry is on the disks of a quorum, of both voter sets while a change is halfway. A leader
    /// counts by the latest membership in its log, which may not be committed yet.
    fn check_quorum(&self, host: u64, pos: LogPos) {
        let world = world();
        let durable = world.durable.borrow();
        let holders = durable.holders.get(&pos).cloned().unwrap_or_default();
        let is_on_quorum = |voter_sets: &[BTreeSet<u64>]| {
            voter_sets.iter().all(|voters| voters.intersection(&holders).count() * 2 > voters.len())
        };
        let known = self.voter_sets();
        let mut later = durable.memberships.range(pos..).map(|(_, membership)| membership.get_joint_config());
        let is_stored = is_on_quorum(&known) || later.any(|voter_sets| is_on_quorum(voter_sets));
        check(Invariant::OnQuorum, is_stored, || {
            format!("host {host} applies {pos:?}, which is on the disks {holders:x?}; the voters are {known:x?}")
        });
    }

    /// Adds a committed entry to the model.
    fn apply(&mut self, record: LogRecord) {
        if let Ok(stamped) = entry_codec::decode_command(&record.body) {
            self.apply_command(record.pos.index, &stamped);
        }
        self.committed.insert(record.pos.index, record);
    }

    fn apply_command(&mut self, index: u64, stamped: &StampedCommand) {
        self.time_us = self.time_us.max(stamped.stamp_us);
        match &stamped.command {
            Command::Deltas(batches) => {
                for batch in batches {
                    let last = self.sessions.get(&batch.session).copied();
                    if last.is_some_and(|last| batch.sequence <= last) {
                        count("repeat skipped", 0, (index, batch.sequence));
                        continue;
                    }
                    self.sessions.insert(batch.session, batch.sequence);
                    self.apply_batch(index, batch);
                }
            }
            Command::Sweep => {
                let marked = self.limits.after_sweep(self.time_us, &mut self.entries);
                count("sweep", 0, (index, marked as u64));
            }
            Command::ClusterMeta(meta) => self.limits.set_meta(meta.clone()),
            Command::SetPolicy(set) => {
                count("policy set", 0, (index, set.quotas.len() as u64));
                self.limits.set_policies(set);
            }
            Command::AccessCounts(_) => count("access counts", 0, (index, 0)),
            Command::Audit => count("audit", 0, (index, 0)),
            _ => {}
        }
    }

    fn apply_batch(&mut self, index: u64, batch: &Batch) {
        for delta in &batch.deltas {
            match delta {
                Delta::Update(update) => {
                    let client = client_of(&update.replica);
                    let id = update.stats.map_or(0, |stats| stats.cache_memory_bytes.unsigned_abs());
                    let hashes: Vec<u8> = update
                        .entries
                        .iter()
                        .flat_map(|entry| {
                            let singles = entry.singles.iter().map(|(hash, _)| hash[0]);
                            let chain = entry.chain.iter().flat_map(|chain| chain.blocks().map(|(hash, _)| hash[0]));
                            singles.chain(chain).collect::<Vec<_>>()
                        })
                        .collect();
                    self.check_order(index, id, &hashes);
                    for hash in hashes {
                        let entry = ModelEntry { update: id, seen_us: self.time_us, may_be_gone: false };
                        self.entries.insert((client, hash), entry);
                    }
                    let marked = self.limits.after_update(tenant(client), &mut self.entries);
                    if marked > 0 {
                        count("update over a limit", client, (index, marked as u64));
                    }
                }
                // The simulated clients register no engines.
                Delta::Engine(_) => {}
                Delta::Event(event) => {
                    let client = client_of(&event.replica);
                    match &event.kind {
                        EventKind::PrefixEvicted { hash, .. } => {
                            self.entries.remove(&(client, hash[0]));
                        }
                        EventKind::AllCleared => self.entries.retain(|(holder, _), _| *holder != client),
                        EventKind::ReplicaUpdated { .. } => {}
                    }
                }
            }
        }
    }

    /// Checks that an update is applied for the first time, and after the earlier ones of its stream.
    fn check_order(&mut self, index: u64, id: u64, hashes: &[u8]) {
        let Some(issued) = self.issued.get_mut(&id) else { return };
        let client = issued.client;
        issued.applied_at.push(index);
        let is_repeated = issued.applied_at.len() > 1;
        let last = self.last_of_stream.entry((client, issued.stream)).or_default();
        let latest = *last;
        *last = latest.max(id);
        if !is_repeated && id >= latest {
            return;
        }
        let evicted = hashes.iter().find(|hash| !self.entries.contains_key(&(client, **hash)));
        let message =
            format!("update {id} of client {client} is applied at {:?}, after update {latest}", issued.applied_at);
        if let Some(hash) = evicted {
            fail(Invariant::StaysEvicted, format!("{message}; hash {hash} was evicted in between"));
        } else if world().options.checks_disks {
            fail(Invariant::AppliedOnce, message);
        }
    }

    /// Checks the digest of a host after an index.
    fn check_digest(&mut self, host: u64, index: u64, digest: u128) {
        let known = *self.digests.entry(index).or_insert(digest);
        check(Invariant::Digest, known == digest, || {
            format!("host {host} has digest {digest:032x} at {index}, the first node there had {known:032x}")
        });
    }

    /// Checks the cluster time of a host after an index.
    fn check_time(&mut self, host: u64, index: u64, time_us: u64, is_recovered: bool) {
        let known = *self.times.entry(index).or_insert(time_us);
        check(Invariant::Time, known == time_us, || {
            format!("host {host} is at {time_us} us at index {index}, the first node there was at {known}")
        });
        let elapsed_us = executor::elapsed().as_micros() as u64;
        let latest_us = WALL_AT_START_US + elapsed_us + elapsed_us / 80 + 200_000;
        let follows_wrong_clock = is_recovered && world().has_reached(Limit::WrongClock);
        check(Invariant::Time, time_us <= latest_us || follows_wrong_clock, || {
            format!("host {host} is at {time_us} us at index {index}, {} us ahead", time_us - latest_us)
        });
        // The time is 0 until the first command. An entry that is stamped before the clocks are read expires at once.
        check(Invariant::Time, time_us == 0 || time_us > WALL_AT_START_US / 2, || {
            format!("host {host} is at {time_us} us at index {index}, which no wall clock has shown")
        });
    }

    /// Gives a number to an update that a client sends.
    pub(super) fn issue(&mut self, client: u64, stream: Group, lost_before: u64) -> u64 {
        let id = self.issued.len() as u64 + 1;
        self.issued.insert(id, Issued { client, stream, applied_at: Vec::new(), lost_before });
        id
    }

    /// Records that an update was acknowledged before its commit.
    pub(super) fn acknowledge_early(&mut self, id: u64) {
        let Issued { client, stream, .. } = self.issued[&id];
        self.early_acks.entry((client, stream)).or_default().push(id);
    }

    /// True if an update is in the log.
    pub(super) fn is_applied(&self, id: u64) -> bool {
        !self.issued[&id].applied_at.is_empty()
    }

    /// Checks that an acknowledged update is in the log, and with it the client's earlier removals on the same process.
    /// Only removals that were counted as lost before the update arrived may be missing.
    pub(super) fn acknowledge(&mut self, id: u64, index: u64) {
        let Issued { client, stream, applied_at, lost_before } = &self.issued[&id];
        for earlier in self.early_acks.get(&(*client, *stream)).into_iter().flatten().filter(|other| **other < id) {
            let was_counted = *lost_before > self.issued[earlier].lost_before;
            check(Invariant::EarlyAck, self.is_applied(*earlier) || was_counted, || {
                format!("update {id} was acknowledged, but the earlier removal {earlier} isn't in the log")
            });
        }
        check(Invariant::Acknowledged, applied_at.iter().any(|at| *at <= index), || {
            format!("update {id} was acknowledged at {index}; it was applied at {applied_at:?}")
        });
    }

    /// Compares the lookups of a node that has applied everything with the model.
    fn compare(&mut self, process: &Process, node: &Node, interval: u64) {
        let host = process.host.number;
        let latest = self.latest();
        let is_idle = !interval.is_multiple_of(IDLE_INTERVALS) && self.compared.get(&process.group) == Some(&latest);
        if node.applied_index() != latest || is_idle {
            return;
        }
        self.compared.insert(process.group, latest);
        let now_us = node.now_us();
        let view = node.view();
        let mut scratch = LookupScratch::default();
        let mut entries = 0;
        for first in 0..2 {
            let mut prefixes = 0;
            for hash in 0..HASHES {
                let shown = lookup(&view, tenant(first), hash, now_us, &mut scratch);
                entries += shown.len() as u64;
                prefixes += u64::from(!shown.is_empty());
                for client in (first..CLIENTS).step_by(2) {
                    self.compare_entry(host, (client, hash), shown.get(&client).copied(), now_us);
                }
            }
            let limit = self.limits.max_prefixes(tenant(first));
            check(Invariant::Limits, limit.is_none_or(|limit| prefixes <= limit), || {
                format!("host {} shows {prefixes} prefixes of {}, whose quota is {limit:?}", host, tenant(first))
            });
        }
        let limit = self.limits.max_entries();
        check(Invariant::Limits, limit.is_none_or(|limit| entries <= limit), || {
            format!("host {} shows {entries} entries, the cap is {limit:?}", host)
        });
        trace("compared", host, (self.latest(), 0));
    }

    fn compare_entry(&self, host: u64, (client, hash): (u64, u8), shown: Option<i32>, now_us: u64) {
        let entry = self.entries.get(&(client, hash));
        let age_us = entry.map_or(0, |entry| now_us.saturating_sub(entry.seen_us));
        let ttl_us = self.limits.ttl_us(tenant(client));
        if entry.is_some() && age_us.abs_diff(ttl_us) < EXPIRY_SLACK_US {
            return;
        }
        let expected = entry.filter(|_| age_us < ttl_us).map(|entry| tokens(entry.update));
        let is_evicted = shown.is_none() && entry.is_some_and(|entry| entry.may_be_gone);
        if is_evicted && expected.is_some() {
            count("entry evicted by a limit", host, (client, u64::from(hash)));
        }
        check(Invariant::Visible, shown == expected || is_evicted, || {
            format!(
                "host {} at index {} shows {shown:?} for hash {hash} of client {client}, the log says {entry:?}, \
                 {age_us} us ago",
                host,
                self.latest()
            )
        });
    }

    /// Checks that the cluster time of a process never runs backwards.
    fn check_clock(&mut self, process: &Process, node: &Node) {
        let host = process.host.number;
        let now_us = node.now_us();
        let last = self.clocks.entry(process.group).or_default();
        check(Invariant::Time, now_us >= *last, || {
            format!("the cluster time of host {} went from {last} to {now_us} us", host)
        });
        *last = now_us;
    }
}

/// The membership that a log record sets, if it sets one.
pub(super) fn membership_of(record: &LogRecord) -> Option<Membership> {
    match entry_codec::decode_record(record.clone()).ok()?.payload {
        Payload::Membership(membership) => Some(membership),
        Payload::Blank | Payload::Normal(_) => None,
    }
}

/// Looks a hash up; returns the token count for each client whose replica is found.
fn lookup(
    view: &prefixd_index::View,
    tenant: &str,
    hash: u8,
    now_us: u64,
    scratch: &mut LookupScratch,
) -> BTreeMap<u64, i32> {
    let config = RankConfig {
        minimum_matched_tokens: 0,
        routing_floor_score: 0.0,
        tenant_hot_max_age_us: 0,
        affinity_routing: false,
        ..RankConfig::default()
    };
    let hash = hash_bytes(hash);
    let request = LookupRequest::<&[u8]> {
        tenant,
        model: "m",
        scheme: "s",
        adapter: "",
        prefix_hash: &hash,
        prefix_token_count: 0,
        block_hashes: &[],
        block_token_counts: &[],
        token_ids: &[],
        cache_salt: "",
        media: &[],
        count_gpu_tokens: false,
        prompt: Prompt::Absent,
        ttft_ms: 0,
    };
    let answer = view.lookup(&request, now_us, &config, scratch);
    answer.scores.iter().map(|score| (client_of(&score.replica), score.matched_tokens)).collect()
}

/// Checks all nodes at an interval until the run ends.
pub(super) async fn run() {
    for interval in 1..=u64::MAX {
        tokio::time::sleep(INTERVAL).await;
        for process in process::members() {
            let metrics = process.metrics().unwrap();
            let log_ids = [metrics.purged, metrics.snapshot, metrics.last_applied, metrics.local_committed];
            let positions = log_ids.map(|id| id.as_ref().map_or(0, LogId::index));
            check(Invariant::Positions, positions.is_sorted(), || {
                format!("host {}: purged, snapshot, applied, committed: {positions:?}", process.host.number)
            });
            let node = process.node().unwrap();
            let checker = process.checker();
            checker.borrow_mut().check_clock(&process, &node);
            checker.borrow_mut().compare(&process, &node, interval);
        }
    }
}

//! Checks the invariants against the committed log. The first node that applies an index determines its entry, and all others
//! must agree. A small model of sessions, updates and evictions determines what lookups must show.

use crate::entry_codec;
use crate::membership::promise::Promise;
use crate::simulation::eviction_model::{Entries, Limits, ModelEntry};
use crate::simulation::executor;
use crate::simulation::node::Node;
use crate::simulation::world::{Invariant, WALL_AT_START_US, World};
use crate::types::{Membership, Payload};
use openraft::async_runtime::watch::WatchReceiver;
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::{Delta, EventKind};
use prefixd_index::{LookupRequest, LookupScratch, Prompt, RankConfig};
use prefixd_storage::{LogPos, LogRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

/// Number of hashes that clients report.
pub(super) const HASHES: u8 = 6;
/// Token count of an entry, less the number of its update: a lookup shows by it which update it found.
const BASE_TOKENS: i32 = 100;
/// Interval of checking all nodes.
const INTERVAL: Duration = Duration::from_millis(80);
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
    stream: u32,
    /// The log indexes at which it was applied.
    applied_at: Vec<u64>,
    /// The removals that the process had counted as lost when it received the update.
    lost_before: u64,
}

/// Known part of the committed log.
#[derive(Default)]
pub(super) struct Checker {
    cluster_id: Option<u128>,
    /// The disks that created the cluster.
    founders: BTreeSet<u64>,
    memberships: BTreeMap<u64, Membership>,
    limits: Limits,
    /// Term and hash of each committed entry.
    committed: BTreeMap<u64, (u64, u64)>,
    /// The committed commands, from which the model of a recovered cluster is built.
    commands: BTreeMap<u64, StampedCommand>,
    digests: BTreeMap<u64, u128>,
    /// Cluster time after each index.
    times: BTreeMap<u64, u64>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The last cluster time that a process showed.
    clocks: BTreeMap<u32, u64>,
    /// The index at which the lookups of a process were compared.
    compared: BTreeMap<u32, u64>,
    time_us: u64,
    sessions: BTreeMap<u128, u64>,
    entries: Entries,
    issued: BTreeMap<u64, Issued>,
    last_of_stream: BTreeMap<(u64, u32), u64>,
    /// The updates of each client and process that were acknowledged early.
    early_acks: BTreeMap<(u64, u32), Vec<u64>>,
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

impl Checker {
    /// Records that a disk adopted a cluster. If all disks of the last cluster are lost, that is a new one with a new log.
    pub(super) fn adopted(&mut self, cluster_id: u128, promise: Option<&Promise>) {
        if self.cluster_id != Some(cluster_id) {
            let founders =
                promise.iter().flat_map(|promise| promise.founders()).map(|founder| founder.node_id).collect();
            *self = Self { cluster_id: Some(cluster_id), founders, ..Self::default() };
        }
    }

    /// Returns the checker for a cluster that starts at `at`. The recovered disk had the committed log before `tail`.
    pub(super) fn recovered(&self, world: &World, tail: &[LogRecord], at: LogPos, membership: Membership) -> Self {
        let mut commands = self.commands.clone();
        commands.split_off(&tail.first().map_or(at.index, |record| record.pos.index));
        for record in tail {
            if let Ok(stamped) = entry_codec::decode_command(&record.body) {
                commands.insert(record.pos.index, stamped);
            }
        }
        let mut recovered = Self::default();
        for (index, stamped) in &commands {
            recovered.apply(world, *index, stamped);
        }
        recovered.commands = commands;
        recovered.committed.insert(at.index, (at.term, 0));
        recovered.memberships.insert(at.index, membership);
        recovered
    }

    /// The last index that any node has applied.
    pub(super) fn latest(&self) -> u64 {
        self.committed.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// The sets of voters of which a majority must agree: two while a membership change is halfway.
    pub(super) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        let latest = self.memberships.last_key_value();
        latest.map_or_else(|| vec![self.founders.clone()], |(_, membership)| membership.get_joint_config().clone())
    }

    /// The voters by the committed log, unless a change is halfway.
    pub(super) fn voters(&self) -> Option<&BTreeSet<u64>> {
        match &self.memberships.last_key_value()?.1.get_joint_config()[..] {
            [voters] => Some(voters),
            _ => None,
        }
    }

    /// True if exactly these disks are members, and all of them voters.
    pub(super) fn are_all_voters(&self, disks: &[u64]) -> bool {
        let members = self.memberships.last_key_value().map_or(0, |(_, membership)| membership.nodes().count());
        members == disks.len() && self.voters() == Some(&disks.iter().copied().collect())
    }

    /// Records that a node acts as the leader of a term.
    pub(super) fn leads(&mut self, world: &World, term: u64, node: u64) {
        let known = *self.leaders.entry(term).or_insert_with(|| {
            world.count("leader", node, (term, 0));
            node
        });
        world.check(Invariant::OneLeader, known == node, || format!("{known} and {node} both lead term {term}"));
    }

    /// Records that a node is about to apply an entry.
    pub(super) fn commit(&mut self, world: &World, node: u64, pos: LogPos, body: &[u8]) {
        let mut hasher = DefaultHasher::new();
        body.hash(&mut hasher);
        let entry = (pos.term, hasher.finish());
        world.trace("apply", node, (pos.index, entry.1));
        if let Some(known) = self.committed.get(&pos.index) {
            world.check(Invariant::Committed, *known == entry, || {
                format!(
                    "node {node} applies index {} of term {}, others applied another entry of term {} there",
                    pos.index, pos.term, known.0
                )
            });
            return;
        }
        if let Some(membership) = membership_of(pos, body) {
            world.count("membership", node, (pos.index, membership.get_joint_config().len() as u64));
            self.memberships.insert(pos.index, membership);
        }
        if world.options.checks_disks {
            self.check_quorum(world, node, pos);
        }
        let latest = self.latest();
        world.check(Invariant::Committed, latest == 0 || pos.index == latest + 1, || {
            format!("node {node} applies index {} while {latest} was the last", pos.index)
        });
        self.committed.insert(pos.index, entry);
        if let Ok(stamped) = entry_codec::decode_command(body) {
            self.apply(world, pos.index, &stamped);
            self.commands.insert(pos.index, stamped);
        }
    }

    /// Checks that an entry which is being applied is on the disks of a quorum, of both voter sets while a change is
    /// halfway. A leader counts by the latest membership in its log, which may not be committed yet.
    fn check_quorum(&self, world: &World, node: u64, pos: LogPos) {
        let holders: BTreeSet<u64> =
            world.disks().iter().filter(|disk| disk.has_durable(pos)).map(|disk| disk.node).collect();
        let is_on_quorum = |voter_sets: &[BTreeSet<u64>]| {
            voter_sets.iter().all(|voters| voters.intersection(&holders).count() * 2 > voters.len())
        };
        let known = self.memberships.range(..=pos.index).next_back();
        let known = known.map(|(_, membership)| membership.get_joint_config().clone()).unwrap_or_default();
        if is_on_quorum(&known) {
            return;
        }
        let is_by_later = world.disks().iter().any(|disk| {
            disk.log(|log| {
                log.records
                    .range(pos.index + 1..)
                    .filter_map(|(_, record)| membership_of(record.pos, &record.body))
                    .any(|membership| is_on_quorum(membership.get_joint_config()))
            })
        });
        world.check(Invariant::OnQuorum, is_by_later, || {
            format!("node {node} applies {pos:?}, which is on the disks {holders:?}; the voters are {known:?}")
        });
    }

    fn apply(&mut self, world: &World, index: u64, stamped: &StampedCommand) {
        self.time_us = self.time_us.max(stamped.stamp_us);
        match &stamped.command {
            Command::Deltas(batches) => {
                for batch in batches {
                    let last = self.sessions.get(&batch.session).copied();
                    if last.is_some_and(|last| batch.sequence <= last) {
                        world.count("repeat skipped", 0, (index, batch.sequence));
                        continue;
                    }
                    self.sessions.insert(batch.session, batch.sequence);
                    self.apply_batch(world, index, batch);
                }
            }
            Command::Sweep => {
                let marked = self.limits.after_sweep(self.time_us, &mut self.entries);
                world.count("sweep", 0, (index, marked as u64));
            }
            Command::ClusterMeta(meta) => self.limits.set_meta(meta.clone()),
            Command::SetPolicy(set) => {
                world.count("policy set", 0, (index, set.quotas.len() as u64));
                self.limits.set_policies(set);
            }
            Command::AccessCounts(_) => world.count("access counts", 0, (index, 0)),
            Command::Audit => world.count("audit", 0, (index, 0)),
            _ => {}
        }
    }

    fn apply_batch(&mut self, world: &World, index: u64, batch: &Batch) {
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
                    self.check_order(world, index, id, &hashes);
                    for hash in hashes {
                        let entry = ModelEntry { update: id, seen_us: self.time_us, may_be_gone: false };
                        self.entries.insert((client, hash), entry);
                    }
                    let marked = self.limits.after_update(tenant(client), &mut self.entries);
                    if marked > 0 {
                        world.count("update over a limit", client, (index, marked as u64));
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
    fn check_order(&mut self, world: &World, index: u64, id: u64, hashes: &[u8]) {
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
            world.fail(Invariant::StaysEvicted, format!("{message}; hash {hash} was evicted in between"));
        } else if world.options.checks_disks {
            world.fail(Invariant::AppliedOnce, message);
        }
    }

    /// Checks a node's digest after an index.
    pub(super) fn digest(&mut self, world: &World, node: u64, index: u64, digest: u128) {
        let known = *self.digests.entry(index).or_insert(digest);
        world.check(Invariant::Digest, known == digest, || {
            format!("node {node} has digest {digest:032x} at {index}, the first node there had {known:032x}")
        });
    }

    /// Checks the time of a node's state after an index.
    pub(super) fn time(&mut self, world: &World, node: u64, index: u64, time_us: u64) {
        let known = *self.times.entry(index).or_insert(time_us);
        world.check(Invariant::Time, known == time_us, || {
            format!("node {node} is at {time_us} us at index {index}, the first node there was at {known}")
        });
        let elapsed = u64::try_from(executor::elapsed().as_micros()).unwrap();
        let latest = WALL_AT_START_US + elapsed + elapsed / 80 + 200_000;
        world.check(Invariant::Time, time_us <= latest, || {
            format!("node {node} is at {time_us} us at index {index}, {} us ahead", time_us - latest)
        });
    }

    /// Gives a number to an update that a client sends.
    pub(super) fn issue(&mut self, client: u64, stream: u32, lost_before: u64) -> u64 {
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
    pub(super) fn acknowledge(&mut self, world: &World, id: u64, index: u64) {
        let Issued { client, stream, applied_at, lost_before } = &self.issued[&id];
        for earlier in self.early_acks.get(&(*client, *stream)).into_iter().flatten().filter(|other| **other < id) {
            let was_counted = *lost_before > self.issued[earlier].lost_before;
            world.check(Invariant::EarlyAck, self.is_applied(*earlier) || was_counted, || {
                format!("update {id} was acknowledged, but the earlier removal {earlier} isn't in the log")
            });
        }
        world.check(Invariant::Acknowledged, applied_at.iter().any(|at| *at <= index), || {
            format!("update {id} was acknowledged at {index}; it was applied at {applied_at:?}")
        });
    }

    /// Compares the lookups of a node that has applied everything with the model.
    fn compare(&mut self, world: &World, node: &Node, clients: u64, interval: u64) {
        let latest = self.latest();
        let is_idle = !interval.is_multiple_of(IDLE_INTERVALS) && self.compared.get(&node.group) == Some(&latest);
        if node.core.published.applied_index() != latest || is_idle {
            return;
        }
        self.compared.insert(node.group, latest);
        let now_us = node.core.published.now_us();
        let view = node.core.published.view.load_full();
        let mut scratch = LookupScratch::default();
        let mut entries = 0;
        for first in 0..clients.min(2) {
            let mut prefixes = 0;
            for hash in 0..HASHES {
                let shown = lookup(&view, tenant(first), hash, now_us, &mut scratch);
                entries += shown.len() as u64;
                prefixes += u64::from(!shown.is_empty());
                for client in (first..clients).step_by(2) {
                    self.compare_entry(world, node, (client, hash), shown.get(&client).copied(), now_us);
                }
            }
            let limit = self.limits.max_prefixes(tenant(first));
            world.check(Invariant::Limits, limit.is_none_or(|limit| prefixes <= limit), || {
                format!("node {} shows {prefixes} prefixes of {}, whose quota is {limit:?}", node.id, tenant(first))
            });
        }
        let limit = self.limits.max_entries();
        world.check(Invariant::Limits, limit.is_none_or(|limit| entries <= limit), || {
            format!("node {} shows {entries} entries, the cap is {limit:?}", node.id)
        });
        world.trace("compared", node.id, (self.latest(), 0));
    }

    fn compare_entry(&self, world: &World, node: &Node, (client, hash): (u64, u8), shown: Option<i32>, now_us: u64) {
        let entry = self.entries.get(&(client, hash));
        let age_us = entry.map_or(0, |entry| now_us.saturating_sub(entry.seen_us));
        let ttl_us = self.limits.ttl_us(tenant(client));
        if entry.is_some() && age_us.abs_diff(ttl_us) < EXPIRY_SLACK_US {
            return;
        }
        let expected = entry.filter(|_| age_us < ttl_us).map(|entry| tokens(entry.update));
        let is_evicted = shown.is_none() && entry.is_some_and(|entry| entry.may_be_gone);
        if is_evicted && expected.is_some() {
            world.count("entry evicted by a limit", node.id, (client, u64::from(hash)));
        }
        world.check(Invariant::Visible, shown == expected || is_evicted, || {
            format!(
                "node {} at index {} shows {shown:?} for hash {hash} of client {client}, the log says {entry:?}, \
                 {age_us} us ago",
                node.id,
                self.latest()
            )
        });
    }

    /// Checks that the cluster time of a process never runs backwards.
    fn check_clock(&mut self, world: &World, node: &Node) {
        let now_us = node.core.published.now_us();
        let last = self.clocks.entry(node.group).or_default();
        world.check(Invariant::Time, now_us >= *last, || {
            format!("the cluster time of node {} went from {last} to {now_us} us", node.id)
        });
        *last = now_us;
    }
}

/// The membership that a log record sets, if it sets one.
fn membership_of(pos: LogPos, body: &[u8]) -> Option<Membership> {
    match entry_codec::decode_entry(pos, body.into()).ok()?.payload {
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
pub(super) async fn run(world: Arc<World>, clients: u64) {
    for interval in 1u64.. {
        executor::sleep(INTERVAL).await;
        for node in world.nodes() {
            let checker = world.checker_of(node.cluster_id);
            let mut checker = checker.lock().unwrap();
            let (state, term, positions) = {
                let metrics = node.raft().metrics();
                let metrics = metrics.borrow_watched();
                let index = |id: &Option<crate::types::LogId>| id.as_ref().map_or(0, |id| id.index());
                let positions = [
                    index(&metrics.purged),
                    index(&metrics.snapshot),
                    index(&metrics.last_applied),
                    index(&metrics.local_committed),
                ];
                (metrics.state, metrics.current_term, positions)
            };
            if state == openraft::ServerState::Leader {
                checker.leads(&world, term, node.id);
            }
            world.check(Invariant::Positions, positions.is_sorted(), || {
                format!("node {}: purged, snapshot, applied, committed: {positions:?}", node.id)
            });
            checker.check_clock(&world, &node);
            checker.compare(&world, &node, clients, interval);
        }
    }
}

//! Deltas: the changes to the index that the log stores. The `proto` crate validates the reports that producers send,
//! and converts them to deltas. Applying a delta still accepts any value without a panic.
//!
//! The derived encodings are part of the log's format, see `raft/src/entry_codec/`. Like the API, that format
//! stores an absent time as 0 and an absent name as the empty string.

use crate::engine::ReplicaId;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;

pub use crate::packed_hashes::{BlockSizeRun, Chain, PackedHashes, SingleHashes};

/// A change to the index, made from a producer's report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Delta {
    /// Adds or refreshes entries of a replica, and replaces its stats if there are any.
    Update(Update),
    /// Removes entries, or confirms that a replica is alive.
    Event(Event),
    /// Changes of a registered engine's cache.
    Engine(Box<EngineDelta>),
}

/// Entries and stats of one replica in one (tenant, model, hash scheme). Entries that it doesn't name stay as they are.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Update {
    /// Replica that reports.
    pub replica: String,
    /// Tenant of the entries.
    pub tenant: String,
    /// Model of the entries.
    pub model: String,
    /// Hash scheme of all hashes. Empty if there are no entries.
    pub scheme: String,
    /// Time of the report by the producer's clock, in microseconds since the Unix epoch. 0, or a time after that of the
    /// log entry, counts as the time of the log entry.
    pub timestamp_us: u64,
    /// Entries in the order of the message.
    pub entries: Vec<EntryGroup>,
    /// New stats of the replica. They replace the previous ones completely.
    pub stats: Option<Stats>,
}

/// Prefixes that a replica holds in one adapter and tier: the blocks of a chain, then single hashes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntryGroup {
    /// Adapter; empty for the base model.
    pub adapter: Arc<str>,
    /// Storage tier as reported. Unspecified (0) was already replaced by 1.
    pub tier: i32,
    /// Blocks of a chain. They are written before `singles`.
    pub chain: Option<Chain>,
    /// Single hashes, each of a whole prefix.
    pub singles: SingleHashes,
}

impl EntryGroup {
    /// Appends a reported entry to `groups`. A single hash, given with its token count, joins the last group if that
    /// group has only single hashes of the same adapter and tier.
    pub fn add(
        groups: &mut Vec<Self>,
        adapter: &Arc<str>,
        tier: i32,
        chain: Option<Chain>,
        single: Option<(&[u8], i32)>,
    ) {
        if chain.is_none()
            && let Some((hash, tokens)) = single
            && let Some(last) = groups.last_mut()
            && last.has_only_singles()
            && last.tier == tier
            && last.adapter == *adapter
        {
            last.singles.push(hash, tokens);
        } else {
            groups.push(Self { adapter: Arc::clone(adapter), tier, chain, singles: single.into_iter().collect() });
        }
    }

    fn has_only_singles(&self) -> bool {
        self.chain.is_none() && !self.singles.is_empty()
    }

    /// Length of the adapter's name in bytes, or 0 if the `previous` group shares its allocation.
    pub fn adapter_bytes(&self, previous: Option<&Self>) -> usize {
        let is_shared = previous.is_some_and(|previous| Arc::ptr_eq(&previous.adapter, &self.adapter));
        if is_shared { 0 } else { self.adapter.len() }
    }

    /// Approximate size in memory without the adapter, see [`EntryGroup::adapter_bytes`].
    pub fn estimated_bytes(&self) -> usize {
        let chain = self.chain.as_ref().map_or(0, Chain::packed_bytes);
        size_of::<Self>() + chain + self.singles.packed_bytes()
    }
}

/// The names of the replica that a delta changes.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeltaNames<'a> {
    /// Tenant.
    pub tenant: &'a str,
    /// Model.
    pub model: &'a str,
    /// Replica.
    pub replica: &'a str,
}

impl Delta {
    /// Name of the tenant.
    pub fn tenant(&self) -> &str {
        self.names().tenant
    }

    /// Names of tenant, model and replica.
    pub fn names(&self) -> DeltaNames<'_> {
        match self {
            Self::Update(Update { tenant, model, replica, .. }) | Self::Event(Event { tenant, model, replica, .. }) => {
                DeltaNames { tenant, model, replica }
            }
            Self::Engine(delta) => {
                let Update { tenant, model, replica, .. } = &delta.update;
                DeltaNames { tenant, model, replica }
            }
        }
    }
}

impl Update {
    /// Number of blocks and single hashes.
    pub fn blocks(&self) -> usize {
        self.entries.iter().map(|group| group.singles.len() + group.chain.as_ref().map_or(0, Chain::len)).sum()
    }

    /// Names of the replica.
    pub fn replica_id(&self) -> ReplicaId {
        ReplicaId { tenant: self.tenant.clone(), model: self.model.clone(), replica: self.replica.clone() }
    }

    /// Approximate size in memory and in the log, see [`EntryGroup::estimated_bytes`].
    pub fn estimated_bytes(&self) -> usize {
        let mut bytes = self.replica.len() + self.tenant.len() + self.model.len() + self.scheme.len();
        let mut previous = None;
        for group in &self.entries {
            bytes += group.estimated_bytes() + group.adapter_bytes(previous);
            previous = Some(group);
        }
        bytes
    }
}

/// Statistics that a replica reports. NaN and infinities were already replaced by 0.
#[derive(Copy, Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct Stats {
    /// Bytes of KV cache in use.
    pub cache_memory_bytes: i64,
    /// Hit rate of the prefix cache, normally 0 to 1.
    pub hit_rate: f32,
    /// Load, normally 0 (idle) to 1 (saturated).
    pub pressure: f32,
    /// Total number of tokens served from the second tier.
    pub t2_hit_tokens: i64,
    /// Total number of tokens looked up in the second tier.
    pub t2_query_tokens: i64,
    /// Queue and KV cache of the engine.
    pub load: EngineLoad,
}

/// The stats of a replica at a point in time.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct TimedStats {
    /// The reported values.
    pub stats: Stats,
    /// Cluster time in microseconds.
    pub at_us: u64,
}

/// Load of an engine. `None` means unknown. Shown to operators; ranking ignores it.
#[derive(Copy, Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct EngineLoad {
    /// Requests that the engine is working on.
    pub running_requests: Option<u32>,
    /// Requests that wait in the engine's queue.
    pub waiting_requests: Option<u32>,
    /// Used part of the KV cache, normally 0 to 1.
    pub kv_usage: Option<f32>,
    /// Size of the KV cache in tokens.
    pub kv_capacity_tokens: Option<u64>,
}

/// Event of one replica in one (tenant, model). It applies to all hash schemes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Type of the event.
    pub kind: EventKind,
    /// Replica.
    pub replica: String,
    /// Tenant.
    pub tenant: String,
    /// Model.
    pub model: String,
}

/// Type of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// The replica evicted a hash.
    PrefixEvicted {
        /// Evicted hash.
        #[serde(with = "serde_bytes")]
        hash: Vec<u8>,
        /// Adapter whose entry was evicted; empty for all adapters.
        adapter: String,
    },
    /// The replica's cache is empty. Its stats are removed too.
    AllCleared,
    /// The replica is alive. Keeps its stats from expiring; entries aren't refreshed.
    ReplicaUpdated {
        /// See [`Update::timestamp_us`].
        timestamp_us: u64,
    },
}

/// Changes of a registered engine's cache. They apply together or not at all.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineDelta {
    /// Epoch of the registration.
    pub epoch: u64,
    /// Number of the report within the epoch, starting at 1.
    pub sequence: u64,
    /// Start of the [period](crate::period) in which the ancestors of the new blocks were reported; 0 if unknown.
    pub period_us: u64,
    /// True if the cache was emptied. Applies first.
    pub is_cleared: bool,
    /// Prefixes that the engine no longer holds. Applies before `update`.
    pub removed: Vec<RemovedHashes>,
    /// New entries and stats. It also names the replica.
    pub update: Update,
    /// True if the engine stops.
    pub is_leaving: bool,
}

/// A periodic message that shows that a registered engine is alive. It isn't part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Heartbeat {
    /// Epoch of the registration.
    pub epoch: u64,
    /// Cluster time of its arrival in microseconds.
    pub at_us: u64,
    /// Cluster time up to which the index has the changes of the engine's cache.
    pub current_us: u64,
    /// True if the engine may hold blocks that its reports lack.
    pub is_cache_incomplete: bool,
    /// True if the model is hybrid, but the reports have no resume points.
    pub ignores_resume_points: bool,
    /// Blocks that the engine has stored in about the last minute.
    pub stored_blocks: u32,
    /// How many of `stored_blocks` the producer couldn't report, because their ancestors are unknown.
    pub unplaced_blocks: u32,
    /// Number of data-parallel ranks at the engine's address; 0 if it is unknown.
    pub ranks: u32,
    /// The lowest of these ranks.
    pub first_rank: u32,
    /// Stats of the engine, if they are known.
    pub stats: Option<Stats>,
    /// Totals of the engine since any fixed time, if they are known.
    pub counters: Option<CacheCounters>,
    /// Further names under which the engine serves its model.
    pub other_names: Vec<String>,
    /// Limit of the tokens of a prompt and its answer; 0 if it is unknown.
    pub context_tokens: u64,
    /// The engine's health and metrics as an encoded message, which only the router reads.
    pub reading: Option<Arc<[u8]>>,
}

/// Prompt tokens that engines have looked for in their caches, by their own count.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheCounters {
    /// All of these tokens.
    pub queried_tokens: u64,
    /// The tokens that were cached, in any tier.
    pub found_tokens: u64,
    /// The part of `found_tokens` from tiers whose blocks the index may not know.
    pub unreported_tokens: u64,
}

impl CacheCounters {
    /// Returns the increase since an earlier reading. It is 0 if the counters were reset in between.
    pub fn since(self, earlier: Self) -> Self {
        let queried_tokens = self.queried_tokens.saturating_sub(earlier.queried_tokens);
        let found_tokens = self.found_tokens.saturating_sub(earlier.found_tokens).min(queried_tokens);
        let unreported_tokens = self.unreported_tokens.saturating_sub(earlier.unreported_tokens).min(found_tokens);
        Self { queried_tokens, found_tokens, unreported_tokens }
    }

    /// Adds other counts, up to the largest value.
    pub fn add(&mut self, other: Self) {
        self.queried_tokens = self.queried_tokens.saturating_add(other.queried_tokens);
        self.found_tokens = self.found_tokens.saturating_add(other.found_tokens);
        self.unreported_tokens = self.unreported_tokens.saturating_add(other.unreported_tokens);
    }
}

impl Heartbeat {
    /// Share of the recently stored blocks that are unplaced, from 0 to 1; `None` if no block was counted.
    pub fn unplaced_share(&self) -> Option<f64> {
        (self.stored_blocks > 0).then(|| f64::from(self.unplaced_blocks) / f64::from(self.stored_blocks))
    }

    pub(crate) fn rank_range(&self) -> Option<RangeInclusive<u32>> {
        let further_ranks = self.ranks.checked_sub(1)?;
        Some(self.first_rank..=self.first_rank.saturating_add(further_ranks))
    }

    pub(crate) fn timed_stats(&self) -> Option<TimedStats> {
        Some(TimedStats { stats: self.stats?, at_us: self.at_us })
    }
}

/// Hashes that an engine removed from its cache.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RemovedHashes {
    /// Adapter of the hashes; empty for the base model.
    pub adapter: Arc<str>,
    /// Hashes.
    pub hashes: PackedHashes,
}

impl EngineDelta {
    /// Names of the replica.
    pub fn replica_id(&self) -> ReplicaId {
        self.update.replica_id()
    }

    /// True if it changes neither the cache nor the status of an active engine.
    pub fn is_empty(&self) -> bool {
        !self.is_cleared
            && !self.is_leaving
            && self.removed.iter().all(|removed| removed.hashes.is_empty())
            && self.update.entries.is_empty()
    }

    /// Approximate size in memory and in the log.
    pub fn estimated_bytes(&self) -> usize {
        let removed = self
            .removed
            .iter()
            .map(|removed| size_of::<RemovedHashes>() + removed.adapter.len() + removed.hashes.packed_bytes());
        size_of::<Self>() + removed.sum::<usize>() + self.update.estimated_bytes()
    }
}

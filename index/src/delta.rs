//! Deltas: the changes to the index that the log stores. The `proto` crate validates the reports that producers send,
//! and converts them to deltas. Applying a delta still accepts any value without a panic.
//!
//! The derived encodings are part of the log's format, see `raft/src/entry_codec/`. Like the API, that format
//! stores an absent time as 0 and an absent name as the empty string.

use crate::engine::ReplicaId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Value of `PackedHashes::width` if the hashes have no common, positive length, or if there are none.
const MIXED_WIDTHS: u8 = 0;
/// Replaces a token count that overflows in a damaged log. Like any negative count, it makes its entry invalid.
const INVALID_TOKENS: i32 = -1;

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

/// Hashes of whole prefixes, packed, each with the number of tokens that it covers.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct SingleHashes {
    hashes: PackedHashes,
    tokens: Vec<PrefixLengthRun>,
}

/// Run of single hashes whose token counts differ by a constant step, as those of neighbouring blocks do.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PrefixLengthRun {
    first: i32,
    step: i32,
    len: u32,
}

/// Hashes and token counts of consecutive blocks, packed. Applying the log entry makes one index entry of each block.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Chain {
    hashes: PackedHashes,
    counts: Vec<BlockSizeRun>,
}

/// Hashes in one byte string.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct PackedHashes {
    /// Length of every hash in bytes. If it is [`MIXED_WIDTHS`], `widths` has the length of each hash.
    width: u8,
    #[serde(with = "serde_bytes")]
    widths: Vec<u8>,
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
}

/// Run of consecutive blocks with equal token counts.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockSizeRun {
    /// Tokens of each block.
    pub tokens: i32,
    /// Number of blocks.
    pub repeat: u32,
}

impl PackedHashes {
    /// Packs hashes. Returns `None` if one is longer than 255 bytes.
    pub fn pack<B: AsRef<[u8]>>(hashes: &[B]) -> Option<Self> {
        let first_width = hashes.first().map_or(0, |hash| hash.as_ref().len());
        let is_uniform = first_width != 0 && hashes.iter().all(|hash| hash.as_ref().len() == first_width);
        let mut bytes = Vec::with_capacity(hashes.iter().map(|hash| hash.as_ref().len()).sum());
        for hash in hashes {
            bytes.extend_from_slice(hash.as_ref());
        }
        if is_uniform {
            return Some(Self { width: u8::try_from(first_width).ok()?, widths: Vec::new(), bytes });
        }
        let widths = hashes.iter().map(|hash| u8::try_from(hash.as_ref().len()).ok()).collect::<Option<Vec<u8>>>()?;
        Some(Self { width: MIXED_WIDTHS, widths, bytes })
    }

    /// Adds a hash. A hash of more than 255 bytes is stored as an empty hash, which is equally invalid.
    fn push(&mut self, hash: &[u8]) {
        let hash = if hash.len() <= usize::from(u8::MAX) { hash } else { &[] };
        let width = hash.len() as u8;
        let is_first = self.width == MIXED_WIDTHS && self.widths.is_empty();
        if is_first && width > 0 {
            self.width = width;
        } else if self.width == MIXED_WIDTHS {
            self.widths.push(width);
        } else if self.width != width {
            // The hashes no longer have a common length.
            self.widths = vec![self.width; self.len()];
            self.widths.push(width);
            self.width = MIXED_WIDTHS;
        }
        self.bytes.extend_from_slice(hash);
    }

    /// Number of hashes.
    pub fn len(&self) -> usize {
        match self.width {
            MIXED_WIDTHS => self.widths.len(),
            width => self.bytes.len() / usize::from(width),
        }
    }

    /// True if there are no hashes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn packed_bytes(&self) -> usize {
        self.bytes.len() + self.widths.len()
    }

    /// Iterates over the hashes in order. Ends early if the packed data is damaged.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> + '_ {
        let mut rest: &[u8] = &self.bytes;
        (0..self.len()).map_while(move |i| {
            let width = match self.width {
                MIXED_WIDTHS => usize::from(*self.widths.get(i)?),
                width => usize::from(width),
            };
            let (hash, tail) = rest.split_at_checked(width)?;
            rest = tail;
            Some(hash)
        })
    }
}

impl SingleHashes {
    /// Adds a hash and the number of tokens that it covers.
    pub fn push(&mut self, hash: &[u8], tokens: i32) {
        self.hashes.push(hash);
        if !self.tokens.last_mut().is_some_and(|run| run.try_extend(tokens)) {
            self.tokens.push(PrefixLengthRun { first: tokens, step: 0, len: 1 });
        }
    }

    /// Number of hashes.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    /// True if there are no hashes.
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Iterates over the hashes and their token counts. A count that overflows is returned as negative.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], i32)> + '_ {
        let tokens = self.tokens.iter().flat_map(|run| (0..run.len).map(|i| run.get(i).unwrap_or(INVALID_TOKENS)));
        self.hashes.iter().zip(tokens)
    }
}

/// Collects hashes with their token counts.
impl<'h> FromIterator<(&'h [u8], i32)> for SingleHashes {
    fn from_iter<I: IntoIterator<Item = (&'h [u8], i32)>>(hashes: I) -> Self {
        let mut singles = Self::default();
        for (hash, tokens) in hashes {
            singles.push(hash, tokens);
        }
        singles
    }
}

impl PrefixLengthRun {
    /// Appends a token count. Returns false if it doesn't continue the run.
    fn try_extend(&mut self, tokens: i32) -> bool {
        if self.len == 1 {
            // The second count defines the step.
            let Some(step) = tokens.checked_sub(self.first) else { return false };
            self.step = step;
        }
        let continues = self.len < u32::MAX && self.get(self.len) == Some(tokens);
        if continues {
            self.len += 1;
        }
        continues
    }

    /// Token count at a position; `None` if it exceeds 32 bits.
    fn get(&self, position: u32) -> Option<i32> {
        i32::try_from(i64::from(self.first) + i64::from(self.step) * i64::from(position)).ok()
    }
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
        let SingleHashes { hashes, tokens } = &self.singles;
        let chain = self.chain.as_ref().map_or(0, Chain::packed_bytes);
        let singles = hashes.packed_bytes() + tokens.len() * size_of::<PrefixLengthRun>();
        size_of::<Self>() + chain + singles
    }
}

impl Delta {
    /// Name of the tenant.
    pub fn tenant(&self) -> &str {
        let (tenant, ..) = self.names();
        tenant
    }

    /// Names of tenant, model and replica.
    pub fn names(&self) -> (&str, &str, &str) {
        match self {
            Self::Update(update) => (&update.tenant, &update.model, &update.replica),
            Self::Event(event) => (&event.tenant, &event.model, &event.replica),
            Self::Engine(delta) => (&delta.update.tenant, &delta.update.model, &delta.update.replica),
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

impl Chain {
    /// Packs hashes and token counts. Returns `None` if their numbers differ, if there are none, or if a hash is longer
    /// than 255 bytes.
    pub fn pack<B: AsRef<[u8]>>(hashes: &[B], counts: &[i32]) -> Option<Self> {
        if hashes.len() != counts.len() || hashes.is_empty() {
            return None;
        }
        let mut runs: Vec<BlockSizeRun> = Vec::new();
        for &tokens in counts {
            match runs.last_mut() {
                Some(run) if run.tokens == tokens && run.repeat < u32::MAX => run.repeat += 1,
                _ => runs.push(BlockSizeRun { tokens, repeat: 1 }),
            }
        }
        Some(Self { hashes: PackedHashes::pack(hashes)?, counts: runs })
    }

    /// Number of blocks.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    /// True if there are no blocks.
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Packed size in bytes, for queue limits.
    pub fn packed_bytes(&self) -> usize {
        self.hashes.packed_bytes() + self.counts.len() * size_of::<BlockSizeRun>()
    }

    /// Checks a chain from any source: 1 to `max_blocks` blocks, hashes of 1 to `max_hash_bytes` bytes, and a token
    /// count that isn't negative for each.
    pub fn is_valid(&self, max_hash_bytes: usize, max_blocks: usize) -> bool {
        let blocks = self.len();
        let sized_blocks: u64 = self.counts.iter().map(|run| u64::from(run.repeat)).sum();
        let valid_hashes = self.hashes.iter().filter(|hash| (1..=max_hash_bytes).contains(&hash.len())).count();
        (1..=max_blocks).contains(&blocks)
            && valid_hashes == blocks
            && sized_blocks == blocks as u64
            && self.counts.iter().all(|run| run.tokens >= 0)
    }

    /// Iterates over the hash of each block and the token count of the chain up to its end. Sums saturate.
    pub fn blocks(&self) -> impl Iterator<Item = (&[u8], i32)> + '_ {
        let counts = self.counts.iter().flat_map(|run| std::iter::repeat_n(run.tokens, run.repeat as usize));
        let cumulative = counts.scan(0i32, |sum, tokens| {
            *sum = sum.saturating_add(tokens);
            Some(*sum)
        });
        self.hashes.iter().zip(cumulative)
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
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct Heartbeat {
    /// Epoch of the registration.
    pub epoch: u64,
    /// Cluster time of its arrival in microseconds.
    pub at_us: u64,
    /// Cluster time up to which the index has the changes of the engine's cache.
    pub current_us: u64,
    /// True if the engine may hold blocks that its reports lack.
    pub is_cache_incomplete: bool,
    /// Blocks that the engine has stored in about the last minute.
    pub stored_blocks: u32,
    /// How many of `stored_blocks` the producer couldn't report, because their ancestors are unknown.
    pub unplaced_blocks: u32,
    /// Stats of the engine, if they are known.
    pub stats: Option<Stats>,
}

impl Heartbeat {
    /// Share of the recently stored blocks that are unplaced, from 0 to 1; `None` if no block was counted.
    pub fn unplaced_share(&self) -> Option<f64> {
        (self.stored_blocks > 0).then(|| f64::from(self.unplaced_blocks) / f64::from(self.stored_blocks))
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

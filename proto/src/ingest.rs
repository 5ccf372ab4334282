//! Conversion of updates and events to deltas of the log. Invalid parts of a message are dropped and counted by
//! [`DropReason`]; the rest is applied. The index relies on these checks.

use crate::codec::Received;
use crate::inferencecache as wire;
use crate::inferencecache::cache_event::Type;
use bytes::{Buf, Bytes};
use prefixd_index::delta::{Chain, EngineLoad, EntryGroup, Event, EventKind, Stats, Update};
use prefixd_index::limits::{MAX_CHAIN_BLOCKS, MAX_HASH_BYTES, MAX_ID_BYTES, RESERVED_TENANT};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use std::sync::Arc;

/// Reason for which an update, event or entry was dropped.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// An update or event has no replica_id.
    EmptyReplica,
    /// An update or event has no tenant_id.
    EmptyTenant,
    /// An update or event has no model_id.
    EmptyModel,
    /// The update of an entry has no hash_scheme.
    EmptyScheme,
    /// An id is longer than [`MAX_ID_BYTES`].
    IdTooLong,
    /// An entry or eviction has no hash, or a chain has an empty one.
    EmptyHash,
    /// A hash is longer than [`MAX_HASH_BYTES`].
    HashTooLong,
    /// A token count is negative.
    NegativeTokens,
    /// A chain has different numbers of hashes and token counts.
    ChainLengths,
    /// A chain has more than [`MAX_CHAIN_BLOCKS`].
    ChainTooLong,
}

impl DropReason {
    /// All reasons, in the order of their counters.
    pub const ALL: [Self; 10] = [
        Self::EmptyReplica,
        Self::EmptyTenant,
        Self::EmptyModel,
        Self::EmptyScheme,
        Self::IdTooLong,
        Self::EmptyHash,
        Self::HashTooLong,
        Self::NegativeTokens,
        Self::ChainLengths,
        Self::ChainTooLong,
    ];

    /// Returns the value of the metric's label.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::EmptyReplica => "empty_replica",
            Self::EmptyTenant => "empty_tenant",
            Self::EmptyModel => "empty_model",
            Self::EmptyScheme => "empty_scheme",
            Self::IdTooLong => "id_too_long",
            Self::EmptyHash => "empty_hash",
            Self::HashTooLong => "hash_too_long",
            Self::NegativeTokens => "negative_tokens",
            Self::ChainLengths => "chain_lengths",
            Self::ChainTooLong => "chain_too_long",
        }
    }
}

/// Numbers of drops by reason.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct DropCounts([u64; DropReason::ALL.len()]);

impl DropCounts {
    /// Counts one drop.
    pub fn count(&mut self, reason: DropReason) {
        self.add(reason, 1);
    }

    /// Counts `n` drops.
    pub fn add(&mut self, reason: DropReason, n: u64) {
        if let Some(slot) = self.0.get_mut(reason as usize) {
            *slot = slot.saturating_add(n);
        }
    }

    /// Returns the number of drops for one reason.
    pub fn of(&self, reason: DropReason) -> u64 {
        self.0.get(reason as usize).copied().unwrap_or(0)
    }

    /// Returns the reasons with drops, and their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL.into_iter().map(|reason| (reason, self.of(reason))).filter(|(_, n)| *n > 0)
    }
}

/// Message of ReportCacheState whose entries are still encoded. They are converted in parts, so that memory stays bounded
/// whatever the message expands to.
#[derive(Debug)]
pub struct Report {
    /// All fields but the entries.
    fields: wire::CacheStateUpdate,
    adapter: Arc<str>,
    /// Encoded message from the next entry to the last one.
    rest: Bytes,
    is_done: bool,
}

/// Number of the field `prefixes` in CacheStateUpdate.
const PREFIXES: u32 = 6;
/// Number of the field `block_token_counts` in PrefixEntry.
const BLOCK_TOKEN_COUNTS: u32 = 4;
/// Maximum size of an encoded int32.
const MAX_VARINT_BYTES: u64 = 10;
/// Encoded bytes of a message that one part covers at most.
const PART_BYTES: usize = 256 << 10;

impl Received for Report {
    fn decode(message: Bytes) -> Result<Self, DecodeError> {
        Self::decode(message)
    }
}

impl Report {
    /// Decodes everything but the entries.
    ///
    /// # Errors
    /// The bytes are no valid message.
    pub fn decode(message: Bytes) -> Result<Self, DecodeError> {
        let mut fields = wire::CacheStateUpdate::default();
        let (mut unread, mut entries) = (message.clone(), None);
        while unread.has_remaining() {
            let start = message.len() - unread.len();
            let (tag, wire_type) = decode_key(&mut unread)?;
            if tag == PREFIXES && wire_type == WireType::LengthDelimited {
                skip_field(wire_type, tag, &mut unread, DecodeContext::default())?;
                entries = Some((entries.map_or(start, |(first, _)| first), message.len() - unread.len()));
            } else {
                fields.merge_field(tag, wire_type, &mut unread, DecodeContext::default())?;
            }
        }
        let rest = entries.map_or_else(Bytes::new, |(start, end)| message.slice(start..end));
        Ok(Self { adapter: std::mem::take(&mut fields.adapter_id).into(), fields, rest, is_done: false })
    }

    /// Tenant of the report.
    pub fn tenant(&self) -> &str {
        &self.fields.tenant_id
    }

    /// Tenant, model and replica of the report. They may be invalid.
    pub fn names(&self) -> (&str, &str, &str) {
        (&self.fields.tenant_id, &self.fields.model_id, &self.fields.replica_id)
    }

    /// True once the whole message is converted.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Converts the next part of the message. Returns `None` if nothing of it is left to apply. The stats are in the last
    /// part, since they apply after the entries.
    /// `max_bytes` limits [`Update::estimated_bytes`]; only an update with a single entry may exceed it.
    ///
    /// # Errors
    /// An entry can't be decoded.
    pub fn next_update(&mut self, max_bytes: usize, drops: &mut DropCounts) -> Result<Option<Update>, DecodeError> {
        let fields = &self.fields;
        if fields.tenant_id == RESERVED_TENANT {
            self.is_done = true;
            return Ok(None);
        }
        if let Some(reason) = bad_ids(&fields.replica_id, &fields.tenant_id, &fields.model_id) {
            drops.count(reason);
            self.is_done = true;
            return Ok(None);
        }
        let bad_scheme = match fields.hash_scheme.len() {
            0 => Some(DropReason::EmptyScheme),
            len if len > MAX_ID_BYTES => Some(DropReason::IdTooLong),
            _ => None,
        };
        let mut entries: Vec<EntryGroup> = Vec::new();
        let last_bytes = |groups: &[EntryGroup]| groups.last().map_or(0, |group| group.estimated_bytes());
        let mut bytes = 0;
        let end = self.rest.len().saturating_sub(PART_BYTES);
        while let Some(encoded) = self.next_entry()? {
            let (groups, before) = (entries.len(), last_bytes(&entries));
            match bad_scheme {
                Some(reason) => drops.count(reason),
                None => add_entry(&mut entries, encoded, &self.adapter, drops)?,
            }
            bytes += last_bytes(&entries) - if entries.len() == groups { before } else { 0 };
            if entries.len() > groups
                && let [.., last] = &entries[..]
            {
                bytes += last.adapter_bytes(groups.checked_sub(1).map(|before| &entries[before]));
            }
            if bytes >= max_bytes || self.rest.len() <= end {
                break;
            }
        }
        self.is_done = self.rest.is_empty();
        let fields = &self.fields;
        let stats = fields.stats.as_ref().filter(|_| self.is_done).map(stats);
        if entries.is_empty() && stats.is_none() {
            return Ok(None);
        }
        Ok(Some(Update {
            replica: fields.replica_id.clone(),
            tenant: fields.tenant_id.clone(),
            model: fields.model_id.clone(),
            // Without entries the scheme is unused, and an invalid one must not reach the log.
            scheme: if entries.is_empty() { String::new() } else { fields.hash_scheme.clone() },
            timestamp_us: timestamp_us(fields.timestamp_us),
            entries,
            stats,
        }))
    }

    /// Takes the next encoded entry; `None` after the last one.
    fn next_entry(&mut self) -> Result<Option<Bytes>, DecodeError> {
        while self.rest.has_remaining() {
            let (tag, wire_type) = decode_key(&mut self.rest)?;
            if tag != PREFIXES {
                skip_field(wire_type, tag, &mut self.rest, DecodeContext::default())?;
                continue;
            }
            // `decode` has checked that the whole entry is there.
            let length = usize::try_from(decode_varint(&mut self.rest)?).unwrap_or(usize::MAX);
            return Ok(Some(self.rest.split_to(length.min(self.rest.len()))));
        }
        Ok(None)
    }
}

/// Counts the parts of a report that nodes would drop.
///
/// # Errors
/// The bytes are no valid message.
pub fn count_drops(report: &wire::CacheStateUpdate) -> Result<DropCounts, DecodeError> {
    let mut drops = DropCounts::default();
    let mut parts = Report::decode(report.encode_to_vec().into())?;
    while !parts.is_done() {
        parts.next_update(PART_BYTES, &mut drops)?;
    }
    Ok(drops)
}

/// Returns the reason why an event is dropped. An event that changes nothing anyway has no reason.
pub fn event_drop_reason(message: &wire::CacheEvent) -> Option<DropReason> {
    let kind = message.r#type();
    if message.tenant_id == RESERVED_TENANT || matches!(kind, Type::Unspecified | Type::PrefixAdded) {
        return None;
    }
    bad_ids(&message.replica_id, &message.tenant_id, &message.model_id).or_else(|| match kind {
        Type::PrefixEvicted => bad_hash(&message.prefix_hash)
            .or_else(|| (message.adapter_id.len() > MAX_ID_BYTES).then_some(DropReason::IdTooLong)),
        _ => None,
    })
}

/// Converts an event. Returns `None` if it is invalid or changes nothing.
pub fn event(message: wire::CacheEvent, drops: &mut DropCounts) -> Option<Event> {
    if let Some(reason) = event_drop_reason(&message) {
        drops.count(reason);
        return None;
    }
    if message.tenant_id == RESERVED_TENANT {
        return None;
    }
    let kind = match message.r#type() {
        Type::PrefixEvicted => {
            EventKind::PrefixEvicted { hash: message.prefix_hash.to_vec(), adapter: message.adapter_id }
        }
        Type::AllCleared => EventKind::AllCleared,
        Type::ReplicaUpdated => EventKind::ReplicaUpdated { timestamp_us: timestamp_us(message.timestamp_us) },
        Type::Unspecified | Type::PrefixAdded => return None,
    };
    Some(Event { kind, replica: message.replica_id, tenant: message.tenant_id, model: message.model_id })
}

/// Decodes an entry and adds it to `groups`, or drops it and counts why.
fn add_entry(
    groups: &mut Vec<EntryGroup>,
    encoded: Bytes,
    default_adapter: &Arc<str>,
    drops: &mut DropCounts,
) -> Result<(), DecodeError> {
    let added = match decode_entry(encoded)? {
        Some(message) => convert_entry(groups, &message, default_adapter, drops),
        None => Err(DropReason::ChainTooLong),
    };
    if let Err(reason) = added {
        drops.count(reason);
    }
    Ok(())
}

/// Decodes an entry. Stops if it has too many blocks, and returns `None`: decoded, an empty hash takes 16 times the space.
fn decode_entry(mut encoded: Bytes) -> Result<Option<wire::PrefixEntry>, DecodeError> {
    let mut entry = wire::PrefixEntry::default();
    while encoded.has_remaining() {
        let (tag, wire_type) = decode_key(&mut encoded)?;
        if tag == BLOCK_TOKEN_COUNTS
            && wire_type == WireType::LengthDelimited
            && decode_varint(&mut encoded.clone())? > MAX_CHAIN_BLOCKS as u64 * MAX_VARINT_BYTES
        {
            return Ok(None);
        }
        entry.merge_field(tag, wire_type, &mut encoded, DecodeContext::default())?;
        if entry.block_hashes.len() > MAX_CHAIN_BLOCKS {
            return Ok(None);
        }
    }
    Ok(Some(entry))
}

/// Adds an entry to `groups`, or returns why it is dropped. A bad prefix_hash beside a good chain is counted here, and only
/// the hash is dropped.
fn convert_entry(
    groups: &mut Vec<EntryGroup>,
    message: &wire::PrefixEntry,
    default_adapter: &Arc<str>,
    drops: &mut DropCounts,
) -> Result<(), DropReason> {
    let last = groups.last().map(|group| &group.adapter).filter(|adapter| ***adapter == *message.adapter_id);
    let adapter = match (message.adapter_id.as_str(), last) {
        ("", _) => Arc::clone(default_adapter),
        (_, Some(last)) => Arc::clone(last),
        (adapter, None) => adapter.into(),
    };
    if adapter.len() > MAX_ID_BYTES {
        return Err(DropReason::IdTooLong);
    }
    let chain = chain(&message.block_hashes, &message.block_token_counts)?;
    let single = match bad_single(&message.prefix_hash, message.token_count) {
        None => Some((&message.prefix_hash[..], message.token_count)),
        Some(reason) if chain.is_none() => return Err(reason),
        Some(reason) => {
            if !message.prefix_hash.is_empty() {
                drops.count(reason);
            }
            None
        }
    };
    let tier = match message.tier {
        0 => wire::CacheTier::T1 as i32,
        tier => tier,
    };
    EntryGroup::add(groups, &adapter, tier, chain, single);
    Ok(())
}

fn chain<B: AsRef<[u8]>>(hashes: &[B], counts: &[i32]) -> Result<Option<Chain>, DropReason> {
    if hashes.is_empty() && counts.is_empty() {
        return Ok(None);
    }
    if hashes.len() != counts.len() {
        return Err(DropReason::ChainLengths);
    }
    if hashes.len() > MAX_CHAIN_BLOCKS {
        return Err(DropReason::ChainTooLong);
    }
    if let Some(reason) = hashes.iter().find_map(|hash| bad_hash(hash.as_ref())) {
        return Err(reason);
    }
    if counts.iter().any(|tokens| *tokens < 0) {
        return Err(DropReason::NegativeTokens);
    }
    Chain::pack(hashes, counts).map(Some).ok_or(DropReason::ChainLengths)
}

fn bad_single(hash: &[u8], token_count: i32) -> Option<DropReason> {
    bad_hash(hash).or((token_count < 0).then_some(DropReason::NegativeTokens))
}

fn bad_hash(hash: &[u8]) -> Option<DropReason> {
    match hash.len() {
        0 => Some(DropReason::EmptyHash),
        len if len > MAX_HASH_BYTES => Some(DropReason::HashTooLong),
        _ => None,
    }
}

fn bad_ids(replica: &str, tenant: &str, model: &str) -> Option<DropReason> {
    if replica.is_empty() {
        return Some(DropReason::EmptyReplica);
    }
    if tenant.is_empty() {
        return Some(DropReason::EmptyTenant);
    }
    if model.is_empty() {
        return Some(DropReason::EmptyModel);
    }
    [replica, tenant, model].iter().any(|id| id.len() > MAX_ID_BYTES).then_some(DropReason::IdTooLong)
}

pub(crate) fn stats(message: &wire::ReplicaStats) -> Stats {
    let finite = |value: f32| if value.is_finite() { value } else { 0.0 };
    Stats {
        cache_memory_bytes: message.cache_memory_bytes,
        hit_rate: finite(message.hit_rate),
        pressure: finite(message.pressure),
        t2_hit_tokens: message.t2_hit_tokens,
        t2_query_tokens: message.t2_query_tokens,
        load: EngineLoad {
            running_requests: message.running_requests,
            waiting_requests: message.waiting_requests,
            kv_usage: message.kv_usage.filter(|usage| usage.is_finite()),
            kv_capacity_tokens: message.kv_capacity_tokens,
        },
    }
}

/// Converts a timestamp. 0 or less means "now", which is 0 in the log.
fn timestamp_us(sent: i64) -> u64 {
    u64::try_from(sent).unwrap_or(0)
}

#[cfg(test)]
mod tests;

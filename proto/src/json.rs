//! Messages of the gRPC API as JSON. Fields have their protobuf names in snake_case or camelCase, and all are optional.
//! Hashes are in hexadecimal, unlike in protobuf's own JSON mapping, which has base64. Unknown fields are errors.

use crate::inferencecache as pb;
use serde::{Deserialize, Deserializer};

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct LookupRequest {
    #[serde(alias = "modelId")]
    model_id: String,
    #[serde(alias = "tenantId")]
    tenant_id: String,
    #[serde(alias = "prefixHash")]
    prefix_hash: HexBytes,
    #[serde(alias = "prefixTokenCount")]
    prefix_token_count: i32,
    #[serde(alias = "hashScheme")]
    hash_scheme: String,
    slo: Option<Slo>,
    #[serde(alias = "blockHashes")]
    block_hashes: Vec<HexBytes>,
    #[serde(alias = "blockTokenCounts")]
    block_token_counts: Vec<i32>,
    #[serde(alias = "tokenIds")]
    token_ids: Vec<u32>,
    #[serde(alias = "promptText")]
    prompt_text: String,
    #[serde(alias = "adapterId")]
    adapter_id: String,
    #[serde(alias = "cacheSalt")]
    cache_salt: String,
    #[serde(alias = "maxReplicas")]
    max_replicas: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Slo {
    #[serde(alias = "ttftMs")]
    ttft_ms: i32,
    #[serde(alias = "tbtMs")]
    tbt_ms: i32,
}

/// A message that reports cached prefixes. In JSON, an event has a `type` and an update has none.
#[derive(Debug)]
pub enum Report {
    /// A message for ReportCacheState.
    Update(pb::CacheStateUpdate),
    /// A message for PublishEvent.
    Event(pb::CacheEvent),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Update {
    #[serde(alias = "replicaId")]
    replica_id: String,
    #[serde(alias = "modelId")]
    model_id: String,
    #[serde(alias = "tenantId")]
    tenant_id: String,
    #[serde(alias = "hashScheme")]
    hash_scheme: String,
    #[serde(alias = "timestampUs")]
    timestamp_us: i64,
    prefixes: Vec<Entry>,
    stats: Option<Stats>,
    #[serde(alias = "adapterId")]
    adapter_id: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Entry {
    #[serde(alias = "prefixHash")]
    prefix_hash: HexBytes,
    #[serde(alias = "tokenCount")]
    token_count: i32,
    #[serde(alias = "blockHashes")]
    block_hashes: Vec<HexBytes>,
    #[serde(alias = "blockTokenCounts")]
    block_token_counts: Vec<i32>,
    tier: Option<EnumValue>,
    #[serde(alias = "adapterId")]
    adapter_id: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Stats {
    #[serde(alias = "replicaId")]
    replica_id: String,
    #[serde(alias = "cacheMemoryBytes")]
    cache_memory_bytes: i64,
    #[serde(alias = "hitRate")]
    hit_rate: f32,
    pressure: f32,
    #[serde(alias = "clientVersion")]
    client_version: String,
    #[serde(alias = "t2HitTokens")]
    t2_hit_tokens: i64,
    #[serde(alias = "t2QueryTokens")]
    t2_query_tokens: i64,
    #[serde(alias = "runningRequests")]
    running_requests: Option<u32>,
    #[serde(alias = "waitingRequests")]
    waiting_requests: Option<u32>,
    #[serde(alias = "kvUsage")]
    kv_usage: Option<f32>,
    #[serde(alias = "kvCapacityTokens")]
    kv_capacity_tokens: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Event {
    r#type: Option<EnumValue>,
    #[serde(alias = "replicaId")]
    replica_id: String,
    #[serde(alias = "modelId")]
    model_id: String,
    #[serde(alias = "tenantId")]
    tenant_id: String,
    #[serde(alias = "prefixHash")]
    prefix_hash: HexBytes,
    #[serde(alias = "timestampUs")]
    timestamp_us: i64,
    #[serde(alias = "adapterId")]
    adapter_id: String,
}

/// An enum value, by name or number.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum EnumValue {
    Number(i32),
    Name(String),
}

/// A hash, written in hexadecimal with or without a leading 0x.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hash(pub Vec<u8>);

impl std::str::FromStr for Hash {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits = text.trim();
        let digits = digits.strip_prefix("0x").unwrap_or(digits);
        if digits.is_empty() {
            return Err("the hash is empty".into());
        }
        let nibbles = digits
            .chars()
            .map(|c| c.to_digit(16).map(|nibble| nibble as u8).ok_or_else(|| format!("{c:?} is not a hex digit")))
            .collect::<Result<Vec<_>, _>>()?;
        if !nibbles.len().is_multiple_of(2) {
            return Err(format!("{digits:?} has an odd number of hex digits"));
        }
        Ok(Self(nibbles.chunks_exact(2).map(|pair| pair[0] << 4 | pair[1]).collect()))
    }
}

/// Bytes in hexadecimal, possibly none.
#[derive(Debug, Default, Clone)]
struct HexBytes(Vec<u8>);

impl<'de> Deserialize<'de> for HexBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        if text.is_empty() {
            return Ok(Self::default());
        }
        text.parse::<Hash>().map(|hash| Self(hash.0)).map_err(serde::de::Error::custom)
    }
}

impl From<LookupRequest> for pb::LookupRouteRequest {
    fn from(json: LookupRequest) -> Self {
        Self {
            model_id: json.model_id,
            tenant_id: json.tenant_id,
            prefix_hash: json.prefix_hash.0.into(),
            prefix_token_count: json.prefix_token_count,
            hash_scheme: json.hash_scheme,
            slo: json.slo.map(|slo| pb::Slo { ttft_ms: slo.ttft_ms, tbt_ms: slo.tbt_ms }),
            block_hashes: wire(json.block_hashes),
            block_token_counts: json.block_token_counts,
            token_ids: json.token_ids,
            prompt_text: json.prompt_text,
            adapter_id: json.adapter_id,
            cache_salt: json.cache_salt,
            max_replicas: json.max_replicas,
        }
    }
}

impl Entry {
    fn into_wire(self) -> Result<pb::PrefixEntry, String> {
        let tier = match self.tier {
            None => 0,
            Some(EnumValue::Number(number)) => number,
            Some(EnumValue::Name(name)) => parse_tier(&name)? as i32,
        };
        Ok(pb::PrefixEntry {
            prefix_hash: self.prefix_hash.0.into(),
            token_count: self.token_count,
            block_hashes: wire(self.block_hashes),
            block_token_counts: self.block_token_counts,
            tier,
            adapter_id: self.adapter_id,
        })
    }
}

impl Update {
    fn into_wire(self) -> Result<pb::CacheStateUpdate, String> {
        let prefixes = self.prefixes.into_iter().map(Entry::into_wire).collect::<Result<_, _>>()?;
        let stats = self.stats.map(|stats| pb::ReplicaStats {
            replica_id: stats.replica_id,
            cache_memory_bytes: stats.cache_memory_bytes,
            hit_rate: stats.hit_rate,
            pressure: stats.pressure,
            client_version: stats.client_version,
            t2_hit_tokens: stats.t2_hit_tokens,
            t2_query_tokens: stats.t2_query_tokens,
            running_requests: stats.running_requests,
            waiting_requests: stats.waiting_requests,
            kv_usage: stats.kv_usage,
            kv_capacity_tokens: stats.kv_capacity_tokens,
        });
        Ok(pb::CacheStateUpdate {
            replica_id: self.replica_id,
            model_id: self.model_id,
            tenant_id: self.tenant_id,
            hash_scheme: self.hash_scheme,
            timestamp_us: self.timestamp_us,
            prefixes,
            stats,
            adapter_id: self.adapter_id,
        })
    }
}

impl Event {
    fn into_wire(self) -> Result<pb::CacheEvent, String> {
        let r#type = match self.r#type {
            None => 0,
            Some(EnumValue::Number(number)) => number,
            Some(EnumValue::Name(name)) => pb::cache_event::Type::from_str_name(&name.to_uppercase())
                .ok_or_else(|| format!("{name:?} is not an event type"))?
                as i32,
        };
        Ok(pb::CacheEvent {
            r#type,
            replica_id: self.replica_id,
            model_id: self.model_id,
            tenant_id: self.tenant_id,
            prefix_hash: self.prefix_hash.0.into(),
            timestamp_us: self.timestamp_us,
            adapter_id: self.adapter_id,
            ..Default::default()
        })
    }
}

fn wire<T: From<Vec<u8>>>(hashes: Vec<HexBytes>) -> Vec<T> {
    hashes.into_iter().map(|hash| hash.0.into()).collect()
}

/// Parses a tier by its short name (T1) or its protobuf name (CACHE_TIER_T1), in any case.
///
/// # Errors
/// There is no such tier.
pub fn parse_tier(name: &str) -> Result<pb::CacheTier, String> {
    let name = name.to_uppercase();
    let full = if name.starts_with("CACHE_TIER_") { name.clone() } else { format!("CACHE_TIER_{name}") };
    pb::CacheTier::from_str_name(&full).ok_or_else(|| format!("{name:?} is not a cache tier (T1, T2 or T3)"))
}

/// Returns the short name of a tier.
pub fn tier_name(tier: i32) -> String {
    match pb::CacheTier::try_from(tier) {
        Ok(known) => known.as_str_name().trim_start_matches("CACHE_TIER_").to_owned(),
        Err(_) => tier.to_string(),
    }
}

/// Parses a lookup request.
///
/// # Errors
/// The text is no JSON, or has an unknown field or an invalid value.
pub fn lookup_request(text: &str) -> Result<pb::LookupRouteRequest, String> {
    // serde would accept an array of the fields' values.
    if !text.trim_start().starts_with('{') {
        return Err("the request is not a JSON object".into());
    }
    serde_json::from_str::<LookupRequest>(text).map(Into::into).map_err(|error| format!("invalid request: {error}"))
}

/// Parses one or more reports, in sequence (as in JSON Lines) or in arrays.
///
/// # Errors
/// The text is no JSON, or has an unknown field or an invalid value.
pub fn reports(text: &str) -> Result<Vec<Report>, String> {
    let mut reports = Vec::new();
    for value in serde_json::Deserializer::from_str(text).into_iter::<serde_json::Value>() {
        match value.map_err(|error| error.to_string())? {
            serde_json::Value::Array(values) => {
                for value in values {
                    reports.push(report(value, reports.len() + 1)?);
                }
            }
            value => reports.push(report(value, reports.len() + 1)?),
        }
    }
    if reports.is_empty() { Err("nothing to report".into()) } else { Ok(reports) }
}

fn report(value: serde_json::Value, number: usize) -> Result<Report, String> {
    if !value.is_object() {
        return Err(format!("message {number} is not a JSON object"));
    }
    let is_event = value.get("type").is_some();
    let read = if is_event {
        Event::deserialize(value).map_err(|error| error.to_string()).and_then(Event::into_wire).map(Report::Event)
    } else {
        Update::deserialize(value).map_err(|error| error.to_string()).and_then(Update::into_wire).map(Report::Update)
    };
    read.map_err(|error| format!("message {number}: {error}"))
}

#[cfg(test)]
mod tests;

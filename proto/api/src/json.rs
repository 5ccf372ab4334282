//! Messages of the gRPC API as JSON. Fields have their protobuf names in snake_case or camelCase, and all are optional.
//! Hashes are in hexadecimal, unlike in protobuf's own JSON mapping, which has base64. Unknown fields are errors.
//!
//! `build.rs` derives `Deserialize` for these messages, and names the functions here that read hashes and enums.

use crate::inferencecache as pb;
use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Prefix of the protobuf names of all tiers.
const TIER_PREFIX: &str = "CACHE_TIER_";

/// Why a message or one of its values can't be parsed. Reports are numbered from 1.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ParseError {
    #[error(transparent)]
    Syntax(serde_json::Error),
    #[error("the hash is empty")]
    EmptyHash,
    #[error("{0:?} is not a hex digit")]
    NotHex(char),
    #[error("{digits:?} has an odd number of hex digits")]
    OddHashLength { digits: String },
    #[error("{name:?} is not a cache tier (T1, T2 or T3)")]
    UnknownTier { name: String },
    #[error("the request is not a JSON object")]
    RequestNotObject,
    #[error("invalid request: {0}")]
    InvalidRequest(#[source] serde_json::Error),
    #[error("nothing to report")]
    NoReports,
    #[error("message {number} is not a JSON object")]
    ReportNotObject { number: usize },
    #[error("message {number}: {source}")]
    InvalidReport { number: usize, source: serde_json::Error },
}

/// A message that reports cached prefixes. In JSON, an event has a `type` and an update has none.
#[derive(Debug)]
pub enum Report {
    /// A message for ReportCacheState.
    Update(pb::CacheStateUpdate),
    /// A message for PublishEvent.
    Event(pb::CacheEvent),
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
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let digits = text.trim();
        let digits = digits.strip_prefix("0x").unwrap_or(digits);
        if digits.is_empty() {
            return Err(ParseError::EmptyHash);
        }
        let mut nibbles = Vec::new();
        for digit in digits.chars() {
            let nibble = digit.to_digit(16).ok_or(ParseError::NotHex(digit))?;
            nibbles.push(nibble as u8);
        }
        if !nibbles.len().is_multiple_of(2) {
            return Err(ParseError::OddHashLength { digits: digits.to_owned() });
        }
        Ok(Self(nibbles.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect()))
    }
}

/// A hash field of a message. Unlike a [`struct@Hash`], it may be empty, as an unset field of protobuf is.
struct HexBytes(Bytes);

impl<'de> Deserialize<'de> for HexBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        if text.is_empty() {
            return Ok(Self(Bytes::new()));
        }
        text.parse::<Hash>().map(|hash| Self(hash.0.into())).map_err(D::Error::custom)
    }
}

pub(crate) fn read_hash<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    Ok(HexBytes::deserialize(deserializer)?.0)
}

pub(crate) fn read_hashes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Bytes>, D::Error> {
    let hashes = Vec::<HexBytes>::deserialize(deserializer)?;
    Ok(hashes.into_iter().map(|hash| hash.0).collect())
}

pub(crate) fn read_tier<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    match Option::<EnumValue>::deserialize(deserializer)? {
        None => Ok(pb::CacheTier::Unspecified as i32),
        Some(EnumValue::Number(number)) => Ok(number),
        Some(EnumValue::Name(name)) => parse_tier(&name).map(|tier| tier as i32).map_err(D::Error::custom),
    }
}

pub(crate) fn read_event_type<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    match Option::<EnumValue>::deserialize(deserializer)? {
        None => Ok(pb::cache_event::Type::Unspecified as i32),
        Some(EnumValue::Number(number)) => Ok(number),
        Some(EnumValue::Name(name)) => match pb::cache_event::Type::from_str_name(&name.to_uppercase()) {
            Some(event_type) => Ok(event_type as i32),
            None => Err(D::Error::custom(format!("{name:?} is not an event type"))),
        },
    }
}

/// Parses a tier by its short name (T1) or its protobuf name (CACHE_TIER_T1), in any case.
///
/// # Errors
/// There is no such tier.
pub fn parse_tier(name: &str) -> Result<pb::CacheTier, ParseError> {
    let name = name.to_uppercase();
    let short = name.strip_prefix(TIER_PREFIX).unwrap_or(&name);
    pb::CacheTier::from_str_name(&format!("{TIER_PREFIX}{short}")).ok_or(ParseError::UnknownTier { name })
}

/// Returns the short name of a tier, or the number of an unknown tier.
pub fn tier_name(tier: i32) -> String {
    match pb::CacheTier::try_from(tier) {
        Ok(known) => known.as_str_name().trim_start_matches(TIER_PREFIX).to_owned(),
        Err(_) => tier.to_string(),
    }
}

/// Formats bytes in hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Converts an `f32` to the shortest JSON number that rounds to it: 0.1 rather than 0.10000000149011612.
pub fn shortest_f64(value: f32) -> f64 {
    match value.to_string().parse::<f64>() {
        Ok(short) if short as f32 == value => short,
        _ => f64::from(value),
    }
}

/// Parses a lookup request.
///
/// # Errors
/// The text is not JSON, or has an unknown field or an invalid value.
pub fn parse_lookup_request(text: &str) -> Result<pb::LookupRouteRequest, ParseError> {
    // serde would accept an array of the fields' values.
    if !text.trim_start().starts_with('{') {
        return Err(ParseError::RequestNotObject);
    }
    serde_json::from_str(text).map_err(ParseError::InvalidRequest)
}

/// Parses one or more reports, in sequence (as in JSON Lines) or in arrays.
///
/// # Errors
/// The text is not JSON, contains no report, or has an unknown field or an invalid value.
pub fn parse_reports(text: &str) -> Result<Vec<Report>, ParseError> {
    let mut reports = Vec::new();
    for value in serde_json::Deserializer::from_str(text).into_iter::<serde_json::Value>() {
        let values = match value.map_err(ParseError::Syntax)? {
            serde_json::Value::Array(values) => values,
            value => vec![value],
        };
        for value in values {
            reports.push(parse_report(value, reports.len() + 1)?);
        }
    }
    if reports.is_empty() { Err(ParseError::NoReports) } else { Ok(reports) }
}

fn parse_report(value: serde_json::Value, number: usize) -> Result<Report, ParseError> {
    if !value.is_object() {
        return Err(ParseError::ReportNotObject { number });
    }
    let is_event = value.get("type").is_some();
    let report = if is_event {
        pb::CacheEvent::deserialize(value).map(Report::Event)
    } else {
        pb::CacheStateUpdate::deserialize(value).map(Report::Update)
    };
    report.map_err(|source| ParseError::InvalidReport { number, source })
}

#[cfg(test)]
mod tests;

//! Parsers for the values of settings. An error describes the expected value, e.g. "a path"; the caller adds the flag,
//! the given value and its source.

#![expect(clippy::missing_errors_doc, reason = "all parsers fail in the same way, see above")]

use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_net::BaseUrl;
use prefixd_net::duration::{describe_range, parse_duration, parse_with_default_unit};
use prefixd_raft::Peer;
use std::fmt::Display;
use std::net::{Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// A parsed value, or a description of the expected one.
pub type Parsed<T> = Result<T, Expected>;

/// The values that a parser accepts. The message is meant to follow the word "expected".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Expected {
    /// A value with a fixed description, such as "a path".
    #[error("{0}")]
    Format(&'static str),
    #[error("a name of 1 to {MAX_ID_BYTES} bytes")]
    Id,
    #[error("{}", alternatives(.0))]
    OneOf(Vec<&'static str>),
    #[error("a whole number from {} to {}", .0.start(), .0.end())]
    WholeNumber(RangeInclusive<u64>),
    #[error("a number from {} to {}", .0.start(), .0.end())]
    Number(RangeInclusive<f32>),
    #[error("{}", describe_range(.0))]
    Duration(RangeInclusive<Duration>),
    #[error(
        "a size from {} to {} with a unit (B, KiB, MiB, GiB, TiB), such as 8MiB",
        format_bytes(*min),
        format_bytes(*max)
    )]
    Size { min: u64, max: u64 },
    #[error("members as name=host:port, separated by commas ({item:?}: missing '=')")]
    MemberSeparator { item: String },
    #[error("members as name=host:port, separated by commas ({item:?}: expected {source})")]
    MemberPart { item: String, source: Box<Expected> },
}

/// Maximum length of a member's name, which is that of a DNS name.
const MAX_NAME_BYTES: usize = 253;
/// The units of sizes, largest first.
const BYTE_UNITS: [(&str, u64); 5] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// A number of milliseconds, as the bound of a range.
pub const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A number of days, as the bound of a range.
pub const fn days(count: u64) -> Duration {
    Duration::from_secs(count * 86_400)
}

/// Makes a parser return `None` for an empty text.
pub fn optional<T, E>(parse: impl Fn(&str) -> Result<T, E>) -> impl Fn(&str) -> Result<Option<T>, E> {
    move |given| if given.is_empty() { Ok(None) } else { parse(given).map(Some) }
}

/// Adapts a parser to [`clap`], by putting "expected" before its error.
pub fn argument<T, E: Display>(parse: fn(&str) -> Result<T, E>) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |given| parse(given).map_err(|expected| format!("expected {expected}"))
}

/// Parses a text that isn't empty.
pub fn text(given: &str) -> Parsed<String> {
    if given.is_empty() { Err(Expected::Format("a text that isn't empty")) } else { Ok(given.into()) }
}

/// Parses the name of a tenant, a model, a replica or a hash scheme, without the white space around it.
pub fn id(given: &str) -> Parsed<String> {
    match given.trim() {
        id if (1..=MAX_ID_BYTES).contains(&id.len()) => Ok(id.into()),
        _ => Err(Expected::Id),
    }
}

/// Parses a name that selects something, and may be empty, without the white space around it.
pub fn trimmed(given: &str) -> Parsed<String> {
    Ok(given.trim().into())
}

/// Parses a path.
pub fn path(given: &str) -> Parsed<PathBuf> {
    if given.is_empty() { Err(Expected::Format("a path")) } else { Ok(given.into()) }
}

/// Parses `true` or `false`.
pub fn switch(given: &str) -> Parsed<bool> {
    given.parse().map_err(|_| Expected::Format("true or false"))
}

/// Parses one of the names in `choices`, and returns its value.
pub fn one_of<T: Copy>(choices: &'static [(&'static str, T)]) -> impl Fn(&str) -> Parsed<T> {
    move |given| match choices.iter().find(|(name, _)| *name == given) {
        Some((_, value)) => Ok(*value),
        None => Err(Expected::OneOf(choices.iter().map(|(name, _)| *name).collect())),
    }
}

/// Parses a whole number in a range.
pub fn whole(range: RangeInclusive<u64>) -> impl Fn(&str) -> Parsed<u64> {
    move |given| match given.replace('_', "").parse() {
        Ok(number) if range.contains(&number) => Ok(number),
        _ => Err(Expected::WholeNumber(range.clone())),
    }
}

/// Parses a whole number from 0 to `i32::MAX`.
pub fn non_negative(given: &str) -> Parsed<i32> {
    whole(0..=i32::MAX as u64)(given).map(|number| number as i32)
}

/// Parses a finite decimal number in a range.
pub fn real(range: RangeInclusive<f32>) -> impl Fn(&str) -> Parsed<f32> {
    move |given| match given.parse::<f32>() {
        Ok(number) if number.is_finite() && range.contains(&number) => Ok(number),
        _ => Err(Expected::Number(range.clone())),
    }
}

/// Parses a duration with a unit, such as 30m, 500ms or 1h30m. Only 0 needs no unit.
pub fn duration(range: RangeInclusive<Duration>) -> impl Fn(&str) -> Parsed<Duration> {
    move |given| match parse_duration(given) {
        Some(duration) if range.contains(&duration) => Ok(duration),
        _ => Err(Expected::Duration(range.clone())),
    }
}

/// Parses a duration into a field of the API that counts milliseconds. A number without a unit is in milliseconds.
pub fn milliseconds(given: &str) -> Parsed<i32> {
    let duration = parse_with_default_unit(given, ms(1));
    let count = duration.and_then(|duration| duration.as_micros().div_ceil(1_000).try_into().ok());
    count.ok_or(Expected::Duration(Duration::ZERO..=ms(i32::MAX as u64)))
}

/// Parses the time to live of a tenant's entries.
pub fn tenant_ttl(given: &str) -> Parsed<Duration> {
    duration(ms(1_000)..=days(36_500))(given)
}

/// Parses a number of bytes with or without a unit, such as 8MiB.
pub fn bytes(range: RangeInclusive<u64>) -> impl Fn(&str) -> Parsed<usize> {
    move |given| match parse_bytes(given) {
        Some(bytes) if range.contains(&(bytes as u64)) => Ok(bytes),
        _ => Err(Expected::Size { min: *range.start(), max: *range.end() }),
    }
}

/// Parses an address to bind: ip:port, or localhost:port.
pub fn bind_addr(given: &str) -> Parsed<SocketAddr> {
    let parsed = match given.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}").parse(),
        None => given.parse(),
    };
    let expected = "an address as ip:port, such as 127.0.0.1:9090, 0.0.0.0:9090, [::]:9090 or localhost:0";
    parsed.map_err(|_| Expected::Format(expected))
}

/// Parses an address to connect to: host:port.
pub fn host_port(given: &str) -> Parsed<String> {
    let is_forbidden = |c: char| matches!(c, '/' | ',' | '=') || c.is_whitespace() || c.is_control();
    let is_host = |host: &str| !host.is_empty() && !host.contains(is_forbidden);
    let has_ipv6_syntax = |host: &str| host.contains([':', '[', ']']) && !host.contains('/');
    let is_ipv6 = |host: &str| {
        let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or_default();
        inner.split_once('%').map_or(inner, |(ip, _zone)| ip).parse::<Ipv6Addr>().is_ok()
    };
    match given.rsplit_once(':') {
        Some((host, _)) if has_ipv6_syntax(host) && !is_ipv6(host) => {
            Err(Expected::Format("an address as host:port, with an IPv6 address in brackets, such as [fd00::1]:9091"))
        }
        Some((host, port)) if is_host(host) && port.parse::<NonZeroU16>().is_ok() => Ok(given.into()),
        _ => Err(Expected::Format("an address as host:port")),
    }
}

/// Parses members as name=host:port, separated by commas; an empty text has none.
pub fn peers(given: &str) -> Parsed<Vec<Peer>> {
    if given.is_empty() { Ok(Vec::new()) } else { given.split(',').map(peer).collect() }
}

fn peer(item: &str) -> Parsed<Peer> {
    let (name, addr) = item.trim().split_once('=').ok_or_else(|| Expected::MemberSeparator { item: item.into() })?;
    let in_item = |expected| Expected::MemberPart { item: item.into(), source: Box::new(expected) };
    Ok(Peer { name: member_name(name).map_err(in_item)?, addr: host_port(addr).map_err(in_item)? })
}

/// Parses the name of a member. It may contain the characters of host names, and so is safe in lists, labels and paths.
pub fn member_name(given: &str) -> Parsed<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_valid = (1..=MAX_NAME_BYTES).contains(&given.len()) && given.chars().all(is_allowed);
    if is_valid { Ok(given.into()) } else { Err(Expected::Format("a name of letters, digits, '-', '_' and '.'")) }
}

/// Parses a log filter of `tracing_subscriber::EnvFilter`.
pub fn log_level(given: &str) -> Parsed<String> {
    let given = &given.split(',').map(str::trim).collect::<Vec<_>>().join(",");
    // `EnvFilter` would accept a misspelled level as the name of a module, so a bare word must be a level.
    let is_level = |word: &str| word.parse::<tracing::level_filters::LevelFilter>().is_ok();
    let are_words_levels = given.split(',').all(|part| part.contains(['=', '[']) || is_level(part));
    match tracing_subscriber::EnvFilter::try_new(given) {
        Ok(_) if !given.is_empty() && are_words_levels => Ok(given.clone()),
        _ => Err(Expected::Format("error, warn, info, debug, trace, or a filter such as info,prefixd=debug")),
    }
}

/// Parses words separated by commas; an empty text has none.
pub fn words(given: &str) -> Parsed<Vec<String>> {
    if given.is_empty() {
        return Ok(Vec::new());
    }
    let words: Vec<String> = given.split(',').map(|word| word.trim().to_owned()).collect();
    if words.iter().any(String::is_empty) { Err(Expected::Format("words separated by commas")) } else { Ok(words) }
}

/// Parses the URL of a Kubernetes API server.
pub fn review_url(given: &str) -> Parsed<BaseUrl> {
    url_with_scheme(given).ok_or(Expected::Format("a URL such as https://kubernetes.default.svc"))
}

/// Parses the URL of an OTLP collector, and returns it as it was written.
pub fn collector_url(given: &str) -> Parsed<String> {
    let is_valid = url_with_scheme(given).is_some();
    if is_valid { Ok(given.into()) } else { Err(Expected::Format("a URL such as http://127.0.0.1:4317")) }
}

fn url_with_scheme(given: &str) -> Option<BaseUrl> {
    if given.contains("://") { given.parse().ok() } else { None }
}

fn parse_bytes(given: &str) -> Option<usize> {
    // "B" is a suffix of the other units, so it must be tried last.
    let with_unit = BYTE_UNITS.iter().find_map(|(name, size)| Some((given.strip_suffix(name)?, *size)));
    let (digits, unit_bytes) = with_unit.unwrap_or((given, 1));
    let count: u64 = digits.trim().replace('_', "").parse().ok()?;
    count.checked_mul(unit_bytes)?.try_into().ok()
}

/// Formats names as "a, b or c".
fn alternatives(names: &[&str]) -> String {
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// Formats a number of bytes in the largest unit that needs no fraction.
fn format_bytes(bytes: u64) -> String {
    let unit = BYTE_UNITS.iter().find(|(_, size)| bytes >= *size && bytes.is_multiple_of(*size));
    unit.map_or_else(|| bytes.to_string(), |(name, size)| format!("{}{name}", bytes / size))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_net::duration::format_duration;

    #[test]
    fn parses_and_formats_durations() {
        let parse = duration(Duration::ZERO..=Duration::from_secs(1 << 30));
        for (given, ms) in
            [("30m", 1_800_000), ("500ms", 500), ("1h30m", 5_400_000), ("0", 0), ("1.5s", 1_500), ("2d", 172_800_000)]
        {
            assert_eq!(parse(given).map(|d| d.as_millis()), Ok(ms), "{given}");
        }
        for wrong in ["", "30", "m", "-1s", "1x", "1 s", "1.2.3s", "s1", "99999999999999999999d"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        for text in ["30m", "500ms", "90m", "0", "2d", "7us"] {
            assert_eq!(parse(text).map(format_duration), Ok(text.to_owned()));
        }
    }

    #[test]
    fn parses_bytes_with_units_within_the_range() {
        let parse = bytes(1..=8 << 20);
        for (given, n) in [("8MiB", 8 << 20), ("64KiB", 64 << 10), ("1000", 1000), ("5B", 5), ("1_000", 1000)] {
            assert_eq!(parse(given), Ok(n), "{given}");
        }
        for wrong in ["0", "9MiB", "1GB", "1TiB", "MiB", "-1", "99999999999999999GiB"] {
            let expected = "a size from 1B to 8MiB with a unit (B, KiB, MiB, GiB, TiB), such as 8MiB";
            assert_eq!(parse(wrong).unwrap_err().to_string(), expected, "{wrong}");
        }
    }

    #[test]
    fn parses_addresses_and_peers() {
        assert!(bind_addr("localhost:0").unwrap().ip().is_loopback());
        assert!(bind_addr("[::]:1").is_ok());
        assert!(bind_addr("node0:1").is_err());
        assert!(bind_addr("127.0.0.1").is_err());
        assert!(host_port("[fe80::1%eth0]:9091").is_ok());
        let members = peers("a=h1:9091, b=[::1]:9091").unwrap();
        let parts: Vec<_> = members.iter().map(|peer| (peer.name.as_str(), peer.addr.as_str())).collect();
        assert_eq!(parts, [("a", "h1:9091"), ("b", "[::1]:9091")]);
        for wrong in ["a", "a=", "a=h", "a=h:0", "=h:1", "a=h:1,", "a b=h:1", "a=h:99999", "a=fd00::1:9091", "a=[h]:1"]
        {
            assert!(peers(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn white_space_is_no_part_of_a_log_level_or_an_id() {
        assert_eq!(log_level(" info, prefixd=debug\r").unwrap(), "info,prefixd=debug");
        assert_eq!(id(" shop\r").unwrap(), "shop");
    }

    #[test]
    fn rejects_invalid_numbers() {
        assert_eq!(real(0.0..=1.0)("0.25"), Ok(0.25));
        for wrong in ["nan", "inf", "-0.1", "1.1", ""] {
            assert!(real(0.0..=1.0)(wrong).is_err(), "{wrong}");
        }
        assert!(non_negative("2147483648").is_err());
        assert!(non_negative("-1").is_err());
        assert_eq!(non_negative("64"), Ok(64));
        assert_eq!(["200", "200ms", "0.2s"].map(milliseconds), [Ok(200), Ok(200), Ok(200)]);
        assert!(milliseconds("-1").is_err() && milliseconds("25d").is_err());
    }
}

//! Parsers for the values of settings. An error describes the expected value, e.g. "a path"; the caller adds the flag,
//! the given value and its source.

#![expect(clippy::missing_errors_doc, reason = "all parsers fail in the same way, see above")]

use prefixd_index::MatchRule;
use prefixd_net::BaseUrl;
use prefixd_proto::policy::PolicySource;
use prefixd_raft::{BootstrapMode, DefaultAck, Peer};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// A parsed value, or a description of the expected one.
pub type Parsed<T> = Result<T, String>;

const DURATION_UNITS: [(&str, f64); 8] =
    [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3_600.0), ("d", 86_400.0)];
const BYTE_UNITS: [(&str, u64); 5] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// A number of milliseconds, as the bound of a range.
pub const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A number of days, as the bound of a range.
pub const fn days(count: u64) -> Duration {
    Duration::from_secs(count * 86_400)
}

/// Parses a text that isn't empty.
pub fn text(given: &str) -> Parsed<String> {
    if given.is_empty() { Err("a text that isn't empty".into()) } else { Ok(given.into()) }
}

/// Parses a path.
pub fn path(given: &str) -> Parsed<PathBuf> {
    if given.is_empty() { Err("a path".into()) } else { Ok(given.into()) }
}

/// Makes a parser return `None` for an empty text.
pub fn optional<T>(parse: impl Fn(&str) -> Parsed<T>) -> impl Fn(&str) -> Parsed<Option<T>> {
    move |given| if given.is_empty() { Ok(None) } else { parse(given).map(Some) }
}

/// Turns a parser into one for [`clap`], whose errors don't say that something was expected.
///
/// # Errors
/// The parser that is returned fails for the same values as the given one.
pub fn argument<T>(parse: fn(&str) -> Parsed<T>) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |given| parse(given).map_err(|expected| format!("expected {expected}"))
}

/// Parses `true` or `false`.
pub fn switch(given: &str) -> Parsed<bool> {
    given.parse().map_err(|_| "true or false".into())
}

/// Parses a whole number in a range.
pub fn whole(range: RangeInclusive<u64>) -> impl Fn(&str) -> Parsed<u64> {
    move |given| {
        let expected = || format!("a whole number from {} to {}", range.start(), range.end());
        given.replace('_', "").parse().ok().filter(|n| range.contains(n)).ok_or_else(expected)
    }
}

/// Parses a whole number from 0 to `i32::MAX`.
pub fn non_negative(given: &str) -> Parsed<i32> {
    let n = whole(0..=i32::MAX as u64)(given)?;
    i32::try_from(n).map_err(|_| "a whole number".into())
}

/// Parses a finite decimal number in a range.
pub fn real(range: RangeInclusive<f32>) -> impl Fn(&str) -> Parsed<f32> {
    move |given| {
        let expected = || format!("a number from {} to {}", range.start(), range.end());
        given.parse().ok().filter(|n: &f32| n.is_finite() && range.contains(n)).ok_or_else(expected)
    }
}

/// Parses a duration with a unit, such as 30m, 500ms or 1h30m. Only 0 needs no unit.
pub fn duration(range: RangeInclusive<Duration>) -> impl Fn(&str) -> Parsed<Duration> {
    move |given| {
        let expected = || {
            let (low, high) = (format_duration(*range.start()), format_duration(*range.end()));
            format!("a duration from {low} to {high} with a unit (us, ms, s, m, h, d), such as 30m, 500ms or 1h30m")
        };
        parse_duration(given).filter(|d| range.contains(d)).ok_or_else(expected)
    }
}

/// Parses a number of bytes with or without a unit, such as 8MiB.
pub fn bytes(range: RangeInclusive<u64>) -> impl Fn(&str) -> Parsed<usize> {
    move |given| {
        let expected = || {
            let (low, high) = (format_bytes(*range.start()), format_bytes(*range.end()));
            format!("a size from {low} to {high} with a unit (B, KiB, MiB, GiB, TiB), such as 8MiB")
        };
        let unit = BYTE_UNITS.iter().find_map(|(name, size)| Some((given.strip_suffix(name)?, *size)));
        let (digits, size) = unit.unwrap_or((given, 1));
        let n = digits.trim().replace('_', "").parse::<u64>().ok().and_then(|n| n.checked_mul(size));
        n.filter(|n| range.contains(n)).and_then(|n| usize::try_from(n).ok()).ok_or_else(expected)
    }
}

/// Parses an address to bind: ip:port, or localhost:port.
pub fn bind_addr(given: &str) -> Parsed<SocketAddr> {
    let numeric = given.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    numeric
        .as_deref()
        .unwrap_or(given)
        .parse()
        .map_err(|_| "an address as ip:port, such as 127.0.0.1:9090, 0.0.0.0:9090, [::]:9090 or localhost:0".into())
}

/// Parses the source of the policies.
pub fn policy_source(given: &str) -> Parsed<PolicySource> {
    let source = PolicySource::ALL.into_iter().find(|source| source.to_string() == given);
    source.ok_or_else(|| "push, file or kubernetes".into())
}

/// Parses an address to connect to: host:port.
pub fn host_port(given: &str) -> Parsed<String> {
    let good = given.rsplit_once(':').is_some_and(|(host, port)| {
        let is_forbidden = |c: char| matches!(c, '/' | ',' | '=') || c.is_whitespace() || c.is_control();
        !host.is_empty() && !host.contains(is_forbidden) && port.parse::<u16>().is_ok_and(|p| p != 0)
    });
    if good { Ok(given.into()) } else { Err("an address as host:port".into()) }
}

/// Parses members as name=host:port, separated by commas; an empty text has none.
pub fn peers(given: &str) -> Parsed<Vec<Peer>> {
    let one = |item: &str| {
        let error = |why: &str| format!("members as name=host:port, separated by commas ({item:?}: {why})");
        let (name, addr) = item.trim().split_once('=').ok_or_else(|| error("missing '='"))?;
        let name = member_name(name).map_err(|expected| error(&format!("expected {expected}")))?;
        let addr = host_port(addr).map_err(|expected| error(&format!("expected {expected}")))?;
        Ok(Peer { name, addr })
    };
    if given.is_empty() { Ok(Vec::new()) } else { given.split(',').map(one).collect() }
}

/// Parses the name of a member. It may contain the characters of host names, and so is safe in lists, labels and paths.
pub fn member_name(given: &str) -> Parsed<String> {
    let good = (1..=253).contains(&given.len())
        && given.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    if good { Ok(given.into()) } else { Err("a name of letters, digits, '-', '_' and '.'".into()) }
}

/// Parses a bootstrap mode.
pub fn bootstrap(given: &str) -> Parsed<BootstrapMode> {
    match given {
        "solo" => Ok(BootstrapMode::Solo),
        "peers" => Ok(BootstrapMode::Peers),
        "never" => Ok(BootstrapMode::Never),
        _ => Err("solo, peers or never".into()),
    }
}

/// Parses the name of a match rule.
pub fn match_rule(given: &str) -> Parsed<MatchRule> {
    match given {
        "leading-run" => Ok(MatchRule::LeadingRun),
        "deepest-block" => Ok(MatchRule::DeepestBlock),
        _ => Err("leading-run or deepest-block".into()),
    }
}

/// Parses when reports are acknowledged.
pub fn default_ack(given: &str) -> Parsed<DefaultAck> {
    match given {
        "commit" => Ok(DefaultAck::Commit),
        "queued" => Ok(DefaultAck::Queued),
        _ => Err("commit or queued".into()),
    }
}

/// Parses one of the given words.
pub fn word(words: &'static [&'static str]) -> impl Fn(&str) -> Parsed<&'static str> {
    move |given| words.iter().copied().find(|word| *word == given).ok_or_else(|| words.join(" or "))
}

/// Parses a log filter of `tracing_subscriber::EnvFilter`.
pub fn log_level(given: &str) -> Parsed<String> {
    // A filter takes any other single word, such as a misspelt level, for the name of a module.
    let is_level = |word: &str| word.parse::<tracing::level_filters::LevelFilter>().is_ok();
    let has_levels = given.split(',').all(|part| part.contains(['=', '[']) || is_level(part.trim()));
    match tracing_subscriber::EnvFilter::try_new(given) {
        Ok(_) if !given.is_empty() && has_levels => Ok(given.into()),
        _ => Err("error, warn, info, debug, trace, or a filter such as info,prefixd=debug".into()),
    }
}

/// Parses words separated by commas; an empty text has none.
pub fn words(given: &str) -> Parsed<Vec<String>> {
    if given.is_empty() {
        return Ok(Vec::new());
    }
    let one = |word: &str| Some(word.trim().to_owned()).filter(|word| !word.is_empty());
    given.split(',').map(one).collect::<Option<_>>().ok_or_else(|| "words separated by commas".into())
}

/// Parses the URL of a Kubernetes API server.
pub fn review_url(given: &str) -> Parsed<BaseUrl> {
    given
        .parse()
        .ok()
        .filter(|_| given.contains("://"))
        .ok_or_else(|| "a URL such as https://kubernetes.default.svc".into())
}

/// Parses the URL of an OTLP collector.
pub fn collector_url(given: &str) -> Parsed<String> {
    let is_url = given.contains("://") && given.parse::<BaseUrl>().is_ok();
    if is_url { Ok(given.into()) } else { Err("a URL such as http://127.0.0.1:4317".into()) }
}

/// Parses a duration as Go does, such as `1h30m`, but not a negative one.
pub fn parse_duration(given: &str) -> Option<Duration> {
    if given == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = given;
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(digits);
        let unit_end = tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len());
        let (unit, next) = tail.split_at(unit_end);
        let scale = DURATION_UNITS.iter().find(|(name, _)| *name == unit)?.1;
        seconds += number.parse::<f64>().ok()? * scale;
        rest = next;
    }
    if given.is_empty() {
        return None;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

/// Formats a number of bytes in the largest unit that needs no fraction.
fn format_bytes(bytes: u64) -> String {
    let unit = BYTE_UNITS.iter().find(|(_, size)| bytes >= *size && bytes.is_multiple_of(*size));
    unit.map_or_else(|| bytes.to_string(), |(name, size)| format!("{}{name}", bytes / size))
}

/// Formats a duration in the largest unit that needs no fraction.
pub fn format_duration(duration: Duration) -> String {
    let us = duration.as_micros();
    if us == 0 {
        return "0".into();
    }
    for (unit, size) in
        [("d", 86_400_000_000), ("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000)]
    {
        if us.is_multiple_of(size) {
            return format!("{}{unit}", us / size);
        }
    }
    format!("{us}us")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_durations() {
        let any = duration(Duration::ZERO..=Duration::from_secs(1 << 30));
        for (given, ms) in
            [("30m", 1_800_000), ("500ms", 500), ("1h30m", 5_400_000), ("0", 0), ("1.5s", 1_500), ("2d", 172_800_000)]
        {
            assert_eq!(any(given).map(|d| d.as_millis()), Ok(ms), "{given}");
        }
        for wrong in ["", "30", "m", "-1s", "1x", "1 s", "1.2.3s", "s1", "99999999999999999999d"] {
            assert!(any(wrong).is_err(), "{wrong}");
        }
        for text in ["30m", "500ms", "90m", "0", "2d", "7us"] {
            assert_eq!(any(text).map(format_duration), Ok(text.to_owned()));
        }
    }

    #[test]
    fn parses_bytes_with_units_within_the_range() {
        let some = bytes(1..=8 << 20);
        for (given, n) in [("8MiB", 8 << 20), ("64KiB", 64 << 10), ("1000", 1000), ("5B", 5), ("1_000", 1000)] {
            assert_eq!(some(given), Ok(n), "{given}");
        }
        for wrong in ["0", "9MiB", "1GB", "1TiB", "MiB", "-1", "99999999999999999GiB"] {
            let expected = "a size from 1B to 8MiB with a unit (B, KiB, MiB, GiB, TiB), such as 8MiB";
            assert_eq!(some(wrong), Err(expected.into()), "{wrong}");
        }
    }

    #[test]
    fn parses_addresses_and_peers() {
        assert!(bind_addr("localhost:0").is_ok_and(|a| a.ip().is_loopback()));
        assert!(bind_addr("[::]:1").is_ok() && bind_addr("node0:1").is_err() && bind_addr("127.0.0.1").is_err());
        let two = peers("a=h1:9091, b=[::1]:9091").unwrap_or_default();
        assert_eq!(
            two.iter().map(|p| (p.name.as_str(), p.addr.as_str())).collect::<Vec<_>>(),
            [("a", "h1:9091"), ("b", "[::1]:9091")]
        );
        for wrong in ["a", "a=", "a=h", "a=h:0", "=h:1", "a=h:1,", "a b=h:1", "a=h:99999"] {
            assert!(peers(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn rejects_invalid_numbers() {
        assert_eq!(real(0.0..=1.0)("0.25"), Ok(0.25));
        for wrong in ["nan", "inf", "-0.1", "1.1", ""] {
            assert!(real(0.0..=1.0)(wrong).is_err(), "{wrong}");
        }
        assert!(non_negative("2147483648").is_err() && non_negative("-1").is_err() && non_negative("64") == Ok(64));
    }
}

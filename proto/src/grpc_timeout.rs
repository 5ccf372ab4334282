//! Parser of the `grpc-timeout` header. tonic applies the header, but doesn't tell services about it.

use std::time::Duration;
use tonic::metadata::MetadataMap;

/// Limit of the specification. It also rules out an overflow of the seconds.
const MAX_DIGITS: usize = 8;

/// Returns the caller's timeout, which begins when its headers arrive. An invalid header is ignored.
pub fn from_metadata(metadata: &MetadataMap) -> Option<Duration> {
    parse(metadata.get("grpc-timeout")?.to_str().ok()?)
}

/// Parses a number and a unit, as specified by gRPC over HTTP/2.
fn parse(header: &str) -> Option<Duration> {
    let (digits, unit) = header.split_at_checked(header.len().checked_sub(1)?)?;
    if digits.len() > MAX_DIGITS || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "n" => Duration::from_nanos(amount),
        "u" => Duration::from_micros(amount),
        "m" => Duration::from_millis(amount),
        "S" => Duration::from_secs(amount),
        "M" => Duration::from_secs(amount * 60),
        "H" => Duration::from_secs(amount * 3_600),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_headers_only() {
        for (header, ms) in [("100m", 100), ("1S", 1_000), ("2M", 120_000), ("1H", 3_600_000), ("5000u", 5), ("0n", 0)]
        {
            assert_eq!(parse(header).map(|d| d.as_millis()), Some(ms), "{header}");
        }
        for wrong in ["", "m", "1", "-1m", "1.5S", "123456789m", "1x", "1 S", "é", "1é"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}

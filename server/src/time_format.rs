//! Formats timestamps and durations for JSON documents, findings and the command line.

use chrono::DateTime;
use std::time::Duration;

/// The end of the year 9999, the last that RFC 3339 can express, in microseconds since the Unix epoch.
const LAST_US: u64 = 253_402_300_799_999_999;
/// The timestamp that the index stores for an event that hasn't occurred.
const NEVER_US: u64 = 0;
/// The zero value of Go's `time.Time`, which a Go client of /snapshot reads as "never".
const GO_ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Formats microseconds since the Unix epoch as RFC 3339 in UTC, without trailing zeros in the fraction. 0 ("never")
/// becomes the year 1, and times after the year 9999 are clamped.
pub fn rfc3339(us: u64) -> String {
    if us == NEVER_US {
        return GO_ZERO_TIME.into();
    }
    // chrono can represent every clamped time.
    let time = DateTime::from_timestamp_micros(us.min(LAST_US).cast_signed()).unwrap_or_default();
    let with_fraction = time.format("%Y-%m-%dT%H:%M:%S%.6f").to_string();
    format!("{}Z", with_fraction.trim_end_matches('0').trim_end_matches('.'))
}

/// Formats microseconds as whole milliseconds, seconds, minutes or hours, such as `5 min`. Minutes and hours start
/// at 2, because rounding down to 1 could halve the value.
pub fn duration(us: u64) -> String {
    match Duration::from_micros(us).as_secs() {
        0 => format!("{} ms", us / 1_000),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_times_with_a_fraction_only_if_needed() {
        for (us, expected) in [
            (0, "0001-01-01T00:00:00Z"),
            (1, "1970-01-01T00:00:00.000001Z"),
            (951_782_400_000_000, "2000-02-29T00:00:00Z"),
            (1_735_689_599_500_000, "2024-12-31T23:59:59.5Z"),
            (u64::MAX, "9999-12-31T23:59:59.999999Z"),
        ] {
            assert_eq!(rfc3339(us), expected);
        }
    }
}

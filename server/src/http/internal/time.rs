//! Formats timestamps for the /snapshot document and the command line.

use time::UtcDateTime;
use time::format_description::well_known::Rfc3339;

/// Formats microseconds since the Unix epoch as RFC 3339 in UTC. 0 means "never" and gives year 1, the zero time of Go.
pub fn rfc3339(us: u64) -> String {
    if us == 0 {
        return "0001-01-01T00:00:00Z".into();
    }
    let time = UtcDateTime::from_unix_timestamp_nanos(i128::from(us) * 1_000).unwrap_or(UtcDateTime::MAX);
    time.format(&Rfc3339).unwrap_or_default()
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
            (u64::MAX, "9999-12-31T23:59:59.999999999Z"),
        ] {
            assert_eq!(rfc3339(us), expected);
        }
    }
}

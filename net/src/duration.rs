//! Durations as text, in the syntax of Go and Kubernetes, such as `500ms` or `1h30m`.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The units of durations, in seconds.
const UNITS: [(&str, f64); 8] =
    [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3_600.0), ("d", 86_400.0)];

/// Parses a duration. Unlike Go, it accepts days, but no sign. Only 0 needs no unit.
pub fn parse_duration(given: &str) -> Option<Duration> {
    if given.is_empty() {
        return None;
    }
    if given == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = given;
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(number_end);
        let unit_end = tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len());
        let (unit, next) = tail.split_at(unit_end);
        let (_, unit_seconds) = UNITS.iter().find(|(name, _)| *name == unit)?;
        seconds += number.parse::<f64>().ok()? * unit_seconds;
        rest = next;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

/// Parses a duration, or a whole number that counts `default_unit`.
pub fn parse_with_default_unit(given: &str, default_unit: Duration) -> Option<Duration> {
    match given.parse::<u32>() {
        Ok(count) => default_unit.checked_mul(count),
        Err(_) => parse_duration(given),
    }
}

/// Formats a duration in the largest unit that needs no fraction.
pub fn format_duration(duration: Duration) -> String {
    let us = duration.as_micros();
    if us == 0 {
        return "0".into();
    }
    let units_in_us = [("d", 86_400_000_000), ("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000)];
    for (unit, size) in units_in_us {
        if us.is_multiple_of(size) {
            return format!("{}{unit}", us / size);
        }
    }
    format!("{us}us")
}

/// Describes the durations of a range, for an error message that begins with "expected".
pub fn describe_range(range: &RangeInclusive<Duration>) -> String {
    let min = format_duration(*range.start());
    let max = format_duration(*range.end());
    format!("a duration from {min} to {max} with a unit (us, ms, s, m, h, d), such as 30s or 1h30m")
}

/// Returns the parser of a command's flag, which accepts the durations of `range`. A number without a unit is in
/// seconds.
pub fn flag_in_seconds(range: RangeInclusive<Duration>) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |given| match parse_with_default_unit(given, Duration::from_secs(1)) {
        Some(duration) if range.contains(&duration) => Ok(duration),
        _ => Err(format!("expected {}", describe_range(&range))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_accepts_a_unit_or_a_whole_number() {
        let parse = flag_in_seconds(Duration::from_millis(1)..=Duration::from_hours(1));
        for (given, ms) in [("5", 5_000), ("5s", 5_000), ("250ms", 250), ("1h", 3_600_000)] {
            assert_eq!(parse(given), Ok(Duration::from_millis(ms)), "{given}");
        }
        for wrong in ["", "0", "3601", "2h", "1.5", "-1", "soon", "99999999999"] {
            assert!(parse(wrong).unwrap_err().starts_with("expected a duration from 1ms to 1h"), "{wrong}");
        }
    }
}

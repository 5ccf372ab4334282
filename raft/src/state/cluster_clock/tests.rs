//! Tables for single rules, and random tests for those that must always hold.

use super::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

const SECOND: u64 = 1_000_000;
/// Wall clock in 2023.
const WALL: u64 = 1_700_000_000 * SECOND;

impl ClusterClock {
    /// Creates a clock that continues from the timestamp of the loaded state (0 if it is empty).
    fn new(stamp_us: u64, mono_us: u64) -> ClusterClock {
        let clock = ClusterClock::default();
        clock.record_applied(stamp_us, mono_us);
        clock
    }
}

#[test]
fn moves_with_the_monotonic_clock_and_slews_by_one_percent() {
    let mut time_source = ClusterTimeSource::new(WALL, 0);
    time_source.set_median(WALL, 0);
    // (monotonic clock, wall clock minus true time, expected cluster time minus true time)
    let rows = [
        (SECOND, 0, 0),
        (2 * SECOND, 5_000, 5_000),
        (3 * SECOND, 3_600 * SECOND as i64, 15_000),
        (4 * SECOND, 3_600 * SECOND as i64, 25_000),
        (5 * SECOND, -(3_600 * SECOND as i64), 15_000),
        (6 * SECOND, 10_000, 10_000),
        (6 * SECOND, -5, 10_000),
    ];
    for (mono, off, expected) in rows {
        let stamp = time_source.stamp((WALL + mono).saturating_add_signed(off), mono);
        assert_eq!(stamp as i64 - (WALL + mono) as i64, expected, "at {mono} with a wall clock off by {off}");
    }
}

#[test]
fn tolerates_any_wall_clock() {
    for wall in [0, 1, u64::MAX] {
        let mut time_source = ClusterTimeSource::new(0, 7);
        time_source.set_median(wall, 7);
        let first = time_source.stamp(wall, 7);
        assert_eq!(first, wall);
        assert!(time_source.stamp(0, u64::MAX) >= first);
    }
}

#[test]
fn slew_does_not_depend_on_the_call_rate() {
    let mut often = ClusterTimeSource::new(WALL, 0);
    for mono in (0..=SECOND).step_by(7) {
        often.stamp(WALL * 2, mono);
    }
    let gained = often.stamp(WALL * 2, SECOND + 100) - (WALL + SECOND + 100);
    assert_eq!(gained, (SECOND + 100) / 100);
}

#[test]
fn steps_forward_only_after_an_election() {
    // After an election only the first median has an effect.
    let mut time_source = ClusterTimeSource::new(WALL - 4, 12);
    assert!(time_source.wants_median());
    assert_eq!(time_source.stamp(WALL, 12), WALL - 4);
    time_source.set_median(WALL + 77, 12);
    assert!(!time_source.wants_median());
    assert_eq!(time_source.stamp(WALL, 12), WALL + 77);
    time_source.set_median(WALL + 999, 12);
    assert_eq!(time_source.stamp(WALL, 12), WALL + 77);
    // The median never moves the time backwards.
    time_source = ClusterTimeSource::new(WALL + 77, 12);
    time_source.set_median(WALL - SECOND, 12);
    assert_eq!(time_source.stamp(WALL, 12), WALL + 77);
}

#[test]
fn median_needs_a_quorum() {
    let rows: [(&[u64], usize, Option<u64>); 9] = [
        (&[5], 1, Some(5)),
        (&[], 1, None),
        (&[], 0, None),
        (&[5], 2, None),
        (&[5], 3, None),
        (&[9, 5], 3, Some(5)),
        (&[9, 5, 7], 3, Some(7)),
        (&[u64::MAX, 5, 7, 6], 5, Some(6)),
        (&[0, 0, u64::MAX], 5, Some(0)),
    ];
    for (walls, voters, expected) in rows {
        assert_eq!(median_wall_us(walls, voters), expected, "{walls:?} of {voters}");
    }
}

#[test]
fn readers_see_the_last_timestamp_plus_elapsed_time() {
    let clock = ClusterClock::new(0, 1_000);
    assert_eq!(clock.now_us(1_500), 500);
    clock.record_applied(WALL, 2_000);
    assert_eq!(clock.now_us(2_000), WALL);
    assert_eq!(clock.now_us(2_400), WALL + 400);
    // After a timestamp below the time already returned, the time stands still until it is reached.
    clock.record_applied(WALL + 100, 2_500);
    assert_eq!(clock.now_us(2_500), WALL + 400);
    assert_eq!(clock.now_us(2_800), WALL + 400);
    assert_eq!(clock.now_us(2_801), WALL + 401);
    // The monotonic clock was read before the timestamp was applied.
    assert_eq!(clock.now_us(2_000), WALL + 401);
}

#[test]
fn a_delayed_reader_of_an_empty_index_does_not_advance_the_time() {
    let clock = ClusterClock::new(0, 1_000);
    assert_eq!(clock.now_us(999), 0);
    clock.record_applied(WALL, 2_000);
    assert_eq!(clock.now_us(2_000), WALL);
}

/// Elections, jumping wall clocks and late applies in random order. Timestamps never decrease during a leadership and
/// stay within 1% of the monotonic time outside of elections, and readers never see the time go back.
#[test]
fn never_runs_backwards_on_random_clocks() {
    for seed in 0..300 {
        walk(seed);
    }
}

fn walk(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut mono = rng.random_range(0..SECOND);
    let mut time_source = ClusterTimeSource::new(WALL, mono);
    let clock = ClusterClock::new(WALL, mono);
    let mut shown = 0;
    let mut last: Option<(u64, u64)> = None;
    let mut in_flight = std::collections::VecDeque::new();
    for step in 0..400 {
        mono += rng.random_range(0..SECOND / 10);
        let wall = (WALL + mono).saturating_add_signed(rng.random_range(-100 * SECOND as i64..100 * SECOND as i64));
        match rng.random_range(0..10) {
            0 => {
                time_source = ClusterTimeSource::new(clock.now_us(mono), mono);
                if rng.random_bool(0.5) {
                    time_source.set_median(wall, mono);
                }
                last = None;
            }
            1 => {
                time_source.set_median(wall, mono);
                last = None;
            }
            2..=5 => {
                let stamp = time_source.stamp(wall, mono);
                if let Some((stamp_before, mono_before)) = last {
                    let (gained, passed) = (stamp.checked_sub(stamp_before), mono - mono_before);
                    let within = gained.is_some_and(|gained| gained.abs_diff(passed) <= passed / 100 + 1);
                    assert!(within, "seed {seed} step {step}: {gained:?} in {passed}");
                }
                last = Some((stamp, mono));
                in_flight.push_back(stamp);
            }
            _ => {
                if let Some(stamp) = in_flight.pop_front() {
                    clock.record_applied(stamp, mono);
                }
            }
        }
        let now = clock.now_us(mono - rng.random_range(0..100).min(mono));
        assert!(now >= shown, "seed {seed} step {step}: {now} after {shown}");
        shown = now;
    }
}

/// Many threads read while one applies: no thread may see the time decrease, nor less than another saw before.
#[test]
fn is_monotonic_across_threads() {
    let clock = Arc::new(ClusterClock::new(WALL, 0));
    let ticks = Arc::new(AtomicU64::new(0));
    let readers: Vec<_> = (0..4)
        .map(|_| {
            let (clock, ticks) = (Arc::clone(&clock), Arc::clone(&ticks));
            std::thread::spawn(move || {
                let mut last = 0;
                for _ in 0..50_000 {
                    let now = clock.now_us(ticks.fetch_add(1, Ordering::SeqCst));
                    assert!(now >= last, "{now} after {last}");
                    last = now;
                }
                last
            })
        })
        .collect();
    for back in 0..50_000_u64 {
        clock.record_applied(WALL + back % 1_000, ticks.load(Ordering::SeqCst));
    }
    let highest = readers.into_iter().map(|reader| reader.join().unwrap()).max().unwrap();
    assert!(clock.now_us(0) >= highest);
}

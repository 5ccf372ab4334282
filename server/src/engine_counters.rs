//! Turns the totals in the heartbeats of engines into increases.
//!
//! The readings outlast a registration, so the tokens that an engine serves without its sidecar are counted when the
//! sidecar returns. They are *lost* if the engine has restarted in the meantime.

use prefixd_index::delta::CacheCounters;
use prefixd_index::engine::ReplicaId;
use std::collections::HashMap;
use std::time::Duration;

/// A longer time between two heartbeats means that the sidecar was down, unless it says that it has run for longer.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Totals whose start has moved by more than this belong to another process. A late heartbeat moves it a little.
const MAX_DRIFT: Duration = Duration::from_mins(1);
/// Largest change of [`Known::producer_offset`] while the engine and its producer keep running.
const MAX_OFFSET_JITTER_SECONDS: f64 = 1.0;
/// Time for which a reading is kept. The figures cover the same time.
const RETENTION: Duration = Duration::from_hours(1);
/// Maximum number of engines that are remembered.
const MAX_ENGINES: usize = 65_536;

/// What one heartbeat says about an engine's counters.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Reading {
    /// Cluster time of the heartbeat.
    pub(crate) at_us: u64,
    /// `None` if the producer couldn't read them.
    pub(crate) totals: Option<CacheCounters>,
    /// Time since the totals began, if it is known.
    pub(crate) age: Option<Duration>,
    /// Time since the producer began to read them, if it is known.
    pub(crate) producer_age: Option<Duration>,
}

/// The tokens between two readings.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Increase {
    pub(crate) tokens: CacheCounters,
    /// True if the engine may have served further tokens, which can't be counted any more.
    pub(crate) is_incomplete: bool,
}

/// The latest totals of each engine.
#[derive(Default)]
pub(crate) struct EngineCounters(HashMap<ReplicaId, Known>);

struct Known {
    totals: CacheCounters,
    age: Option<Duration>,
    /// Seconds from the start of the totals to that of their producer. Unlike the ages, it doesn't depend on delays.
    producer_offset: Option<f64>,
    read_us: u64,
    /// Time of the latest heartbeat, with or without totals.
    heard_us: u64,
    /// True if the sidecar was down at some time after `read_us`.
    was_down: bool,
}

impl EngineCounters {
    /// Records a reading. The first one of an engine counts nothing, because the time of its tokens is unknown.
    pub(crate) fn record(&mut self, id: &ReplicaId, reading: Reading) -> Increase {
        let Reading { at_us, totals, age, producer_age } = reading;
        let producer_offset = age.zip(producer_age).map(|(age, producer)| age.as_secs_f64() - producer.as_secs_f64());
        let known = totals.map(|totals| Known {
            totals,
            age,
            producer_offset,
            read_us: at_us,
            heard_us: at_us,
            was_down: false,
        });
        let has_room = self.0.len() < MAX_ENGINES;
        let Some(previous) = self.0.get_mut(id) else {
            if let Some(known) = known.filter(|_| has_room) {
                self.0.insert(id.clone(), known);
            }
            return Increase::default();
        };
        let Some(pause_us) = at_us.checked_sub(previous.heard_us) else { return Increase::default() };
        previous.heard_us = at_us;
        previous.was_down |= Duration::from_micros(pause_us) > MAX_PAUSE;
        let Some(known) = known else { return Increase::default() };
        let elapsed = Duration::from_micros(at_us - previous.read_us);
        let was_down = previous.was_down && producer_age.is_none_or(|age| age < elapsed);
        let (totals, earlier) = (known.totals, previous.totals);
        let (tokens, is_incomplete) = match continuity(previous, &known, elapsed) {
            // A heartbeat on another node has overtaken this one.
            Continuity::Same if totals.queried_tokens < earlier.queried_tokens => return Increase::default(),
            Continuity::Same => (totals.since(earlier), false),
            Continuity::Restarted => (totals.since(CacheCounters::default()), was_down),
            Continuity::Unrelated => (CacheCounters::default(), was_down),
        };
        *previous = known;
        Increase { tokens, is_incomplete }
    }

    /// Forgets the engines that haven't been heard of for [`RETENTION`].
    pub(crate) fn expire(&mut self, now_us: u64) {
        self.0.retain(|_, known| Duration::from_micros(now_us.saturating_sub(known.heard_us)) < RETENTION);
    }
}

/// How the totals of a reading relate to the previous ones.
enum Continuity {
    Same,
    /// They began after the previous reading.
    Restarted,
    /// They are of another process, which may have counted them long ago.
    Unrelated,
}

fn continuity(previous: &Known, current: &Known, elapsed: Duration) -> Continuity {
    let (before, now) = (previous.totals.queried_tokens, current.totals.queried_tokens);
    let offsets = previous.producer_offset.zip(current.producer_offset);
    match (previous.age, current.age) {
        _ if offsets.is_some_and(|(a, b)| (a - b).abs() < MAX_OFFSET_JITTER_SECONDS) && now >= before / 2 => {
            Continuity::Same
        }
        (_, Some(age)) if age < elapsed => Continuity::Restarted,
        (Some(earlier), Some(age)) if age.abs_diff(earlier + elapsed) > MAX_DRIFT => Continuity::Unrelated,
        // The totals of a late heartbeat are only a little lower.
        _ if now < before / 2 => Continuity::Restarted,
        (None, _) | (_, None) if now < before && previous.was_down => Continuity::Unrelated,
        _ => Continuity::Same,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records readings of (second, queried tokens, age in seconds). Returns the sum, and whether it is incomplete.
    fn count(readings: &[(u64, Option<u64>, Option<u64>)]) -> (u64, bool) {
        count_with(None, readings)
    }

    fn count_with(producer_age: Option<Duration>, readings: &[(u64, Option<u64>, Option<u64>)]) -> (u64, bool) {
        let id = ReplicaId { tenant: "t".into(), model: "m".into(), replica: "r".into() };
        let mut counters = EngineCounters::default();
        let mut result = (0, false);
        for &(second, queried, age) in readings {
            let at_us = second * 1_000_000;
            let totals = queried.map(|queried_tokens| CacheCounters { queried_tokens, ..CacheCounters::default() });
            counters.expire(at_us);
            let increase =
                counters.record(&id, Reading { at_us, totals, age: age.map(Duration::from_secs), producer_age });
            result = (result.0 + increase.tokens.queried_tokens, result.1 || increase.is_incomplete);
        }
        result
    }

    #[test]
    fn the_tokens_without_a_sidecar_are_counted_when_it_returns() {
        assert_eq!(count(&[(0, Some(100), Some(50)), (600, None, None), (601, Some(900), Some(651))]), (800, false));
        assert_eq!(count(&[(0, Some(100), None), (600, Some(900), None)]), (800, false));
        assert_eq!(count(&[(0, Some(100), None), (4_000, Some(900), None)]), (0, false));
    }

    #[test]
    fn a_restart_without_a_sidecar_makes_the_figure_incomplete() {
        assert_eq!(count(&[(0, Some(100), Some(50)), (600, Some(900), Some(200))]), (900, true));
        assert_eq!(count(&[(0, Some(100), None), (600, None, None), (601, Some(30), None)]), (30, true));
    }

    #[test]
    fn a_restart_beside_its_sidecar_loses_nothing() {
        let readings = [(0, Some(100), Some(50)), (24, Some(30), Some(20))];
        assert_eq!(count_with(Some(Duration::from_secs(40)), &readings), (30, false));
        assert_eq!(count_with(Some(Duration::from_secs(2)), &readings), (30, true));
    }

    #[test]
    fn the_totals_of_another_warm_engine_are_only_a_baseline() {
        let readings = [(0, Some(100), Some(50)), (5, Some(9_000), Some(900)), (6, Some(9_010), Some(901))];
        assert_eq!(count(&readings), (10, false));
    }

    #[test]
    fn a_late_heartbeat_of_a_young_engine_is_no_restart() {
        let id = ReplicaId { tenant: "t".into(), model: "m".into(), replica: "r".into() };
        let mut counters = EngineCounters::default();
        for (second, queried_tokens, age, expected) in [(0, 9_000, 5, 0), (14, 9_010, 6, 10)] {
            let totals = Some(CacheCounters { queried_tokens, ..CacheCounters::default() });
            let [age, producer_age] = [age, age - 3].map(|seconds| Some(Duration::from_secs(seconds)));
            let increase = counters.record(&id, Reading { at_us: second * 1_000_000, totals, age, producer_age });
            assert_eq!(increase.tokens.queried_tokens, expected);
        }
    }

    #[test]
    fn a_late_heartbeat_counts_nothing_twice() {
        let readings = [(0, Some(9_000), Some(500)), (14, Some(8_990), Some(499)), (15, Some(9_010), Some(515))];
        assert_eq!(count(&readings), (10, false));
        assert_eq!(count(&[(0, Some(9_000), None), (14, Some(8_990), None)]).0, 0);
    }

    #[test]
    fn an_overtaken_heartbeat_is_no_restart() {
        assert_eq!(count(&[(5, Some(9_000), Some(50)), (5, Some(8_990), Some(49))]), (0, false));
        assert_eq!(count(&[(5, Some(9_000), None), (4, Some(8_990), None), (6, Some(9_010), None)]), (10, false));
    }
}

//! Estimates the wait in an engine that reports no load, from the durations of the answers at all nodes.
//!
//! A request has waited if it took much longer than the engine's fastest answers explain, and if another request ended
//! in the meantime. A long answer or hidden reasoning has the tokens that explain its duration.

use crate::WaitCause;
use crate::journal::record::RequestRecord;
use lru::LruCache;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Maximum number of engines, and of pairs of an engine and a model.
const MAX_ENGINES: NonZeroUsize = NonZeroUsize::new(4_096).expect("the number is positive");
/// Factor by which an answer may be slower than the fastest answers without having waited. The factor of a stream is
/// lower, because only the time before its first token can count as a wait.
const WHOLE_RESPONSE_SLOWDOWN: f64 = 2.0;
const STREAM_SLOWDOWN: f64 = 1.5;
/// Time for which an answer describes the current queue of its engine.
const RECENT_US: u64 = 30_000_000;

/// The latest request that has left an engine.
struct LatestEnd {
    time_us: u64,
    /// The share of its time at the engine that it spent in the engine's queue.
    waiting_share: f64,
    /// When the newest of all answered requests was sent to the engine.
    newest_answered_us: u64,
}

/// The shortest durations of whole answers, in microseconds for each computed prompt token and for each output token.
/// Each value is an upper bound of the time that such a token takes.
struct Fastest {
    prompt_token_us: f64,
    output_token_us: f64,
}

/// The speed and the latest answer of each engine.
pub(super) struct AnswerTimes {
    ends: LruCache<Arc<str>, LatestEnd>,
    /// By engine and model.
    fastest: LruCache<(Arc<str>, Option<Arc<str>>), Fastest>,
}

impl AnswerTimes {
    pub(super) fn new() -> Self {
        Self { ends: LruCache::new(MAX_ENGINES), fastest: LruCache::new(MAX_ENGINES) }
    }

    /// Adds a request for inference that has just ended.
    pub(super) fn add(&mut self, now_us: u64, record: &RequestRecord) {
        let Some(engine) = record.engine.as_ref().filter(|_| !record.has_failed()) else { return };
        let duration_us = time_at_engine_us(record).max(1) as f64;
        let waiting_share = (record.waits.of(WaitCause::EngineQueue) as f64 / duration_us).min(1.0);
        let mut newest_answered_us = self.newest_answered_us(engine);
        if record.error.is_none() {
            newest_answered_us = newest_answered_us.max(now_us.saturating_sub(time_at_engine_us(record)));
        }
        self.ends.put(Arc::clone(engine), LatestEnd { time_us: now_us, waiting_share, newest_answered_us });

        let Some(output_tokens) = record.output_tokens.filter(|_| record.error.is_none()) else { return };
        let prompt_token_us = duration_us / f64::from(record.computed_tokens().max(1));
        let output_token_us = duration_us / f64::from(output_tokens.max(1));
        let key = (Arc::clone(engine), record.model.clone());
        let fastest = self.fastest.get_or_insert_mut(key, || Fastest { prompt_token_us, output_token_us });
        fastest.prompt_token_us = fastest.prompt_token_us.min(prompt_token_us);
        fastest.output_token_us = fastest.output_token_us.min(output_token_us);
    }

    /// The time that a request that has just ended spent in its engine's queue; `None` without evidence.
    pub(super) fn wait_us(&self, now_us: u64, record: &RequestRecord) -> Option<u64> {
        let engine = record.engine.as_ref()?;
        let duration_us = time_at_engine_us(record);
        let since_latest_end_us = now_us.saturating_sub(self.ends.peek(engine)?.time_us);
        let until_latest_end_us = duration_us.saturating_sub(since_latest_end_us);
        let own_us = if record.is_abandoned() { 0 } else { self.longest_own_time_us(engine, record)? };
        Some(duration_us.saturating_sub(own_us).min(until_latest_end_us).min(record.engine_us))
    }

    /// The share of their time that an engine's requests have recently spent in its queue, from 0 to 1.
    pub(super) fn waiting_share(&self, now_us: u64, engine: &str) -> f64 {
        let recent = self.ends.peek(engine).filter(|end| now_us < end.time_us + RECENT_US);
        recent.map_or(0.0, |end| end.waiting_share)
    }

    /// When the newest request that an engine has answered completely was sent to it; 0 without such a request.
    pub(super) fn newest_answered_us(&self, engine: &str) -> u64 {
        self.ends.peek(engine).map_or(0, |end| end.newest_answered_us)
    }

    /// The longest time that the tokens of a request explain.
    fn longest_own_time_us(&self, engine: &Arc<str>, record: &RequestRecord) -> Option<u64> {
        let fastest = self.fastest.peek(&(Arc::clone(engine), record.model.clone()))?;
        let prompt_us = fastest.prompt_token_us * f64::from(record.computed_tokens());
        let output_us = fastest.output_token_us * f64::from(record.output_tokens?);
        let slowdown = if record.first_token_us.is_some() { STREAM_SLOWDOWN } else { WHOLE_RESPONSE_SLOWDOWN };
        Some((slowdown * prompt_us.max(output_us)) as u64)
    }
}

fn time_at_engine_us(record: &RequestRecord) -> u64 {
    record.engine_us.saturating_add(record.output_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    fn answer(output_tokens: u32, seconds: u64) -> RequestRecord {
        RequestRecord {
            engine: Some("e".into()),
            output_tokens: Some(output_tokens),
            engine_us: seconds * SECOND_US,
            ..RequestRecord::default()
        }
    }

    #[test]
    fn only_a_time_that_tokens_do_not_explain_and_that_another_request_filled_is_a_wait() {
        let mut times = AnswerTimes::new();
        assert_eq!(times.wait_us(0, &answer(80, 40)), None);
        times.add(100 * SECOND_US, &answer(80, 2));
        assert_eq!(times.wait_us(102 * SECOND_US, &answer(80, 40)), Some(36 * SECOND_US));
        assert_eq!(times.wait_us(102 * SECOND_US, &answer(1_100, 40)), Some(0), "a long answer");
        assert_eq!(times.wait_us(150 * SECOND_US, &answer(80, 40)), Some(0), "the request was alone");
    }
}

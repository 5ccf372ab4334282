//! Engines that the node doesn't contact. Their registrations describe them, their sidecars read them, and real requests
//! take the place of canaries.

use crate::engines::engine::{Engine, State};
use crate::engines::health::{Condition, Health};
use crate::hit_counts::HitCounts;
use prefixd_index::delta::Heartbeat;
use prefixd_index::engine::Registration;
use prefixd_kinds::Kind;
use prefixd_kinds::metrics::MAX_RANKS;
use prefixd_kinds::models::ServedModel;
use prefixd_kinds::reading::EngineReading;
use prefixd_net::BaseUrl;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

/// Age from which a sidecar's reading no longer counts. A reading of an engine that hangs can take several seconds.
const READING_LIMIT_US: u64 = 10_000_000;
/// Age from which the heartbeat of one sidecar yields to that of another.
const HEARTBEAT_LIMIT_US: u64 = 3_000_000;
/// Number of the latest readings that are recognized if they arrive again.
const KNOWN_READINGS: usize = 32;

/// What heartbeats have said of an engine.
#[derive(Debug, Default)]
pub(super) struct Stated {
    pub(super) ranks: Range<u32>,
    context_tokens: Option<u64>,
    /// The newest first.
    reading_numbers: VecDeque<u64>,
    /// Cluster time of the latest reading, while that counts.
    read_us: Option<u64>,
    /// The increase of the cache counters that [`Engine::take_stated_hits`] hasn't returned.
    hits: HitCounts,
}

impl Stated {
    /// Remembers the number of a reading, and returns true if it is new.
    ///
    /// A sidecar repeats a slow call on another node. When the slow node passes its heartbeat on, later readings may
    /// have arrived, and the engine's counters would seem to fall.
    fn add_reading(&mut self, number: u64) -> bool {
        if self.reading_numbers.contains(&number) {
            return false;
        }
        self.reading_numbers.truncate(KNOWN_READINGS - 1);
        self.reading_numbers.push_front(number);
        true
    }
}

impl Engine {
    /// Creates an engine that the node never contacts. It counts as healthy without a reading. `url` is for gateways.
    pub(crate) fn uncontacted(id: Arc<str>, url: Option<BaseUrl>) -> Self {
        let address = url.as_ref().and_then(|url| Some(SocketAddr::new(url.ip()?, url.port())));
        let mut health = Health::default();
        health.forget_probes();
        let state = State { health, shared_condition: Condition::Healthy, ..State::default() };
        Self { address, gateway_url: url, state: state.into(), ..Self::with_id(id) }
    }

    /// True if the node may open connections to the engine, to read it and to send it canaries.
    pub(crate) fn may_be_contacted(&self) -> bool {
        self.url.is_some()
    }

    /// Records a new reading in the heartbeats of the engine's replicas, and forgets one that is too old. Of several
    /// sidecars only the first counts, because their counters would seem to fall.
    pub(crate) fn read_heartbeats(&self, heartbeats: &[Heartbeat], now_us: u64) {
        let mut recent = heartbeats.iter().filter(|heartbeat| now_us < heartbeat.at_us + HEARTBEAT_LIMIT_US);
        let latest = recent.find_map(|heartbeat| Some((prefixd_proto::engines::reading(heartbeat)?, heartbeat.at_us)));
        if let Some((message, at_us)) = latest
            && self.state.lock().stated.add_reading(message.number)
        {
            let read_us = at_us.saturating_sub(message.age_ms.saturating_mul(1_000));
            self.state.lock().stated.read_us = Some(read_us);
            let hits = self.record_reading(EngineReading::from_message(&message, read_us as f64 / 1e6), read_us);
            self.state.lock().stated.hits += hits;
        }
        self.update(|state| {
            if state.stated.read_us.take_if(|read_us| now_us >= *read_us + READING_LIMIT_US).is_some() {
                state.health.forget_probes();
                state.load.forget_metrics();
            }
        });
    }

    /// Returns the cache hits that heartbeats have stated since the last call.
    pub(crate) fn take_stated_hits(&self) -> HitCounts {
        std::mem::take(&mut self.state.lock().stated.hits)
    }

    /// Takes the kind and the models from the engine's registrations, and the rest from its latest heartbeat.
    pub(crate) fn describe(&self, registrations: &[&Registration], heartbeat: Option<&Heartbeat>) {
        let mut state = self.state.lock();
        if let Some(&Heartbeat { first_rank, ranks, context_tokens, .. }) = heartbeat {
            if ranks > 0 {
                state.stated.ranks = first_rank..first_rank.saturating_add(ranks.min(MAX_RANKS as u32));
            }
            state.stated.context_tokens = Some(context_tokens).filter(|tokens| *tokens > 0);
        }
        let max_model_len = state.stated.context_tokens;
        let model = |name: &String, parent: Option<&String>| ServedModel {
            id: name.clone(),
            aliases: Vec::new(),
            parent: parent.cloned(),
            owned_by: String::new(),
            max_model_len,
            is_loaded: None,
        };
        let mut kind = Kind::Unknown;
        let mut models = Vec::new();
        for Registration { id, info, .. } in registrations {
            kind = Kind::KNOWN.into_iter().find(|known| known.name() == info.engine).unwrap_or(kind);
            models.push(model(&id.model, None));
            models.extend(info.adapters.iter().map(|adapter| model(adapter, Some(&id.model))));
        }
        models.extend(heartbeat.iter().flat_map(|heartbeat| &heartbeat.other_names).map(|name| model(name, None)));
        state.kind = kind;
        state.models = Some((models, Instant::now()));
    }

    /// Lets a request take the place of a canary, unless the node may send those. `tokens_ahead` gives the most tokens
    /// of earlier prompts that the engine may compute first. Returns the number for [`Engine::end_awaited_request`].
    pub(crate) fn await_request(
        &self,
        tokens: u32,
        tokens_ahead: impl FnOnce() -> u32,
        is_stream: bool,
    ) -> Option<u64> {
        if self.may_be_contacted() {
            return None;
        }
        let is_first = self.health().stall.awaits_nothing();
        let tokens = if is_first { tokens.saturating_add(tokens_ahead()) } else { tokens };
        let mut number = None;
        self.update(|state| {
            let prefill = state.health.longest_prefill(tokens, state.kind.profile().often_runs_on_cpus);
            number = state.health.stall.begin(prefill, is_stream, Instant::now());
        });
        number
    }

    /// Records the end of such a request. `is_abandoned` is true if its gateway has stopped waiting for the engine.
    pub(crate) fn end_awaited_request(&self, number: u64, is_abandoned: bool) {
        self.health().stall.end(number, is_abandoned, Instant::now());
    }

    /// True if the engine is healthy, and no request suggests that it has stalled.
    pub(crate) fn works(&self, now: Instant) -> bool {
        let health = self.health();
        health.condition() == Condition::Healthy && !health.stall.is_suspected(now)
    }

    pub(super) fn review_without_canaries(&self, now: Instant, has_working_peer: impl FnOnce() -> bool) {
        let is_suspected = self.health().stall.is_suspected(now);
        let has_working_peer = is_suspected.then(has_working_peer);
        self.update(|state| {
            state.health.expire_ejection(now);
            if let Some(has_working_peer) = has_working_peer {
                state.health.stall.review(has_working_peer, now);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_serves_the_further_names_of_its_heartbeat() {
        let engine = Engine::uncontacted("a".into(), None);
        engine.describe(&[], Some(&Heartbeat { other_names: vec!["chat".into()], ..Heartbeat::default() }));
        assert_eq!(engine.model_names().unwrap(), ["chat"]);
    }

    #[test]
    fn a_late_copy_of_a_heartbeat_does_not_replace_a_later_reading() {
        use prefixd_proto::engine::{EngineReading, HeartbeatRequest};

        let engine = Engine::uncontacted("a".into(), None);
        let latest_read_us = |number, at_us| {
            let reading = Some(EngineReading { number, ..Default::default() });
            let request = HeartbeatRequest { reading, ..Default::default() };
            engine.read_heartbeats(&[prefixd_proto::engines::heartbeat(&request, at_us).1], at_us);
            engine.state.lock().stated.read_us.unwrap()
        };
        let arrivals = [(7, 10), (7, 20), (3, 30), (7, 40), (3, 50), (5, 60)];
        assert_eq!(arrivals.map(|(number, at_us)| latest_read_us(number, at_us)), [10, 10, 30, 30, 30, 60]);
    }

    #[test]
    fn a_request_counts_ranks_from_the_first_of_the_server() {
        let engine = Engine::uncontacted("a".into(), None);
        engine.describe(&[], Some(&Heartbeat { first_rank: 4, ranks: 4, ..Heartbeat::default() }));
        engine.doubt_rank_numbers();
        assert_eq!(engine.rank_in_request(6), Some(2));
    }
}

//! The data-parallel ranks of an engine, and the numbers by which requests name them.

use crate::engines::engine::Engine;
use crate::engines::health::{Canary, Condition};
use prefixd_net::http_client::HttpClient;
use std::time::Duration;
use tokio::time::Instant;

/// Least time between two attempts to find out how an engine numbers its ranks.
const RANK_TEST_INTERVAL: Duration = Duration::from_secs(2);

/// How an engine whose first rank isn't 0 wants its ranks to be named in a request.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum RankNumbers {
    #[default]
    Untested,
    Testing,
    /// The engine refused both forms at this time.
    Refused(Instant),
    /// From 0, as vLLM's Python server does with `--data-parallel-hybrid-lb`.
    Local,
    /// As in its metrics and events.
    Global,
}

impl Engine {
    /// Numbers of the data-parallel ranks in the engine's metrics or heartbeats; empty if they aren't known.
    pub(crate) fn ranks(&self) -> Vec<u32> {
        let state = self.state.lock();
        let in_metrics = state.load.ranks();
        if state.stated.ranks.len() > in_metrics.len() { state.stated.ranks.clone().collect() } else { in_metrics }
    }

    /// Records that one of several ranks has received a prompt with this number of uncached tokens.
    pub(crate) fn await_rank(&self, rank: u32, tokens: u32) {
        let mut state = self.state.lock();
        let prefill = state.health.longest_prefill(tokens, false);
        state.load.await_rank(rank, prefill);
    }

    /// The number by which a request names a rank; `None` while that isn't known, so that the engine chooses.
    pub(crate) fn rank_in_request(&self, rank: u32) -> Option<u32> {
        let state = self.state.lock();
        let first_stated = (state.stated.ranks.len() > 1).then_some(state.stated.ranks.start);
        // Without a way to test the numbers, the node assumes what `local_rank` tells gateways.
        let numbers = if self.may_be_contacted() { state.rank_numbers } else { RankNumbers::Local };
        match (state.load.first_of_several_ranks().or(first_stated), numbers) {
            (None, _) if state.health.condition() == Condition::Unknown => None,
            (None | Some(0), _) | (_, RankNumbers::Global) => Some(rank),
            (Some(first), RankNumbers::Local) => rank.checked_sub(first),
            _ => None,
        }
    }

    /// True if the engine's ranks can be named in two ways, and no real request has shown which one it accepts.
    pub(crate) fn has_unconfirmed_rank_numbers(&self) -> bool {
        let state = self.state.lock();
        !state.are_rank_numbers_confirmed && state.load.first_of_several_ranks() > Some(0)
    }

    /// Schedules a new test of the rank numbers after a status 400, unless a real request has confirmed them.
    pub(crate) fn doubt_rank_numbers(&self) {
        let mut state = self.state.lock();
        if !state.are_rank_numbers_confirmed && matches!(state.rank_numbers, RankNumbers::Local | RankNumbers::Global) {
            state.rank_numbers = RankNumbers::Untested;
        }
    }

    /// Returns the first rank if it is unknown how the engine numbers its ranks. The caller must then run
    /// [`Engine::test_rank_numbers`].
    pub(in crate::engines) fn start_rank_test(&self) -> Option<u32> {
        let mut state = self.state.lock();
        let first = state.load.first_of_several_ranks().filter(|first| *first > 0)?;
        let is_due = match state.rank_numbers {
            RankNumbers::Untested => true,
            RankNumbers::Refused(at) => at.elapsed() >= RANK_TEST_INTERVAL,
            RankNumbers::Testing | RankNumbers::Local | RankNumbers::Global => false,
        };
        if !is_due || state.health.condition() != Condition::Healthy {
            return None;
        }
        state.rank_numbers = RankNumbers::Testing;
        Some(first)
    }

    /// Sends canaries to the first rank, under each of its two numbers, until the engine accepts one.
    pub(in crate::engines) async fn test_rank_numbers(&self, client: &HttpClient, first_rank: u32) {
        let key = self.key();
        let caller = self.health().caller().clone();
        let model = self.base_model().or(caller.model.as_deref().map(str::to_owned));
        let Some(probe) = self.probe_with(client, key.as_deref().or(caller.authorization.as_deref())) else { return };
        let mut accepted = None;
        for (numbers, rank) in [(RankNumbers::Local, 0), (RankNumbers::Global, first_rank)] {
            let result = probe.canary(model.as_deref(), Some(rank)).await;
            if result == Canary::Passed {
                accepted = Some(numbers);
            }
            if matches!(result, Canary::Passed | Canary::Unanswered) {
                break;
            }
        }
        let mut state = self.state.lock();
        state.rank_numbers = accepted.unwrap_or(RankNumbers::Refused(Instant::now()));
        state.are_rank_numbers_confirmed = false;
    }
}

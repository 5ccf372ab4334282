//! The outcomes of an engine's requests, and the faults that the nodes tell each other.

use crate::engines::engine::{Engine, RankNumbers, State};
use crate::engines::failures::{Blame, Observer, Outcomes};
use crate::engines::health::{Caller, Condition};
use prefixd_routing_protocols::live;
use tokio::time::Instant;

/// Replace the condition in a message: about one failed request, and about the beginning and the end of a stall.
const FAILED_REQUEST: &str = "failed_request";
const STALLED: &str = "stalled";
const RESUMED: &str = "resumed";

impl State {
    fn outcomes_of(&mut self, observer: Observer) -> &mut Outcomes {
        match observer {
            Observer::Gateway => &mut self.reported_outcomes,
            Observer::Proxy => &mut self.outcomes,
        }
    }
}

impl Engine {
    /// Records that the engine has computed the prompt of a request.
    pub(crate) fn record_success(&self, observer: Observer, now: Instant) {
        self.update(|state| {
            state.health.record_success(now);
            state.outcomes_of(observer).record_success(self.age_us(now));
            state.are_rank_numbers_confirmed = matches!(state.rank_numbers, RankNumbers::Local | RankNumbers::Global);
        });
    }

    /// Records a request that got an internal error, or no response. A canary verifies that, if the node may send one.
    pub(crate) fn record_error(&self, caller: &Caller) {
        if self.may_be_contacted() {
            self.health().record_failure(caller);
        } else {
            self.update(|state| state.health.record_unverified_failure(Instant::now()));
        }
    }

    /// Records that the engine has answered a request that another engine failed.
    pub(crate) fn record_answered_retry(&self) {
        self.state.lock().outcomes.has_answered_retry = true;
    }

    /// Counts a failed request against the engine.
    pub(crate) fn blame(&self, observer: Observer, blame: Blame) {
        self.state.lock().outcomes_of(observer).record_failure(self.age_us(Instant::now()), blame);
    }

    /// See [`Outcomes::confirm_failure`].
    pub(crate) fn confirm_failure(&self) {
        self.state.lock().outcomes.confirm_failure(self.age_us(Instant::now()));
    }

    /// Takes back the proxy's blame for a request that failed at a time, and that other engines have failed too.
    pub(crate) fn withdraw_blame(&self, blame: Blame, failed_at: Instant) {
        self.state.lock().outcomes.withdraw_failure(self.age_us(Instant::now()), self.age_us(failed_at), blame);
    }

    /// Records that the engine has called a request invalid.
    pub(crate) fn record_rejection(&self, observer: Observer) {
        let mut state = self.state.lock();
        let outcomes = state.outcomes_of(observer);
        outcomes.rejections_in_a_row = outcomes.rejections_in_a_row.saturating_add(1);
    }

    /// True if the engine has called several of the proxy's requests invalid, and answered none in between.
    pub(crate) fn keeps_rejecting(&self) -> bool {
        self.state.lock().outcomes.rejections_in_a_row > 1
    }

    /// The fault to publish to other nodes. An engine that was never reached is excluded, since the problem may be
    /// local to this node.
    pub(crate) fn fault(&self) -> Option<live::Health> {
        let condition = Some(self.condition()).filter(|condition| Condition::SHARED.contains(condition))?;
        Some(self.health_message(condition.as_str()))
    }

    /// Returns news of the engine's health that the other nodes don't know yet.
    pub(in crate::engines) fn take_new_fault(&self) -> Option<live::Health> {
        let mut state = self.state.lock();
        if let Some(has_stalled) = state.health.stall.unshared.take() {
            return Some(self.health_message(if has_stalled { STALLED } else { RESUMED }));
        }
        let condition = state.health.condition();
        let is_new = std::mem::replace(&mut state.shared_condition, condition) != condition;
        if !is_new && std::mem::take(&mut state.outcomes.has_unshared_failure) {
            return Some(self.health_message(FAILED_REQUEST));
        }
        drop(state);
        is_new.then(|| self.fault())?
    }

    /// Records what another node has found. A new condition has the engine probed at once.
    pub(crate) fn record_peer_fault(&self, fault: &live::Health) {
        match fault.condition.as_str() {
            FAILED_REQUEST => self.state.lock().outcomes.failed_at_peers.add(self.age_us(Instant::now()), 1.0),
            STALLED | RESUMED if !self.may_be_contacted() => {
                self.update(|state| state.health.stall.record_peer_verdict(fault.condition == STALLED));
            }
            name => {
                if let Some(condition) = Condition::SHARED.into_iter().find(|one| one.as_str() == name) {
                    self.record_peer_condition(condition);
                }
            }
        }
    }

    fn record_peer_condition(&self, condition: Condition) {
        self.update(|state| {
            if state.health.condition() != condition {
                state.health.record_peer_fault(condition, Instant::now());
                if !self.may_be_contacted() && condition == Condition::Ejected {
                    state.health.eject_unverified(Instant::now());
                }
                state.shared_condition = state.health.condition();
                state.probed_at = None;
            }
        });
    }

    fn health_message(&self, condition: &str) -> live::Health {
        live::Health { engine: self.id.to_string(), condition: condition.to_owned() }
    }
}

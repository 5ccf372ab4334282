//! Decides whether a failed attempt is retried on another engine.

use crate::Reason;
use crate::api::proxy::attempt::Failure;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::upload::Upload;
use crate::engines::filter::{Confidence, Replicas};
use crate::engines::retries::MAX_CRASHES;
use crate::router::route::Route;
use futures::future::join_all;
use std::time::Duration;
use strum::IntoStaticStr;
use tower::retry::budget::Budget;

/// Maximum number of engines that receive the same request.
const MAX_DELIVERIES: usize = 3;
/// Maximum number of attempts, including failed connections.
const MAX_ATTEMPTS: usize = 8;
/// Time that an engine may take to die after it has sent its error.
const CRASH_DELAY: Duration = Duration::from_millis(100);
/// Minimum wait for a slot after which a request moves to another engine.
const MIN_SLOT_WAIT: Duration = Duration::from_secs(2);

/// Why a failed attempt isn't retried.
#[derive(Copy, Clone, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum NoRetry {
    NoOtherEngine,
    NotRepeatable,
    TooManyAttempts,
    BodyNotKept,
    CrashesEngines,
    BudgetExhausted,
}

impl Exchange {
    /// Returns true if a failed attempt is to be retried, and counts the decision.
    pub(super) async fn decide_on_retry(&self, route: &Route, upload: &Upload, failure: Failure) -> bool {
        let result = match failure {
            // The retry was reserved before the attempt was cancelled.
            Failure::Silent => Ok(()),
            // The engine has done no work, so the move needs no budget.
            Failure::Withdrawn => return true,
            Failure::Transfer if self.attempts >= MAX_ATTEMPTS => Err(NoRetry::TooManyAttempts),
            Failure::Transfer if self.has_crashed_engines(route).await => Err(NoRetry::CrashesEngines),
            // All requests of a prefill engine fail with it, and each has few such attempts.
            Failure::Transfer => Ok(()),
            _ => self.reserve_retry(route, upload, failure).await,
        };
        let label = result.err().map_or("retried", NoRetry::into);
        self.worker.proxy.router.metrics().proxy_retries(label).inc();
        result.is_ok()
    }

    /// Returns true if a running attempt may be cancelled, because its retry is certain.
    pub(super) fn reserve_retry_of_silent(&self, route: &Route, upload: &Upload) -> bool {
        // The request may have caused this engine to stall.
        let crashes = self.call.tenant.failed_deliveries.suspects(route.summary.fingerprint).crashes + 1;
        crashes < MAX_CRASHES && self.check_retry(route, upload, Failure::Silent).is_ok() && self.budget.withdraw()
    }

    /// True if a request that waits for a slot is to move: another engine has a free slot, and the wait has already
    /// taken longer than computing the cached tokens again.
    pub(super) fn should_move_to_free_slot(&self, route: &Route, upload: &Upload, waited: Duration) -> bool {
        let recomputation = route.replica.engine.health().time_to_compute(route.cached_tokens);
        if self.attempts > 1 || waited < recomputation.max(MIN_SLOT_WAIT) {
            return false;
        }
        self.substitutes(route).iter().any(|other| other.has_free_slot())
            && self.check_retry(route, upload, Failure::Withdrawn).is_ok()
    }

    /// True if the request can be sent again, and another engine works.
    pub(super) fn can_withdraw(&self, route: &Route, upload: &Upload) -> bool {
        !self.substitutes(route).is_empty() && self.check_retry(route, upload, Failure::Withdrawn).is_ok()
    }

    /// The other working replicas whose context is at least as long as that of the route's replica.
    fn substitutes(&self, route: &Route) -> Replicas {
        let context_tokens = route.replica.engine.context_tokens();
        let mut others = self.worker.proxy.router.alternatives(route, &self.excluded, Confidence::Works);
        others.retain(|other| other.engine.context_tokens() >= context_tokens);
        others
    }

    /// True if the request has reached the limit of crashed engines. Engines that have just failed the request are
    /// checked first.
    pub(super) async fn has_crashed_engines(&self, route: &Route) -> bool {
        let tenant = &self.call.tenant;
        let suspects = tenant.failed_deliveries.suspects(route.summary.fingerprint);
        if suspects.crashes >= MAX_CRASHES || suspects.crashes + suspects.unconfirmed.len() < MAX_CRASHES {
            return suspects.crashes >= MAX_CRASHES;
        }
        tokio::time::sleep(CRASH_DELAY).await;
        join_all(suspects.unconfirmed.iter().map(|engine| engine.check_survival(&tenant.client))).await;
        tenant.failed_deliveries.suspects(route.summary.fingerprint).crashes >= MAX_CRASHES
    }

    async fn reserve_retry(&self, route: &Route, upload: &Upload, failure: Failure) -> Result<(), NoRetry> {
        self.check_retry(route, upload, failure)?;
        // A failed connection costs the engine no work and can't have crashed it.
        if failure == Failure::NotConnected {
            return Ok(());
        }
        if !self.budget.withdraw() {
            return Err(NoRetry::BudgetExhausted);
        }
        if self.has_crashed_engines(route).await {
            return Err(NoRetry::CrashesEngines);
        }
        Ok(())
    }

    /// Checks the conditions for a retry that cost nothing to check.
    fn check_retry(&self, route: &Route, upload: &Upload, failure: Failure) -> Result<(), NoRetry> {
        // An engine that this node hasn't reached is worth an attempt, but not the cancellation of another.
        let worst = if failure == Failure::Silent { Confidence::Possible } else { Confidence::Unreachable };
        let router = &self.worker.proxy.router;
        if route.reason == Reason::StoredResponse || router.alternatives(route, &self.excluded, worst).is_empty() {
            return Err(NoRetry::NoOtherEngine);
        }
        let was_not_executed = matches!(failure, Failure::NotConnected | Failure::WrongModel);
        if !was_not_executed && !self.call.is_repeatable() {
            return Err(NoRetry::NotRepeatable);
        }
        if self.attempts >= MAX_ATTEMPTS || self.deliveries >= MAX_DELIVERIES {
            return Err(NoRetry::TooManyAttempts);
        }
        if !upload.has_copy() {
            return Err(NoRetry::BodyNotKept);
        }
        Ok(())
    }
}

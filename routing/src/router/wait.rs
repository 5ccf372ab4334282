//! Keeps a request waiting at this node, and polls the model's owner until an engine has room.

use crate::Reason;
use crate::metrics::InFlight;
use crate::router::Router;
use crate::router::resolve::Resolved;
use crate::router::route::Route;
use crate::router::waiting::{NoRoute, Round};
use crate::router::wants::{Patience, Pause};
use prefixd_net::environment;
use prefixd_net::keys::ClientId;
use std::num::NonZeroU64;
use std::time::Duration;
use tokio::time::Instant;

impl Router {
    /// Asks for an engine until one has room, or the request may wait no longer.
    pub(super) async fn wait_for_room(&self, resolved: &mut Resolved<'_>) -> Result<Route, Reason> {
        let request = resolved.request;
        let Patience { limit, waited: waited_elsewhere, began, pauses } = request.wants.patience;
        // A reload doesn't change the timeout of a request that already waits.
        let admission = self.admission.load_full();
        let timeout = request.client.max_wait(admission.timeout);
        let limit = if pauses.is_some() { limit.min(timeout) } else { limit };
        let may_wait = |waited| {
            let admission = self.admission();
            let can_stay = pauses.is_some() || !admission.stopping.is_cancelled();
            admission.is_enabled && can_stay && waited < limit && !request.is_dry_run && !request.is_retry
        };
        let mut round = Round {
            waited: waited_elsewhere,
            is_repeated: false,
            may_wait: may_wait(waited_elsewhere),
            // With its gateway's id, a request has the same place in the queue on all nodes.
            nonce: request.wants.gateway_id.map_or_else(environment::random, NonZeroU64::get),
            policy: self.policy(resolved),
        };
        let mut wait = match self.choose_in_current_pool(resolved, round).await {
            Ok(route) => return Ok(route),
            Err(NoRoute::Because(reason)) => return Err(reason),
            Err(NoRoute::Wait(wait)) => wait,
        };

        if let Some(began) = began {
            began.notify_one();
        }
        // A gateway can name any number of clients.
        let account = if pauses.is_some() { ClientId::of_tenant(request.tenant) } else { request.client.id };
        let queued = self.waiting.enqueue(account, resolved.memory_bytes());
        let queued_at = Instant::now();
        if let Some(notes) = request.wants.notes {
            notes.queued_at.get_or_init(|| queued_at);
        }
        if waited_elsewhere.is_zero() {
            self.metrics.waits.inc();
        }
        let _in_queue = InFlight::new(&self.metrics.waiting);
        let waits = request.wants.notes.map(|notes| &notes.waits);
        let mut held = self.journal.held.add(&resolved.model, wait.cause, waits);
        let waited = || waited_elsewhere + queued_at.elapsed();
        loop {
            resolved.release_text();
            let time = Duration::from_micros(wait.retry_us).min(limit.saturating_sub(waited()));
            if let Some(pauses) = pauses {
                if !queued.refusal.is_cancelled() {
                    pauses.pause(Pause { time, cause: wait.cause }).await;
                }
            } else {
                // The owner may have known the request for longer than this node.
                let time_left = timeout.saturating_sub(waited().max(Duration::from_micros(wait.waited_us)));
                tokio::select! {
                    biased;
                    () = queued.refusal.cancelled() => return Err(Reason::OutOfMemory),
                    () = std::future::ready(()), if time_left.is_zero() => return Err(Reason::Overloaded),
                    () = admission.stopping.cancelled() => {}
                    () = tokio::time::sleep(time.min(time_left)) => {}
                }
            }
            round = Round {
                waited: waited(),
                is_repeated: true,
                may_wait: may_wait(waited()) && !queued.refusal.is_cancelled(),
                policy: self.policy(resolved),
                ..round
            };
            let chosen = match self.choose_in_current_pool(resolved, round).await {
                Ok(route) => Ok(route),
                Err(NoRoute::Because(reason)) => Err(reason),
                Err(NoRoute::Wait(next)) => {
                    held.set_cause(next.cause);
                    wait = next;
                    continue;
                }
            };
            self.metrics.wait_seconds.inc_by(round.waited.as_secs_f64());
            return chosen;
        }
    }
}

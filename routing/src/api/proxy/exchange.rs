//! One request at the proxy, from its head to the last byte of its response.

use crate::api::proxy::Worker;
use crate::api::proxy::call::Call;
use crate::api::proxy::protection::Protection;
use crate::engines::engine::Engine;
use crate::engines::failures::{Blame, Observer};
use crate::router::recorder::Recorder;
use crate::router::request::EngineIds;
use crate::router::route::Route;
use prefixd_net::tls::ConnectionSlot;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::time::Instant;
use tower::retry::budget::TpsBudget;

/// All that is known of a request. The body of the response owns it in the end, and its drop reports the request, also
/// if the client has gone.
pub(super) struct Exchange {
    pub(super) worker: Arc<Worker>,
    pub(super) call: Call,
    /// The retries that the client may cause.
    pub(super) budget: Arc<TpsBudget>,
    /// Number of engines that were tried, and number of engines that received the request.
    pub(super) attempts: usize,
    pub(super) deliveries: usize,
    /// Engines that no further attempt may go to.
    pub(super) excluded: EngineIds,
    pub(super) suspects: Vec<Suspect>,
    /// True if no further attempt may have a separate prefill or a pull.
    pub(super) is_single_step: bool,
    /// False while the request waits only for an engine, as it would without prefixd. It then gets no keep-alives.
    pub(super) is_delayed: Arc<AtomicBool>,
    /// Key of the replica on which a pull has failed.
    pub(super) failed_puller: Option<Arc<str>>,
    /// The prefill engine and the decode engine of a second step that has failed.
    pub(super) failed_transfer: Option<[Arc<Engine>; 2]>,
    /// The latest delivery, until its engine answers. If the client gives up first, the request may have stopped the
    /// engine.
    pub(super) unanswered: Option<Delivery>,
    /// When the latest attempt is past its prefill unless the engine queues it; `None` if it involves a transfer.
    pub(super) running_at: Option<Instant>,
    /// The source of a pull during which the engine had an internal error.
    pub(super) suspected_source: Option<Arc<Engine>>,
    pub(super) recorder: Box<Recorder>,
    pub(super) protection: Arc<Protection>,
}

/// An engine that has failed the request.
pub(super) struct Suspect {
    pub(super) engine: Arc<Engine>,
    /// When the failure was counted against the engine.
    blamed_at: Instant,
}

/// A request for inference that was sent to an engine without a known problem.
pub(super) struct Delivery {
    fingerprint: u64,
    engine: Arc<Engine>,
}

impl Delivery {
    /// The delivery to the prefill engine of a route.
    pub(super) fn of_prefill(route: &Route) -> Option<Self> {
        let engine = Arc::clone(&route.prefill()?.engine);
        Some(Self { fingerprint: route.summary.fingerprint, engine })
    }

    /// `None` if the request of this route can't be blamed for the end of its engine.
    pub(super) fn of(route: &Route) -> Option<Self> {
        let may_be_blamed = route.summary.is_inference && route.was_engine_healthy;
        may_be_blamed
            .then(|| Self { fingerprint: route.summary.fingerprint, engine: Arc::clone(&route.replica.engine) })
    }
}

impl Exchange {
    /// Begins the exchange for a request that was accepted.
    pub(super) fn new(
        worker: Arc<Worker>,
        call: Call,
        mut recorder: Box<Recorder>,
        connection: ConnectionSlot,
    ) -> Self {
        recorder.record.tenant = Some(Arc::clone(&call.tenant.name));
        worker.proxy.router.metrics().proxy_in_flight.inc();
        Self {
            budget: call.tenant.retries.of(call.client.id),
            worker,
            call,
            attempts: 0,
            deliveries: 0,
            excluded: EngineIds::new(),
            suspects: Vec::new(),
            is_single_step: false,
            is_delayed: Arc::new(AtomicBool::new(true)),
            failed_puller: None,
            failed_transfer: None,
            suspected_source: None,
            unanswered: None,
            running_at: None,
            recorder,
            protection: Arc::new(Protection::new(connection)),
        }
    }

    /// Notifies all nodes that the request may have crashed the engine of a route.
    pub(super) fn record_failed_delivery(&self, route: &Route) {
        if let Some(delivery) = Delivery::of(route) {
            self.publish_failure(&delivery);
        }
    }

    /// Counts a failure against an engine before a retry has confirmed it. The retry may take long on a full engine,
    /// and an engine that fails quickly would attract requests in the meantime.
    pub(super) fn suspect_engine(&mut self, engine: &Arc<Engine>) {
        engine.blame(Observer::Proxy, Blame::Likely);
        self.suspects.push(Suspect { engine: Arc::clone(engine), blamed_at: Instant::now() });
    }

    /// Takes back the failures that no answer of another engine has confirmed, since the request may have caused them.
    pub(super) fn withdraw_blame(&mut self) {
        for suspect in self.suspects.drain(..) {
            suspect.engine.withdraw_blame(Blame::Likely, suspect.blamed_at);
        }
    }

    /// Notifies all nodes that a delivery may have crashed its engine.
    pub(super) fn publish_failure(&self, delivery: &Delivery) {
        let was_running = self.running_at.is_some_and(|at| delivery.engine.health().all_running_at > Some(at));
        let live = self.worker.proxy.router.live();
        live.record_failed_delivery(&self.call.tenant, delivery.fingerprint, &delivery.engine, was_running);
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.withdraw_blame();
        if let Some(delivery) = &self.unanswered {
            self.publish_failure(delivery);
        }
        let metrics = self.worker.proxy.router.metrics();
        metrics.proxy_in_flight.dec();
        if !metrics.has_proxy_requests() {
            metrics.work_ended.notify_one();
        }
    }
}

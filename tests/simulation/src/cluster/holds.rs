//! Checks that no request is held for long while an engine that could serve it is mostly idle.
//!
//! The waits come from the nodes' records of finished requests, and the utilization from the engines themselves.

use crate::engine::{Behavior, Connector, Control, Fault};
use crate::simulation;
use prefixd_net::environment;
use prefixd_routing::engines::health::Condition;
use prefixd_routing::journal::RequestRecord;
use prefixd_routing::router::Router;
use prefixd_simulator::engine::Config;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A request must not wait throughout this many seconds in which an engine's mean utilization is below
/// `MAX_IDLE_UTILIZATION`.
const LONG_WAIT_SECONDS: usize = 10;
const MAX_IDLE_UTILIZATION: f64 = 0.25;
const SECOND: Duration = Duration::from_secs(1);
/// Most requests that end in a second.
const MAX_NEW_RECORDS: usize = 256;

/// An address that the nodes send requests to.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) config: Config,
    pub(super) behavior: Behavior,
    /// The engines behind the address.
    pub(super) engines: Vec<Arc<Control>>,
}

/// The state of an endpoint at one time.
struct Sample {
    /// Microseconds since the Unix epoch.
    time_us: u64,
    /// The mean of [`Control::busy_time`] over its engines.
    busy_time: Duration,
    /// True if the endpoint works, and the node considers it healthy and in service.
    is_available: bool,
}

/// Watches the requests of a node until the first violation, which it reports to the simulation.
pub(super) async fn watch(node: Arc<str>, router: Arc<Router>, endpoints: Vec<Endpoint>) {
    let mut histories: Vec<Vec<Sample>> = endpoints.iter().map(|_| Vec::new()).collect();
    loop {
        let mut healthy = Vec::new();
        for (_, engine, condition) in router.conditions() {
            if condition == Condition::Healthy {
                healthy.push(engine);
            }
        }
        for (endpoint, history) in endpoints.iter().zip(&mut histories) {
            history.push(endpoint.sample(&healthy));
        }
        for record in router.journal().latest(MAX_NEW_RECORDS) {
            if record.node != node || record.queue_us < LONG_WAIT_SECONDS as u64 * 1_000_000 {
                continue;
            }
            for (endpoint, history) in endpoints.iter().zip(&histories) {
                if endpoint.could_serve(&record)
                    && let Some(utilization) = utilization_while_idle(history, &record)
                {
                    return simulation::report_violation(format!(
                        "request {} was held for {:.0} s, while {} had a utilization of {:.0}% for {LONG_WAIT_SECONDS} s",
                        record.id,
                        record.queue_us as f64 / 1e6,
                        endpoint.config.addr,
                        100.0 * utilization,
                    ));
                }
            }
        }
        sleep(SECOND).await;
    }
}

/// The utilization in the first long period of a request's wait in which an endpoint was available and mostly idle.
fn utilization_while_idle(history: &[Sample], record: &RequestRecord) -> Option<f64> {
    let queued_us = record.start_us + record.read_us;
    let first = history.partition_point(|sample| sample.time_us < queued_us);
    let end = history.partition_point(|sample| sample.time_us <= queued_us + record.queue_us);
    for period in history[first..end].windows(LONG_WAIT_SECONDS + 1) {
        let busy_time = period[LONG_WAIT_SECONDS].busy_time - period[0].busy_time;
        let utilization = busy_time.as_secs_f64() / LONG_WAIT_SECONDS as f64;
        if utilization < MAX_IDLE_UTILIZATION && period.iter().all(|sample| sample.is_available) {
            return Some(utilization);
        }
    }
    None
}

impl Endpoint {
    /// `healthy` has the ids of the engines to which the node would send requests.
    fn sample(&self, healthy: &[Arc<str>]) -> Sample {
        let addr = self.config.addr.to_string();
        let is_healthy = healthy.iter().any(|id| id.ends_with(&addr));
        let works = self.engines.iter().all(|engine| matches!(engine.fault(), None | Some(Fault::LateMetrics)));
        let busy_time: Duration = self.engines.iter().map(|engine| engine.busy_time()).sum();
        Sample {
            time_us: environment::unix_time().as_micros() as u64,
            busy_time: busy_time / self.engines.len() as u32,
            is_available: is_healthy && works,
        }
    }

    /// An engine that is set up for a separate prefill doesn't count, because the request may wait for the other phase.
    fn could_serve(&self, record: &RequestRecord) -> bool {
        let Behavior { connector, context_tokens, adapters, .. } = &self.behavior;
        let model = record.model.as_deref().unwrap_or_default();
        let has_model = model == self.config.model || adapters.iter().any(|adapter| adapter == model);
        let tokens = record.prompt_tokens.unwrap_or(0) + record.output_tokens.unwrap_or(0);
        let fits = context_tokens.is_none_or(|limit| tokens as usize <= limit);
        has_model && fits && matches!(connector, None | Some(Connector::PeerTier))
    }
}

//! The periodic reading of an engine's health and metrics. A node that may contact the engine reads it itself. For all
//! other nodes, the sidecar reads it, and sends it in its heartbeats (`wire`).

mod wire;

pub use crate::health::EngineHealth;

use crate::kind::Kind;
use crate::metrics::Metrics;
use crate::reader::PageReader;
use std::sync::Arc;

/// Readings for which the pause page isn't requested after the engine has lacked it.
const READINGS_WITHOUT_PAUSE_PAGE: u32 = 60;

/// What an engine's pages say at one time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EngineReading {
    /// Its health.
    pub health: EngineHealth,
    /// `None` if the metrics weren't read.
    pub metrics: Option<Arc<Metrics>>,
}

/// Reads one engine again and again. It remembers what the next reading depends on.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    /// The health and the metrics of the latest readings that had an answer.
    health: Option<EngineHealth>,
    metrics: Option<Arc<Metrics>>,
    readings_until_pause_page: u32,
}

impl Monitor {
    /// Reads the engine's health, and its metrics if `reads_metrics` is set.
    pub async fn read(&mut self, reader: PageReader<'_>, kind: Kind, reads_metrics: bool) -> EngineReading {
        let load = async { if reads_metrics { reader.load(kind).await.ok().map(Arc::new) } else { None } };
        let (mut health, metrics) = futures::join!(reader.health(kind), load);
        // A slow health page is no fault while the engine answers otherwise.
        if health == EngineHealth::Hanging && metrics.as_deref().is_some_and(Metrics::has_load) {
            health = EngineHealth::Ready;
        }
        let has_advanced = self.record_metrics(metrics.as_ref());
        if health == EngineHealth::Ready && self.metrics.as_deref().is_some_and(Metrics::is_asleep) {
            health = EngineHealth::Asleep;
        }
        if self.is_paused(reader, kind, health, has_advanced).await {
            health = EngineHealth::Paused;
        }
        match health {
            // The next process at this address may be another server.
            EngineHealth::Unreachable => *self = Self::default(),
            EngineHealth::Hanging => {}
            _ => self.health = Some(health),
        }
        EngineReading { health, metrics }
    }

    /// Keeps new metrics, and returns true if they show progress.
    fn record_metrics(&mut self, metrics: Option<&Arc<Metrics>>) -> bool {
        let Some(metrics) = metrics else { return false };
        self.metrics.replace(Arc::clone(metrics)).is_some_and(|before| metrics.has_advanced_since(&before))
    }

    /// Asks the engine whether it is paused, unless its health and its progress rule that out.
    async fn is_paused(
        &mut self,
        reader: PageReader<'_>,
        kind: Kind,
        health: EngineHealth,
        has_advanced: bool,
    ) -> bool {
        self.readings_until_pause_page = self.readings_until_pause_page.saturating_sub(1);
        let is_ready = match health {
            EngineHealth::Ready if !has_advanced && self.readings_until_pause_page == 0 => true,
            // An unready engine that keeps computing finishes its answers before it stops.
            EngineHealth::Unhealthy if !has_advanced || self.health == Some(EngineHealth::Ready) => false,
            _ => return false,
        };
        let Some(page) = kind.pause_page(is_ready) else { return false };
        let Ok(response) = reader.get(kind, page).await else {
            // An engine may not answer while it loads weights.
            return self.health == Some(EngineHealth::Paused);
        };
        if response.status.is_client_error() {
            self.readings_until_pause_page = READINGS_WITHOUT_PAUSE_PAGE;
        }
        kind.is_paused(response.status.as_u16(), &response.body)
    }
}

//! Metrics of the sidecar, for each replica. `just generate-references` copies the help texts into
//! docs/sidecar-metrics.md.

use crate::drops::{DropCounts, DropReason};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Metrics of one replica. `FAMILIES` describes them.
#[derive(Debug, Default)]
pub struct Counters {
    pub(crate) messages: Counter,
    pub(crate) events: Counter,
    pub(crate) malformed: Counter,
    pub(crate) oversized: Counter,
    pub(crate) gaps: Counter,
    pub(crate) recovered_blocks: Counter,
    pub(crate) reports: Counter,
    pub(crate) rejected_reports: Counter,
    pub(crate) delivery_errors: Counter,
    pub(crate) prefill_rate: Gauge,
    pub(crate) reporting: Gauge,
    /// 1 while the engine's events can't be reached. It isn't exported.
    pub(crate) unreachable: Gauge,
    /// 1 while this rank can't be reached, but another rank of the engine is reported. It isn't exported.
    pub(crate) elsewhere: Gauge,
    /// 1 while the engine computes prompts without sending events. It isn't exported.
    pub(crate) silent: Gauge,
    held: Gauge,
    queued: Gauge,
    drops: [Counter; DropReason::ALL.len()],
}

/// Name, help text, and the metric of a replica.
type Family = (&'static str, &'static str, fn(&Counters) -> &dyn EncodeMetric);

const FAMILIES: [Family; 13] = [
    ("messages", "Messages received from the engine", |replica| &replica.messages),
    ("events", "Events received from the engine", |replica| &replica.events),
    ("malformed_messages", "Messages of the engine that couldn't be decoded", |replica| &replica.malformed),
    ("oversized_messages", "Messages of the engine that were skipped for their size", |replica| &replica.oversized),
    ("gaps", "Gaps in the sequence of the engine's messages", |replica| &replica.gaps),
    (
        "recovered_blocks",
        "Blocks with an unknown parent, and their ancestors, recovered from recent lookups or routed requests",
        |replica| &replica.recovered_blocks,
    ),
    ("reports", "Reports that the cluster has acknowledged", |replica| &replica.reports),
    ("rejected_reports", "Reports that were dropped because the cluster rejected them as invalid", |replica| {
        &replica.rejected_reports
    }),
    ("delivery_errors", "Calls that failed on all nodes", |replica| &replica.delivery_errors),
    ("held_blocks", "Distinct blocks in the engine's cache", |replica| &replica.held),
    ("queued_changes", "Changed blocks that wait for a report", |replica| &replica.queued),
    ("prefill_tokens_per_second", "Uncached prompt tokens that the engine computes per second", |replica| {
        &replica.prefill_rate
    }),
    ("reporting", "1 while the cluster accepts reports of the replica", |replica| &replica.reporting),
];

impl Counters {
    /// Sets the number of blocks held, the number of changes that wait for a report, and the dropped blocks.
    pub(crate) fn set_blocks(&self, held: usize, queued: usize, drops: &DropCounts) {
        self.held.set(held as i64);
        self.queued.set(queued as i64);
        for (reason, counter) in DropReason::ALL.into_iter().zip(&self.drops) {
            counter.inc_by(drops.get(reason).saturating_sub(counter.get()));
        }
    }
}

/// Metrics of all replicas, by replica id.
#[derive(Debug, Default)]
pub struct Replicas {
    by_id: Mutex<BTreeMap<String, Arc<Counters>>>,
    pub(crate) restarts: Counter,
}

impl Replicas {
    /// Returns the metrics of a replica, and creates them if the replica is new.
    pub fn add(&self, replica_id: &str) -> Arc<Counters> {
        Arc::clone(self.by_id.lock().entry(replica_id.to_owned()).or_default())
    }

    /// Adds the metrics to a registry. Nothing is exported until there is a replica or a restart.
    pub fn register(self: Arc<Self>, registry: &mut Registry) {
        registry.sub_registry_with_prefix("prefixd_sidecar").register_collector(Box::new(self));
    }

    /// Removes a replica that the engine doesn't have any more.
    pub fn remove(&self, replica_id: &str) {
        self.by_id.lock().remove(replica_id);
    }

    /// Returns true if there are replicas, and the cluster accepts the reports of all that aren't on other machines.
    pub fn is_healthy(&self) -> bool {
        let replicas = self.by_id.lock();
        !replicas.is_empty() && replicas.values().all(|rank| rank.reporting.get() == 1 || rank.elsewhere.get() == 1)
    }
}

impl Collector for Replicas {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let replicas = self.by_id.lock();
        if replicas.is_empty() && self.restarts.get() == 0 {
            return Ok(());
        }
        let help = "Subscriptions to engines that were restarted after an internal error";
        self.restarts.encode(encoder.encode_descriptor("restarts", help, None, MetricType::Counter)?)?;
        // Provides the type of each metric, even if there is no replica.
        let example = Counters::default();
        for (name, help, metric) in FAMILIES {
            let mut family = encoder.encode_descriptor(name, help, None, metric(&example).metric_type())?;
            for (replica, counters) in replicas.iter() {
                metric(counters).encode(family.encode_family(&[("replica", replica.as_str())])?)?;
            }
        }
        let help = "Blocks that were dropped instead of reported, by reason";
        let mut family = encoder.encode_descriptor("dropped_blocks", help, None, MetricType::Counter)?;
        for (replica, counters) in replicas.iter() {
            for (reason, counter) in DropReason::ALL.into_iter().zip(&counters.drops) {
                counter.encode(family.encode_family(&[("replica", replica.as_str()), ("reason", reason.as_str())])?)?;
            }
        }
        Ok(())
    }
}

//! Metrics of the ingest calls: received messages, drops by reason and open streams.

use crate::metrics::family::{counter, counters_by, gauge};
use prefixd_proto::ingest::{DropCounts, DropReason};
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::watch;

/// Counters of the ingest calls.
#[derive(Debug, Default)]
pub struct IngestCounters {
    updates: AtomicU64,
    events: AtomicU64,
    drops: [AtomicU64; DropReason::ALL.len()],
    open_streams: watch::Sender<u64>,
    contradictions: AtomicU64,
}

/// Counts a stream as open until dropped.
#[derive(Debug)]
pub struct OpenStream<'a>(&'a IngestCounters);

impl Drop for OpenStream<'_> {
    fn drop(&mut self) {
        self.0.open_streams.send_modify(|open| *open -= 1);
    }
}

impl IngestCounters {
    /// Counts an open stream until the returned guard is dropped.
    pub fn open_stream(&self) -> OpenStream<'_> {
        self.open_streams.send_modify(|open| *open += 1);
        OpenStream(self)
    }

    /// Waits until no stream is open.
    pub async fn streams_closed(&self) {
        // Can't fail, since `self` holds the sender.
        _ = self.open_streams.subscribe().wait_for(|open| *open == 0).await;
    }

    /// Number of received updates and events.
    pub(super) fn received(&self) -> u64 {
        self.updates.load(Relaxed) + self.events.load(Relaxed)
    }

    /// Counts a received update. The reports and heartbeats of registered engines count as updates.
    pub fn count_update(&self) {
        self.updates.fetch_add(1, Relaxed);
    }

    /// Counts a received event.
    pub fn count_event(&self) {
        self.events.fetch_add(1, Relaxed);
    }

    /// Counts the dropped parts of a message.
    pub fn count_drops(&self, drops: &DropCounts) {
        for (reason, count) in drops.iter() {
            self.drops[reason as usize].fetch_add(count, Relaxed);
        }
    }

    /// Counts an update that contradicts the registered engines.
    pub fn count_contradiction(&self) {
        self.contradictions.fetch_add(1, Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let updates = self.updates.load(Relaxed);
        let help = "Updates received by this node, including the heartbeats of sidecars";
        counter(encoder, "prefixd_ingest_updates", help, updates)?;
        let events = self.events.load(Relaxed);
        counter(encoder, "prefixd_ingest_events", "Events that this node has received through PublishEvent", events)?;
        let drops = DropReason::ALL.map(|reason| (reason.as_str(), &self.drops[reason as usize]));
        let help = "Invalid updates, events and entries that were dropped";
        counters_by(encoder, "prefixd_ingest_drops", help, "reason", drops)?;
        let help = "Updates whose block size or hash length conflicts with the model's registered engines";
        counter(encoder, "prefixd_ingest_contradictions", help, self.contradictions.load(Relaxed))?;
        let open = *self.open_streams.borrow() as f64;
        gauge(encoder, "prefixd_ingest_streams", "Open ReportCacheState streams", open)
    }
}

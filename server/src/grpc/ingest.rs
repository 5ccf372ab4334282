//! ReportCacheState and PublishEvent. Messages are converted to deltas and submitted in batches, in arrival order. An
//! Ack means that every batch is committed and applied on this node, unless it is [early](super::early_acks). The
//! batches of a stream are pipelined; beyond `max_unacked_bytes` the stream is not read, so that flow control slows a
//! fast producer down.
//!
//! A large message is converted in parts, one batch each, so that it never takes more memory than that limit, whatever
//! it expands to.

use crate::auth::CallerToken;
use crate::auth::tenants::Right;
use crate::grpc::GrpcContext;
use crate::grpc::ack_warning::WarningCollector;
use crate::grpc::drain::{drained_status, stopping_status};
use crate::grpc::early_acks::AckMode;
use crate::metrics::results::CallResult;
use crate::traces::spans;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use prefixd_index::delta::Delta;
use prefixd_proto::codec::decode_failed;
use prefixd_proto::inferencecache::{Ack, CacheEvent};
use prefixd_proto::ingest::{self, DropCounts, Report};
use prefixd_proto::node::call_outcomes::Kind;
use std::time::Duration;
use tonic::{Status, Streaming};

/// Estimated size at which a batch is submitted.
const FULL_BATCH_BYTES: usize = 256 << 10;
/// Size at which a batch is submitted, in deltas.
const FULL_BATCH_DELTAS: usize = 1_024;
/// After the first batch of a stream, only batches that take at least this long are traced.
const SLOW_BATCH: Duration = Duration::from_millis(100);

fn accepted(warning: Option<String>) -> Ack {
    Ack { accepted: true, reason_code: String::new(), warning: warning.unwrap_or_default() }
}

/// A batch that is being filled.
#[derive(Default)]
struct PendingBatch {
    deltas: Vec<Delta>,
    /// Estimated size of the deltas.
    bytes: usize,
}

impl PendingBatch {
    fn is_full(&self) -> bool {
        self.bytes >= FULL_BATCH_BYTES || self.deltas.len() >= FULL_BATCH_DELTAS
    }
}

impl GrpcContext {
    /// Handles one ReportCacheState stream. The first failure ends it; earlier updates may have been applied.
    pub(super) async fn report(
        &self,
        stream: Streaming<Report>,
        token: CallerToken,
        mode: AckMode,
        warnings: WarningCollector,
    ) -> Result<Ack, Status> {
        let mut reader = ReportReader { context: self, stream, token, warnings, partial: None, end: None };
        let _open = self.metrics.ingest.open_stream();
        let drained = self.drains.stream_end();
        let mut in_flight = FuturesOrdered::new();
        let mut unacked_bytes = 0;
        let mut trace_threshold = Duration::ZERO;
        loop {
            if in_flight.is_empty()
                && let Some(end) = reader.end.take()
            {
                return end.map(|()| accepted(reader.warnings.finish(&self.node)));
            }
            let may_read = reader.is_open() && unacked_bytes < self.limits.max_unacked_bytes;
            tokio::select! {
                biased;
                Some(committed) = in_flight.next(), if !in_flight.is_empty() => {
                    let bytes: usize = committed?;
                    unacked_bytes -= bytes;
                    reader.count_accepted_batch();
                }
                () = self.stopping.cancelled(), if reader.is_open() => return Err(stopping_status()),
                () = drained.cancelled(), if reader.is_open() => reader.end = Some(Err(drained_status())),
                message = reader.next_message(), if may_read => {
                    let PendingBatch { deltas, bytes } = reader.read_batch(message);
                    if deltas.is_empty() {
                        continue;
                    }
                    yield_for_cancellation().await;
                    match self.try_submit_early(deltas, mode) {
                        Ok(()) => reader.count_accepted_batch(),
                        Err(deltas) => {
                            let commit = spans::submit(&self.node, deltas, trace_threshold);
                            in_flight.push_back(commit.map_ok(move |_log_index| bytes));
                            unacked_bytes += bytes;
                            trace_threshold = SLOW_BATCH;
                        }
                    }
                }
            }
        }
    }

    /// Handles one PublishEvent call.
    pub(super) async fn publish(&self, event: CacheEvent, mode: AckMode) -> Result<Ack, Status> {
        if self.stopping.is_cancelled() {
            return Err(stopping_status());
        }
        self.metrics.ingest.count_event();
        let mut drops = DropCounts::default();
        let event = ingest::event(event, &mut drops);
        self.metrics.ingest.count_drops(&drops);
        if let Some(event) = event {
            yield_for_cancellation().await;
            if let Err(deltas) = self.try_submit_early(vec![Delta::Event(event)], mode) {
                spans::submit(&self.node, deltas, Duration::ZERO).await?;
            }
        }
        Ok(accepted(None))
    }
}

/// Converts the messages of a ReportCacheState stream to batches.
struct ReportReader<'a> {
    context: &'a GrpcContext,
    stream: Streaming<Report>,
    token: CallerToken,
    warnings: WarningCollector,
    /// A large message whose remaining parts go into the next batches.
    partial: Option<Report>,
    /// How the stream ended; `None` while more messages may come.
    end: Option<Result<(), Status>>,
}

impl ReportReader<'_> {
    fn is_open(&self) -> bool {
        self.end.is_none()
    }

    /// Counts a batch as a successful call, since a stream may stay open for days. After the end of the stream, the
    /// result of the call is counted instead.
    fn count_accepted_batch(&self) {
        if self.is_open() {
            self.context.metrics.results.count(Kind::Report, CallResult::Ok);
        }
    }

    /// Returns the partly converted message, or else the next one of the stream. Cancel safe.
    async fn next_message(&mut self) -> Result<Option<Report>, Status> {
        if self.partial.is_some() {
            // The conversion takes time, and other connections share the thread.
            tokio::task::yield_now().await;
            return Ok(self.partial.take());
        }
        self.stream.message().await
    }

    /// Builds a batch from `first` and the messages that have already arrived.
    fn read_batch(&mut self, first: Result<Option<Report>, Status>) -> PendingBatch {
        let mut batch = PendingBatch::default();
        let mut message = first;
        loop {
            match message {
                Ok(Some(report)) => {
                    if let Err(status) = self.add_part(report, &mut batch) {
                        self.end = Some(Err(status));
                    }
                }
                Ok(None) => self.end = Some(Ok(())),
                Err(status) => self.end = Some(Err(status)),
            }
            if !self.is_open() || self.partial.is_some() || batch.is_full() {
                return batch;
            }
            let Some(next) = self.stream.message().now_or_never() else { return batch };
            message = next;
        }
    }

    /// Converts the next part of a message, and keeps the message if more parts remain.
    fn add_part(&mut self, mut report: Report, batch: &mut PendingBatch) -> Result<(), Status> {
        let GrpcContext { node, metrics, tenants, .. } = self.context;
        tenants.authorize(&self.token, report.tenant(), Right::Report)?;
        let mut drops = DropCounts::default();
        let update = report.next_update(node.max_update_bytes(), &mut drops);
        metrics.ingest.count_drops(&drops);
        let (tenant, model, replica) = report.names();
        self.warnings.add_drops(node, tenant, model, replica, &drops);
        if let Some(update) = update.map_err(decode_failed)? {
            if let Some(contradiction) = node.view().contradiction(&update) {
                metrics.ingest.count_contradiction();
                self.warnings.add(contradiction);
            }
            self.warnings.check_timestamp(node, &update);
            self.warnings.remember_replica(&update);
            batch.bytes += update.estimated_bytes();
            batch.deltas.push(Delta::Update(update));
        }
        if report.is_done() {
            metrics.ingest.count_update();
        } else {
            self.partial = Some(report);
        }
        Ok(())
    }
}

/// Lets the HTTP/2 server drop this call if its caller has given up. After a pause of the process, a message and its
/// cancellation arrive together, and the server looks for a cancellation only while the call is pending.
async fn yield_for_cancellation() {
    tokio::task::yield_now().await;
}

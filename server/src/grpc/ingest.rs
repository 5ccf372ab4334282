//! ReportCacheState and PublishEvent. Messages are converted to deltas and submitted in batches, in arrival order. An
//! Ack means that every batch is committed and applied on this node, unless it is [early](super::early_acks). The
//! batches of a stream are pipelined; beyond `max_unacked_bytes` the stream is not read, so that flow control slows a
//! fast producer down.
//!
//! A large report is converted in parts, one batch each, so that it never takes more memory than that limit, whatever
//! it expands to.
//!
//! A stream ends early if the node stops or [drains](super::drain) its connection.

use crate::auth::CallerToken;
use crate::auth::tenants::Right;
use crate::grpc::GrpcContext;
use crate::grpc::ack_warning::WarningCollector;
use crate::grpc::drain::{drained_status, stopping_status};
use crate::grpc::early_acks::AckMode;
use crate::metrics::results::CallResult;
use crate::traces::spans::submit as submit_traced;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use prefixd_index::delta::{Delta, EventKind};
use prefixd_proto::codec::decode_failed;
use prefixd_proto::inferencecache::{Ack, CacheEvent};
use prefixd_proto::ingest::{self, DropCounts, Report};
use prefixd_proto::node::call_outcomes::Kind;
use prefixd_raft::SubmitError;
use std::time::Duration;
use tonic::{Status, Streaming};

/// Estimated size at which a batch is submitted.
const FULL_BATCH_BYTES: usize = 256 << 10;
/// Size at which a batch is submitted, in deltas.
const FULL_BATCH_DELTAS: usize = 1_024;
/// After the first batch of a stream, only batches that take at least this long are traced.
const SLOW_BATCH: Duration = Duration::from_millis(100);
/// A trace threshold that every commit reaches.
const TRACE_ALWAYS: Duration = Duration::ZERO;

/// Returns the Ack of a successful call.
pub(super) fn accepted(warning: Option<String>) -> Ack {
    Ack { accepted: true, reason_code: String::new(), warning: warning.unwrap_or_default() }
}

/// Deltas that are submitted together.
#[derive(Default)]
struct Batch {
    deltas: Vec<Delta>,
    /// Estimated size of the deltas.
    bytes: usize,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.bytes >= FULL_BATCH_BYTES || self.deltas.len() >= FULL_BATCH_DELTAS
    }
}

impl GrpcContext {
    /// Handles one ReportCacheState stream. The first failure ends it; earlier updates may have been applied.
    pub(super) async fn report_cache_state(
        &self,
        stream: Streaming<Report>,
        token: CallerToken,
        mode: AckMode,
        warnings: WarningCollector,
    ) -> Result<Ack, Status> {
        let mut reader = ReportReader { context: self, stream, token, warnings, partial: None };
        let _open = self.metrics.ingest.open_stream();
        let drained = self.drains.stream_end();
        let mut pipeline = Pipeline::new(self, mode);
        let outcome = loop {
            let mut batch = Batch::default();
            let state = tokio::select! {
                // Reading comes last, so that no batch is submitted once the stream has to end.
                biased;
                Some(committed) = pipeline.next_commit() => {
                    committed?;
                    self.count_accepted_batch();
                    continue;
                }
                // A shutdown doesn't wait for the batches in flight. The status tells the producer to resend them.
                () = self.ingest_ended.cancelled() => return Err(stopping_status()),
                () = drained.cancelled() => break Err(drained_status()),
                state = reader.fill(&mut batch), if pipeline.has_room() => state,
            };
            let submitted = pipeline.submit(batch).await;
            match state {
                Ok(StreamState::Open) if submitted == SubmitOutcome::AckedEarly => self.count_accepted_batch(),
                Ok(StreamState::Open) => {}
                Ok(StreamState::Finished) => break Ok(()),
                Err(status) => break Err(status),
            }
        };
        // Wait even if the stream has failed, because dropping a commit can withdraw its batch.
        while let Some(committed) = pipeline.next_commit().await {
            committed?;
        }
        outcome.map(|()| accepted(reader.warnings.finish(&self.node)))
    }

    /// Counts a batch of an open stream as a successful call, since the stream may stay open for days. The last
    /// batches are covered by the result of the call itself.
    fn count_accepted_batch(&self) {
        self.metrics.results.count(Kind::Report, CallResult::Ok);
    }

    /// Handles one PublishEvent call.
    pub(super) async fn publish_event(&self, event: CacheEvent, mode: AckMode) -> Result<(), Status> {
        if self.ingest_ended.is_cancelled() {
            return Err(stopping_status());
        }
        self.metrics.ingest.count_event();
        let mut drops = DropCounts::default();
        let event = ingest::event(event, &mut drops);
        self.metrics.ingest.count_drops(&drops);
        if let Some(mut event) = event {
            if let EventKind::ReplicaUpdated { timestamp_us } = &mut event.kind {
                *timestamp_us = self.node.report_time_us(*timestamp_us);
            }
            yield_for_cancellation().await;
            if let Err(deltas) = self.try_submit_early(vec![Delta::Event(event)], mode) {
                // The event can't be acknowledged early, so wait for its commit.
                submit_traced(&self.node, deltas, TRACE_ALWAYS).await?;
            }
        }
        Ok(())
    }
}

/// Submits the batches of one stream, without waiting for their commits.
struct Pipeline<'a> {
    context: &'a GrpcContext,
    mode: AckMode,
    /// The pending commits. Each returns the size of its batch.
    in_flight: FuturesOrdered<BoxFuture<'static, Result<usize, SubmitError>>>,
    in_flight_bytes: usize,
    /// Minimum duration of a commit that is traced.
    trace_threshold: Duration,
}

/// What [`Pipeline::submit`] did with a batch.
#[derive(PartialEq, Eq)]
enum SubmitOutcome {
    Empty,
    AckedEarly,
    InFlight,
}

impl<'a> Pipeline<'a> {
    fn new(context: &'a GrpcContext, mode: AckMode) -> Self {
        Self { context, mode, in_flight: FuturesOrdered::new(), in_flight_bytes: 0, trace_threshold: TRACE_ALWAYS }
    }

    fn has_room(&self) -> bool {
        self.in_flight_bytes < self.context.limits.max_unacked_bytes
    }

    async fn submit(&mut self, Batch { deltas, bytes }: Batch) -> SubmitOutcome {
        if deltas.is_empty() {
            return SubmitOutcome::Empty;
        }
        yield_for_cancellation().await;
        // Deltas that can't be acknowledged early are handed back.
        let Err(deltas) = self.context.try_submit_early(deltas, self.mode) else { return SubmitOutcome::AckedEarly };
        let commit = submit_traced(&self.context.node, deltas, self.trace_threshold);
        self.in_flight.push_back(commit.map_ok(move |_log_index| bytes).boxed());
        self.in_flight_bytes += bytes;
        self.trace_threshold = SLOW_BATCH;
        SubmitOutcome::InFlight
    }

    /// Waits for the commit of the oldest batch; `None` if no batch is in flight. Cancel safe.
    async fn next_commit(&mut self) -> Option<Result<(), SubmitError>> {
        let committed = self.in_flight.next().await?;
        if let Ok(bytes) = &committed {
            self.in_flight_bytes -= *bytes;
        }
        Some(committed.map(drop))
    }
}

/// Whether a producer may send more reports.
enum StreamState {
    Open,
    Finished,
}

/// Converts the reports of a ReportCacheState stream to batches.
struct ReportReader<'a> {
    context: &'a GrpcContext,
    stream: Streaming<Report>,
    token: CallerToken,
    warnings: WarningCollector,
    /// A large report whose remaining parts go into the next batches.
    partial: Option<Report>,
}

impl ReportReader<'_> {
    /// Returns the partly converted report, or else the next one of the stream. Cancel safe.
    async fn next_report(&mut self) -> Result<Option<Report>, Status> {
        if self.partial.is_some() {
            // The conversion takes time, and other connections share the thread.
            tokio::task::yield_now().await;
            return Ok(self.partial.take());
        }
        self.stream.message().await
    }

    /// Waits for a report, and adds it to `batch` together with those that have already arrived. After an error,
    /// `batch` holds the preceding updates. Cancel safe.
    async fn fill(&mut self, batch: &mut Batch) -> Result<StreamState, Status> {
        let mut next = self.next_report().await?;
        while let Some(report) = next {
            self.add_part(report, batch)?;
            if self.partial.is_some() || batch.is_full() {
                return Ok(StreamState::Open);
            }
            let Some(arrived) = self.stream.message().now_or_never() else { return Ok(StreamState::Open) };
            next = arrived?;
        }
        Ok(StreamState::Finished)
    }

    /// Converts the next part of a report, and keeps the report if more parts remain.
    fn add_part(&mut self, mut report: Report, batch: &mut Batch) -> Result<(), Status> {
        let GrpcContext { node, metrics, tenants, .. } = self.context;
        tenants.authorize(&self.token, report.tenant(), Right::Report)?;
        let mut drops = DropCounts::default();
        let update = report.next_update(node.max_update_bytes(), &mut drops);
        metrics.ingest.count_drops(&drops);
        self.warnings.add_drops(node, &report, &drops);
        if let Some(mut update) = update.map_err(decode_failed)? {
            update.timestamp_us = node.report_time_us(update.timestamp_us);
            if let Some(contradiction) = node.view().contradiction_warning(&update) {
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

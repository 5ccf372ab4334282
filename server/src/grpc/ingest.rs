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
use crate::grpc::ack_warning::AckWarning;
use crate::grpc::drain::{drained_status, stopping_status};
use crate::grpc::early_acks::AckMode;
use crate::metrics::results::CallResult;
use crate::traces::spans;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use prefixd_index::delta::Delta;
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
/// Duration from which the batches after the first one of a stream get spans.
const SLOW_BATCH: Duration = Duration::from_millis(100);

/// Acknowledges what was applied.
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

impl GrpcContext {
    /// Handles one ReportCacheState stream. The first failure ends it; earlier updates may have been applied.
    pub(super) async fn report(
        &self,
        mut stream: Streaming<Report>,
        token: CallerToken,
        mode: AckMode,
        mut warning: AckWarning,
    ) -> Result<Ack, Status> {
        let _open = self.metrics.ingest.open_stream();
        let drained = self.drains.stream_end();
        let mut in_flight = FuturesOrdered::new();
        let mut unacked_bytes = 0;
        let mut traced_from = Duration::ZERO;
        // Message that is only converted in part so far.
        let mut rest: Option<Report> = None;
        // How the producer ended the stream; None while more messages may come.
        let mut ended: Option<Result<(), Status>> = None;
        loop {
            let may_read = ended.is_none() && unacked_bytes < self.limits.max_unacked_bytes;
            let mut is_batch_accepted = false;
            tokio::select! {
                biased;
                Some((bytes, result)) = in_flight.next(), if !in_flight.is_empty() => {
                    let result: Result<u64, SubmitError> = result;
                    result?;
                    unacked_bytes -= bytes;
                    is_batch_accepted = true;
                }
                () = self.stopping.cancelled(), if ended.is_none() => return Err(stopping_status()),
                () = drained.cancelled(), if ended.is_none() => ended = Some(Err(drained_status())),
                message = next_message(&mut rest, &mut stream), if may_read => {
                    let mut batch = PendingBatch::default();
                    ended = self.fill_batch(message, &mut stream, &mut rest, &token, &mut batch, &mut warning);
                    if !batch.deltas.is_empty() {
                        end_if_cancelled().await;
                        if let Err(deltas) = self.submit_early(batch.deltas, mode) {
                            let bytes = batch.bytes;
                            unacked_bytes += bytes;
                            in_flight.push_back(spans::submit(&self.node, deltas, traced_from).map(move |result| (bytes, result)));
                            traced_from = SLOW_BATCH;
                        } else {
                            is_batch_accepted = true;
                        }
                    }
                }
            }
            // A stream may stay open for days, so each of its batches is a result.
            if is_batch_accepted && ended.is_none() {
                self.metrics.results.count(Kind::Report, CallResult::Ok);
            }
            if let Some(end) = ended.take_if(|_| in_flight.is_empty()) {
                return end.map(|()| accepted(warning.finish(&self.node)));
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
            end_if_cancelled().await;
            if let Err(deltas) = self.submit_early(vec![Delta::Event(event)], mode) {
                spans::submit(&self.node, deltas, Duration::ZERO).await?;
            }
        }
        Ok(accepted(None))
    }

    /// Adds `first` and the messages that have already arrived, until the batch is full or a message is too large for
    /// it, which is then left in `rest`. Returns how the stream ended, if it did.
    fn fill_batch(
        &self,
        first: Result<Option<Report>, Status>,
        stream: &mut Streaming<Report>,
        rest: &mut Option<Report>,
        token: &CallerToken,
        batch: &mut PendingBatch,
        warning: &mut AckWarning,
    ) -> Option<Result<(), Status>> {
        let mut next = Some(first);
        while let Some(message) = next {
            match message {
                Ok(Some(mut report)) => {
                    let added = self.tenants.authorize(token, report.tenant(), Right::Report);
                    if let Err(status) = added.and_then(|()| self.add_part(&mut report, batch, warning)) {
                        return Some(Err(status));
                    }
                    if !report.is_done() {
                        *rest = Some(report);
                        return None;
                    }
                    self.metrics.ingest.count_update();
                }
                Ok(None) => return Some(Ok(())),
                Err(status) => return Some(Err(status)),
            }
            let is_full = batch.bytes >= FULL_BATCH_BYTES || batch.deltas.len() >= FULL_BATCH_DELTAS;
            next = if is_full { None } else { stream.message().now_or_never() };
        }
        None
    }

    fn add_part(&self, report: &mut Report, batch: &mut PendingBatch, warning: &mut AckWarning) -> Result<(), Status> {
        let (limit, mut drops) = (self.node.max_update_bytes(), DropCounts::default());
        let update = report.next_update(limit, &mut drops);
        self.metrics.ingest.count_drops(&drops);
        warning.add_drops(&self.node, report.names(), &drops);
        if let Some(update) = update.map_err(decode_failed)? {
            if let Some(contradiction) = self.node.view().contradiction(&update) {
                self.metrics.ingest.count_contradiction();
                warning.add(contradiction);
            }
            warning.check_timestamp(&self.node, &update);
            warning.remember_replica(&update);
            batch.bytes += update.estimated_bytes();
            batch.deltas.push(Delta::Update(update));
        }
        Ok(())
    }
}

/// Lets the HTTP/2 server drop this call if its caller has given up. After a pause of the process, a message and its
/// cancellation arrive together, and the server looks for a cancellation only while the call is pending.
async fn end_if_cancelled() {
    tokio::task::yield_now().await;
}

/// Returns the rest of the last message, or else the next one of the stream.
async fn next_message(rest: &mut Option<Report>, stream: &mut Streaming<Report>) -> Result<Option<Report>, Status> {
    if rest.is_some() {
        // The conversion takes time, and other connections share the thread.
        tokio::task::yield_now().await;
    }
    match rest.take() {
        Some(report) => Ok(Some(report)),
        None => stream.message().await,
    }
}

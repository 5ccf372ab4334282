//! LookupRoute within a deadline. Runs on the calling task, without locks. Long messages are decoded in parts. The
//! index computes the result; this module checks the deadline, records metrics and adds the headers that say how current the
//! node is.

use crate::grpc::call_bytes::AnswerBytes;
use crate::grpc::caller::Caller;
use crate::grpc::{CLUSTER_HEADER, GrpcContext, deadline};
use prefixd_index::limits::RESERVED_TENANT;
use prefixd_index::{Gate, LookupRequest, LookupScratch, Prompt, Reason, ReplicaDepth, View};
use prefixd_proto::codec::decode_failed;
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_proto::lookup_decoder::LookupDecoder;
use prefixd_proto::lookups::LookupReply;
use std::cell::RefCell;
use std::time::{Duration, Instant};
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

thread_local! {
    /// Buffers of a thread. Lookups never yield, so that one at a time uses them.
    static SCRATCH: RefCell<LookupScratch> = RefCell::default();
}

const CLUSTER: HeaderName = HeaderName::from_static(CLUSTER_HEADER);
pub(super) const APPLIED_INDEX: HeaderName = HeaderName::from_static("x-prefixd-applied-index");
pub(super) const STALE_MS: HeaderName = HeaderName::from_static("x-prefixd-stale-ms");
/// Initial capacity of a response's header map.
const HEADER_CAPACITY: usize = 8;

impl GrpcContext {
    /// Decodes a long message. The thread answers other calls between its parts.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an invalid message; RESOURCE_EXHAUSTED if the caller already holds too much.
    pub(super) async fn decode_lookup(
        &self,
        mut decoder: LookupDecoder,
        caller: Caller,
    ) -> Result<LookupRouteRequest, Status> {
        let _held = AnswerBytes::new(self.call_bytes.clone(), caller, decoder.remaining_bytes())?;
        // Fails only for a closed semaphore, which this one never is.
        let _turn = self.long_lookups.acquire().await;
        loop {
            if let Some(message) = decoder.decode_part().map_err(decode_failed)? {
                return Ok(message);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Runs one lookup and records it in the metrics, if it is counted. `write` encodes the reply, which borrows the
    /// thread's buffers. Returns its result and the headers to send with it.
    pub(super) fn lookup<B: AsRef<[u8]>, R>(
        &self,
        request: &LookupRequest<'_, B>,
        started: Instant,
        caller_deadline: Option<Instant>,
        max_replicas: u32,
        is_counted: bool,
        write: impl FnOnce(LookupReply<'_>) -> R,
    ) -> (R, HeaderMap) {
        let view = self.node.view();
        // The headers come first: the answer may lack a log entry that is applied during the lookup.
        let headers = self.staleness_headers(view.status().applied_index);
        let deadline = deadline::earlier(caller_deadline, self.tenant_deadline(&view, request.tenant, started));
        let is_known = view.has_model(request.model);
        // Records the call and returns its latency in microseconds.
        let record = |reason, gate, hint_used| {
            let latency = started.elapsed();
            if is_counted {
                self.metrics.lookups.record(request.model, is_known, reason, gate, hint_used, latency);
            }
            i64::try_from(latency.as_micros()).unwrap_or(i64::MAX)
        };
        let adapter = request.adapter;
        let refused = |gate: Gate| {
            let reason = gate.reason();
            LookupReply { answer: Err(reason), adapter, latency_us: record(reason, Some(gate), false), max_replicas }
        };
        let written = if request.tenant == RESERVED_TENANT {
            write(refused(Gate::ReservedTenant))
        } else if deadline::has_passed(deadline) {
            write(refused(Gate::Timeout))
        } else {
            let now_us = self.node.now_us();
            SCRATCH.with_borrow_mut(|scratch| {
                let is_interrupted = || deadline::has_passed(deadline);
                view.with_answer_unless(request, now_us, &self.rank, scratch, &is_interrupted, |answer| {
                    if deadline::has_passed(deadline) {
                        return write(refused(Gate::Timeout));
                    }
                    if is_counted {
                        self.access_counts.record(answer.accesses.clone());
                        let matched = answer.scores().map(|score| score.matched_tokens).max().unwrap_or(0);
                        self.metrics.lookups.record_tokens(prompt_tokens(request), matched);
                        self.sample(&view, request, now_us);
                    }
                    let latency_us = record(answer.reason, answer.gate, !answer.is_empty());
                    write(LookupReply { answer: Ok(answer), adapter, latency_us, max_replicas })
                })
            })
        };
        if is_counted {
            self.reporting.heartbeats.lookups.record(request, started);
        }
        (written, headers)
    }

    /// Checks a sample of the lookups for [gaps](crate::gaps).
    fn sample<B: AsRef<[u8]>>(&self, view: &View, request: &LookupRequest<'_, B>, now_us: u64) {
        let gaps = &self.reporting.heartbeats.gaps;
        if !gaps.should_sample(now_us) {
            return;
        }
        let depths = view.depths(request, now_us, &self.rank);
        if !depths.is_empty() {
            self.metrics.lookups.record_sample(depths.iter().any(ReplicaDepth::has_gap));
            gaps.record(request.tenant, request.model, depths, Instant::now());
        }
    }

    /// Deadline by the tenant's lookup timeout.
    pub(super) fn tenant_deadline(&self, view: &View, tenant: &str, started: Instant) -> Option<Instant> {
        let timeout_ms = view.lookup_timeout_ms(tenant)?;
        started.checked_add(Duration::from_millis(timeout_ms.into()))
    }

    /// LookupReply and headers for a lookup whose message wasn't read. Recorded in the metrics as a TIMEOUT.
    pub(super) fn unread_lookup_reply(&self) -> (LookupReply<'static>, HeaderMap) {
        let view = self.node.view();
        self.metrics.lookups.record("", false, Reason::Timeout, Some(Gate::Timeout), false, Duration::ZERO);
        let reply = LookupReply { answer: Err(Reason::Timeout), adapter: "", latency_us: 0, max_replicas: 0 };
        (reply, self.staleness_headers(view.status().applied_index))
    }

    /// Headers that name the cluster, the applied log index and the staleness of this node. With tenant tokens the index is left out.
    fn staleness_headers(&self, applied_index: u64) -> HeaderMap {
        let sample = self.health.sample();
        let mut headers = HeaderMap::with_capacity(HEADER_CAPACITY);
        headers.insert(CLUSTER, sample.cluster.clone());
        // The index tells how much other tenants write.
        if !self.rank.hides_other_tenants {
            headers.insert(APPLIED_INDEX, applied_index.into());
        }
        headers.insert(
            STALE_MS,
            match self.node.stale_ms() {
                0 => HeaderValue::from_static("0"),
                ms => ms.into(),
            },
        );
        headers
    }
}

/// Number of tokens that a lookup asks for.
fn prompt_tokens<B>(request: &LookupRequest<'_, B>) -> i32 {
    let counted = request.block_token_counts.iter().fold(0, |sum: i32, count| sum.saturating_add(*count));
    let ids = match request.prompt {
        Prompt::Tokens(tokens) if request.token_ids.is_empty() => tokens.len(),
        _ => request.token_ids.len(),
    };
    counted.max(request.prefix_token_count).max(i32::try_from(ids).unwrap_or(i32::MAX))
}

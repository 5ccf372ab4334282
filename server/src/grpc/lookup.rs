//! LookupRoute. A lookup runs on the calling task and takes no lock. The index computes the answer; this module
//! enforces the deadline, records metrics, and adds the headers that say how current the node is.
//!
//! A [`Gate`] is a condition for PREFIX_MATCH. It *refuses* a lookup that doesn't meet it.

use crate::grpc::budget::UNCHARGED_BYTES;
use crate::grpc::caller::Caller;
use crate::grpc::deadline::{self, LookupTimer};
use crate::grpc::{CLUSTER_HEADER, GrpcContext};
use crate::lookup_samples::{Prediction, Sample};
use crate::metrics::lookups::LookupOutcome;
use prefixd_index::limits::RESERVED_TENANT;
use prefixd_index::{AnswerRef, Gate, LookupRequest, LookupScratch, Prompt, View};
use prefixd_proto::codec::decode_failed;
use prefixd_proto::inferencecache::LookupRouteResponse;
use prefixd_proto::lookup_decoder::{EncodedLookup, Lookup, LookupDecoder};
use prefixd_proto::lookups::LookupReply;
use std::cell::RefCell;
use std::num::NonZeroU32;
use std::time::Duration;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Request, Status};

thread_local! {
    /// Buffers that the lookups of a thread reuse. A lookup never yields while it borrows them.
    static SCRATCH: RefCell<LookupScratch> = RefCell::default();
}

pub(super) const STALE_MS_HEADER: &str = "x-prefixd-stale-ms";
const CLUSTER: HeaderName = HeaderName::from_static(CLUSTER_HEADER);
pub(super) const APPLIED_INDEX: HeaderName = HeaderName::from_static("x-prefixd-applied-index");
pub(super) const STALE_MS: HeaderName = HeaderName::from_static(STALE_MS_HEADER);
/// Initial capacity of a response's header map.
const HEADER_CAPACITY: usize = 8;

/// The parameters of a lookup that the index doesn't use.
#[derive(Copy, Clone)]
pub(super) struct LookupOptions {
    pub(super) timer: LookupTimer,
    /// The request's limit on the replicas in the response, if any.
    pub(super) max_replicas: Option<NonZeroU32>,
    /// True for an operator's test call or a client's repeated attempt, which isn't recorded anywhere.
    pub(super) is_dry_run: bool,
}

impl GrpcContext {
    /// Decodes a request. The thread answers other calls between the parts of a long message.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an invalid message; RESOURCE_EXHAUSTED if the caller has used up its share of the
    /// [byte budget](super::budget).
    pub(super) async fn decode_lookup<'a, L: Lookup<'a>>(
        &self,
        request: &'a Request<EncodedLookup>,
    ) -> Result<L, Status> {
        let EncodedLookup(encoded) = request.get_ref();
        let mut decoder = LookupDecoder::new(encoded);
        if encoded.len() > UNCHARGED_BYTES {
            let caller = Caller::of(request.extensions());
            let _charge = self.budget.charge_message(caller, encoded.len())?;
            let _permit = self.budget.long_lookups.acquire(caller).await;
            while decoder.decode_part().map_err(decode_failed)? {
                tokio::task::yield_now().await;
            }
        }
        decoder.finish().map_err(decode_failed)
    }

    /// Runs a lookup. Returns the response and its headers.
    pub(super) fn lookup<B: AsRef<[u8]>>(
        &self,
        request: &LookupRequest<'_, B>,
        options: LookupOptions,
    ) -> (LookupRouteResponse, HeaderMap) {
        let view = self.node.view();
        // Read before the lookup, so that the headers never claim a log entry that the answer lacks.
        let headers = self.lookup_headers(view.status().applied_index);
        if view.is_other_name(request.tenant, request.model) {
            return (self.answer_by_other_name(&view, request, options), headers);
        }
        (self.answer(&view, request, options), headers)
    }

    /// Runs a lookup among the replicas that are reported under the request's model.
    pub(super) fn answer<B: AsRef<[u8]>>(
        &self,
        view: &View,
        request: &LookupRequest<'_, B>,
        options: LookupOptions,
    ) -> LookupRouteResponse {
        let response = match self.try_lookup(view, request, options) {
            Ok(response) => response,
            Err(refusal) => self.finish_lookup(view, request, Err(refusal), options),
        };
        if !options.is_dry_run {
            let recent_lookups = &self.reporting.index_live.recent_lookups;
            recent_lookups.record(request, options.timer.started);
        }
        response
    }

    /// Answers a lookup from the index. Fails with the refusing gate if the tenant is reserved or the deadline has
    /// passed. The caller must then [finish](Self::finish_lookup) the lookup.
    fn try_lookup<B: AsRef<[u8]>>(
        &self,
        view: &View,
        request: &LookupRequest<'_, B>,
        options: LookupOptions,
    ) -> Result<LookupRouteResponse, Gate> {
        if request.tenant == RESERVED_TENANT {
            return Err(Gate::ReservedTenant);
        }
        let deadline = options.timer.deadline(view, request.tenant);
        let is_late = || deadline::has_passed(deadline);
        if is_late() {
            return Err(Gate::Timeout);
        }
        let now_us = self.node.now_us();
        SCRATCH.with_borrow_mut(|scratch| {
            view.with_answer(request, now_us, &self.rank, scratch, &is_late, |answer| {
                // An interrupted lookup has an incomplete answer.
                if is_late() {
                    return Err(Gate::Timeout);
                }
                if !options.is_dry_run {
                    self.record_matches(request, answer);
                    if self.reporting.index_live.samples.try_claim() {
                        self.sample(view, request, answer.gate, now_us);
                    }
                }
                Ok(self.finish_lookup(view, request, Ok(answer), options))
            })
        })
    }

    /// Records the outcome of a lookup, and returns its response. Both state the same latency.
    fn finish_lookup<B>(
        &self,
        view: &View,
        request: &LookupRequest<'_, B>,
        answer: Result<&AnswerRef<'_>, Gate>,
        options: LookupOptions,
    ) -> LookupRouteResponse {
        let outcome = match answer {
            // The gate of an answer says why the index found no PREFIX_MATCH.
            Ok(answer) => LookupOutcome { reason: answer.reason, gate: answer.gate, hint_used: !answer.is_empty() },
            Err(refusal) => LookupOutcome::refused_by(refusal),
        };
        // Only known models become labels, so that callers can't create metric series.
        let known_model = view.has_model(request.model).then_some(request.model);
        let latency = options.timer.started.elapsed();
        if !options.is_dry_run {
            self.metrics.lookups.record(known_model, outcome, latency);
        }
        let answer = answer.map_err(|refusal| refusal.reason());
        let latency_us = i64::try_from(latency.as_micros()).unwrap_or(i64::MAX);
        LookupReply { answer, adapter: request.adapter, latency_us, max_replicas: options.max_replicas }.message()
    }

    /// Counts the entries and the tokens that a lookup has matched.
    fn record_matches<B>(&self, request: &LookupRequest<'_, B>, answer: &AnswerRef<'_>) {
        self.access_counts.record(answer.accesses.clone());
        let hinted = answer.scores().map(|score| score.matched_tokens).max().unwrap_or(0);
        let prediction = Prediction::new(prompt_token_count(request), hinted, answer.refused_tokens);
        self.metrics.lookups.record_tokens(prediction);
        self.reporting.index_live.samples.count_lookup(request.tenant, request.model, prediction);
    }

    /// Adds a lookup to the [samples](crate::lookup_samples). The caller has claimed the sample.
    pub(super) fn sample<B: AsRef<[u8]>>(
        &self,
        view: &View,
        request: &LookupRequest<'_, B>,
        gate: Option<Gate>,
        now_us: u64,
    ) {
        let samples = &self.reporting.index_live.samples;
        let depths = view.depths(request, now_us, &self.rank);
        if !depths.replicas.is_empty() {
            self.metrics.lookups.record_gap_sample(&depths.replicas);
        }
        samples.record(Sample::new(request, prompt_token_count(request), gate, depths));
    }

    /// Records a TIMEOUT for a lookup whose message wasn't read. Returns the response and its headers.
    pub(super) fn time_out_unread_lookup(&self) -> (LookupRouteResponse, HeaderMap) {
        let view = self.node.view();
        self.metrics.lookups.record(None, LookupOutcome::refused_by(Gate::Timeout), Duration::ZERO);
        let reply = LookupReply::timed_out();
        (reply.message(), self.lookup_headers(view.status().applied_index))
    }

    /// Returns the headers with the cluster id, the applied log index and the staleness of this node.
    pub(super) fn lookup_headers(&self, applied_index: u64) -> HeaderMap {
        let sample = self.health.sample();
        let mut headers = HeaderMap::with_capacity(HEADER_CAPACITY);
        headers.insert(CLUSTER, sample.cluster_header.clone());
        // The log index reveals how much other tenants write.
        if !self.rank.hides_other_tenants {
            headers.insert(APPLIED_INDEX, applied_index.into());
        }
        let stale_ms = match self.node.stale_ms() {
            // The usual value needs no allocation.
            0 => HeaderValue::from_static("0"),
            ms => ms.into(),
        };
        headers.insert(STALE_MS, stale_ms);
        headers
    }
}

/// Returns the length of the prompt in tokens. A request can state it in three ways, of which the largest counts.
fn prompt_token_count<B>(request: &LookupRequest<'_, B>) -> i32 {
    let in_blocks = request.block_token_counts.iter().fold(0, |sum: i32, count| sum.saturating_add(*count));
    // The tokens of the prompt text only stand in for ids that the caller hasn't sent.
    let id_count = match request.prompt {
        Prompt::Tokens(tokens) if request.token_ids.is_empty() => tokens.len(),
        _ => request.token_ids.len(),
    };
    let id_count = i32::try_from(id_count).unwrap_or(i32::MAX);
    request.prefix_token_count.max(in_blocks).max(id_count)
}

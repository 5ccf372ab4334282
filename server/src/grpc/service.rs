//! The InferenceCache gRPC service: checks that the token of each call allows its tenant, and passes the call on to the
//! module that handles it.
//!
//! A write may be [acknowledged before its commit](super::early_acks). Its ack is *unsettled* while the write is
//! pending. Reads wait for unsettled acks, so that a connection reads its own writes.

use crate::auth::tenants::Right;
use crate::auth::{ALL_TENANTS, CallerToken};
use crate::config::limits::MAX_TOKEN_IDS;
use crate::grpc::GrpcContext;
use crate::grpc::ack_warning::WarningCollector;
use crate::grpc::caller::Caller;
use crate::grpc::deadline::LookupTimer;
use crate::grpc::early_acks::AckMode;
use crate::grpc::ingest::accepted;
use crate::grpc::lookup::{LookupOptions, STALE_MS_HEADER};
use crate::grpc::streams::Responses;
use crate::metrics::results::CallResult;
use crate::traces::spans;
use prefixd_index::{Prompt, Reason};
use prefixd_net::tls::remote_addr;
use prefixd_proto::inferencecache as wire;
use prefixd_proto::ingest::Report;
use prefixd_proto::lookup_decoder::{EncodedLookup, RouteLookup};
use prefixd_proto::server::inference_cache_server::InferenceCache;
use prefixd_proto::{DRY_RUN_HEADER, lookups};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Instant;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

/// InferenceCache service of one node.
pub(super) struct InferenceCacheService(pub(super) Arc<GrpcContext>);

impl InferenceCacheService {
    /// Checks for [`Right::Lookup`], which covers every call that only reads.
    fn authorize_read<T>(&self, request: &Request<T>, tenant: &str) -> Result<(), Status> {
        authorize(&self.0, request, tenant, Right::Lookup)
    }
}

/// Wraps the answer to a lookup. A TIMEOUT is marked for the metrics.
fn lookup_response(answer: wire::LookupRouteResponse, headers: HeaderMap) -> Response<wire::LookupRouteResponse> {
    let is_timeout = answer.reason_code == Reason::Timeout.as_str();
    let mut response = Response::new(answer);
    *response.metadata_mut() = MetadataMap::from_headers(headers);
    if is_timeout {
        response.extensions_mut().insert(CallResult::Timeout);
    }
    response
}

/// Checks that the caller's token allows the tenant of a unary call.
pub(super) fn authorize<T>(
    context: &GrpcContext,
    request: &Request<T>,
    tenant: &str,
    right: Right,
) -> Result<(), Status> {
    context.tenants.authorize(&token_of(request), tenant, right)
}

/// Token of a call. [`crate::grpc::load_shedding`] has authenticated it.
fn token_of<T>(request: &Request<T>) -> CallerToken {
    request.extensions().get().copied().unwrap_or(CallerToken::ANONYMOUS)
}

/// Adds the header by which clients prefer fresh nodes. `stale_ms` must be read before the index.
fn with_staleness<T>(mut response: Response<T>, stale_ms: u64) -> Response<T> {
    response.metadata_mut().insert(STALE_MS_HEADER, stale_ms.into());
    response
}

impl InferenceCache for InferenceCacheService {
    async fn render_template(
        &self,
        request: Request<wire::RenderTemplateRequest>,
    ) -> Result<Response<wire::RenderTemplateResponse>, Status> {
        self.authorize_read(&request, &request.get_ref().tenant_id)?;
        Ok(Response::new(self.0.render_template(request.into_inner()).await))
    }

    async fn lookup_route(
        &self,
        request: Request<EncodedLookup>,
    ) -> Result<Response<wire::LookupRouteResponse>, Status> {
        let started = Instant::now();
        let RouteLookup { block_hashes, message } = self.0.decode_lookup(&request).await?;
        self.authorize_read(&request, &message.tenant_id)?;
        let mut timer = LookupTimer::for_request(&request, started);
        // The futures of rare steps are boxed, to keep the future of an ordinary lookup small.
        if let Some(ack) = self.0.unsettled_ack(&request) {
            Box::pin(self.0.wait_before_lookup(ack, &message.tenant_id, &mut timer)).await;
        }

        let media = lookups::media(&message);
        let mut lookup = lookups::request(&message, &block_hashes, &media, MAX_TOKEN_IDS);
        let mut tokens = None;
        if !message.prompt_text.is_empty() && message.token_ids.is_empty() {
            tokens = Box::pin(self.0.tokenize_prompt(&lookup, &message.prompt_text, &mut timer)).await;
        }
        if let Some(tokens) = &tokens {
            lookup.prompt = Prompt::Tokens(tokens);
        }

        let is_dry_run = request.metadata().contains_key(DRY_RUN_HEADER);
        let options = LookupOptions { timer, max_replicas: NonZeroU32::new(message.max_replicas), is_dry_run };
        let (mut response, headers) = self.0.lookup(&lookup, options);
        response.token_ids = tokens.unwrap_or_default();
        spans::describe_lookup(&message, &response);
        Ok(lookup_response(response, headers))
    }

    async fn lookup_pd_route(
        &self,
        request: Request<EncodedLookup>,
    ) -> Result<Response<wire::LookupPdRouteResponse>, Status> {
        let message: wire::LookupPdRouteRequest = self.0.decode_lookup(&request).await?;
        self.authorize_read(&request, &message.tenant_id)?;
        if let Some(ack) = self.0.unsettled_ack(&request) {
            // This call has no TIMEOUT answer, so it proceeds even if the timer expires.
            self.0.wait_before_lookup(ack, &message.tenant_id, &mut LookupTimer::start()).await;
        }
        let stale_ms = self.0.node.stale_ms();
        Ok(with_staleness(Response::new(self.0.pd_route(message)), stale_ms))
    }

    async fn get_cache_state(
        &self,
        request: Request<wire::GetCacheStateRequest>,
    ) -> Result<Response<wire::GetCacheStateResponse>, Status> {
        if let Err(mut status) = self.authorize_read(&request, &request.get_ref().tenant_id) {
            // Operators have no tenant token, but find the other ports through this call.
            self.0.add_discovery_headers(status.metadata_mut());
            return Err(status);
        }
        if let Some(ack) = self.0.unsettled_ack(&request) {
            self.0.node.flush(ack).await;
        }
        let caller = Caller::of(request.extensions());
        let stale_ms = self.0.node.stale_ms();
        let mut response = Response::new(wire::GetCacheStateResponse::default());
        response.extensions_mut().insert(self.0.cache_state(request.into_inner(), caller)?);
        self.0.add_discovery_headers(response.metadata_mut());
        Ok(with_staleness(response, stale_ms))
    }

    async fn report_cache_state(&self, request: Request<Streaming<Report>>) -> Result<Response<wire::Ack>, Status> {
        let token = token_of(&request);
        let mode = AckMode::of(&request, self.0.default_ack)?;
        let warnings = WarningCollector::new(remote_addr(request.extensions()));
        self.0.report_cache_state(request.into_inner(), token, mode, warnings).await.map(Response::new)
    }

    async fn publish_event(&self, request: Request<wire::CacheEvent>) -> Result<Response<wire::Ack>, Status> {
        authorize(&self.0, &request, &request.get_ref().tenant_id, Right::Report)?;
        let mode = AckMode::of(&request, self.0.default_ack)?;
        let mut warnings = WarningCollector::new(remote_addr(request.extensions()));
        warnings.check_event(&self.0.node, request.get_ref());
        self.0.publish_event(request.into_inner(), mode).await?;
        Ok(Response::new(accepted(warnings.finish(&self.0.node))))
    }

    type StreamCacheEventsStream = Responses<wire::CacheEvent>;

    async fn stream_cache_events(
        &self,
        request: Request<wire::StreamEventsRequest>,
    ) -> Result<Response<Self::StreamCacheEventsStream>, Status> {
        self.authorize_read(&request, &request.get_ref().tenant_id)?;
        let caller = Caller::of(request.extensions());
        self.0.cache_events(request.into_inner(), caller)
    }

    type StreamMetricsStream = Responses<wire::Metric>;

    async fn stream_metrics(
        &self,
        request: Request<wire::StreamMetricsRequest>,
    ) -> Result<Response<Self::StreamMetricsStream>, Status> {
        // Metrics are about all tenants.
        self.authorize_read(&request, ALL_TENANTS)?;
        let caller = Caller::of(request.extensions());
        self.0.start_metric_stream(request.into_inner(), caller).map(Response::new)
    }
}

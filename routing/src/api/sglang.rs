//! The KV indexer that SGLang's router can ask: which workers hold the first pages of a prompt. The router then chooses among them. The
//! engines' sidecars must report the hashes of the router: `prefixd sidecar --hash-scheme sgl-router`.
//!
//! Experimental: it has never run against the real router.

use crate::api::authorize::Authorize;
use crate::engines::matches::Scope;
use crate::router::Router;
use prefixd_index::fingerprint;
use prefixd_index::sgl_router::SCHEME;
use prefixd_proto::kv_indexer::kv_indexer_server::KvIndexer;
use prefixd_proto::kv_indexer::{MatchExternalKvPrefixRequest, MatchExternalKvPrefixResponse, WorkerMatch};
use std::cmp::Reverse;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Service for one model of one tenant, since requests name neither.
pub struct SglKvIndexer {
    router: Arc<Router>,
    tenant: Arc<str>,
    model: Arc<str>,
    authorize: Authorize,
}

impl SglKvIndexer {
    /// Creates the service.
    pub fn new(router: Arc<Router>, tenant: &str, model: &str, authorize: Authorize) -> Self {
        Self { router, tenant: tenant.into(), model: model.into(), authorize }
    }
}

#[tonic::async_trait]
impl KvIndexer for SglKvIndexer {
    /// Returns no matches instead of an error whenever it can: the router fails the user's request after most errors.
    async fn match_external_kv_prefix(
        &self,
        request: Request<MatchExternalKvPrefixRequest>,
    ) -> Result<Response<MatchExternalKvPrefixResponse>, Status> {
        // The router takes UNAVAILABLE as a missing hint.
        (self.authorize)(request.metadata().as_ref(), &self.tenant)
            .map_err(|status| Status::unavailable(status.message().to_owned()))?;
        let MatchExternalKvPrefixRequest { mut hashes, max_blocks } = request.into_inner();
        if max_blocks > 0 {
            hashes.truncate(max_blocks as usize);
        }
        let pools = self.router.pools().tenant(&self.tenant).map(|tenant| tenant.pools()).unwrap_or_default();
        let replicas = || pools.registered.iter().filter(|replica| replica.model_name() == Some(&self.model));
        let Some(model) = replicas().find_map(|replica| replica.model.as_ref()) else {
            return Ok(Response::new(MatchExternalKvPrefixResponse::default()));
        };
        let keys: Vec<[u8; 8]> = hashes.iter().map(|hash| fingerprint::to_bytes(hash.cast_unsigned())).collect();
        let scope = Scope { model, scheme: SCHEME, adapter: "" };
        let mut matches: Vec<_> = scope.holders(&self.router.index(), &keys, |holders| {
            let found = replicas().filter_map(|replica| Some((replica, holders.get(&replica.id)?)));
            found
                .map(|(replica, held)| WorkerMatch {
                    worker_address: replica.url.to_string(),
                    matched_prefix_blocks: held.blocks,
                    worker_id: replica.id.as_ref().to_owned(),
                })
                .collect()
        });
        matches.sort_by_key(|found| Reverse(found.matched_prefix_blocks));
        let best_prefix_blocks = matches.first().map_or(0, |best| best.matched_prefix_blocks);
        let blocks_read = (best_prefix_blocks + 1).min(u32::try_from(keys.len()).unwrap_or(u32::MAX));
        Ok(Response::new(MatchExternalKvPrefixResponse { matches, best_prefix_blocks, blocks_read }))
    }
}

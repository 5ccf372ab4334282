//! A small index in this process, which can have faults.

use bytes::Bytes;
use pb::inference_cache_server::{InferenceCache, InferenceCacheServer};
use prefixd_client::Client;
use prefixd_client::ClientConfig;
use prefixd_proto::inferencecache as pb;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request as Call, Response, Status, Streaming};

/// Fault of the index.
#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    None,
    /// Ignores evictions.
    IgnoresEvictions,
    /// Answers every lookup with a wrong match.
    InventsMatches,
    /// Fails every lookup.
    FailsLookups,
}

/// An index for one tenant: the replicas that have cached each block.
#[derive(Clone)]
pub struct Index {
    fault: Fault,
    holders: Arc<Mutex<HashMap<Bytes, BTreeSet<String>>>>,
}

impl Index {
    /// True if no replica has anything.
    pub fn is_empty(&self) -> bool {
        self.holders.lock().unwrap().is_empty()
    }

    /// Ranks replicas by the length of their match and by how few others have it, like the real index without freshness.
    fn rank(&self, request: &pb::LookupRouteRequest) -> Vec<pb::ReplicaScore> {
        let holders = self.holders.lock().unwrap();
        let replicas: BTreeSet<&String> = holders.values().flatten().collect();
        let runs: Vec<(String, usize)> = replicas
            .iter()
            .map(|replica| {
                let holds = |hash: &&Bytes| holders.get(*hash).is_some_and(|set| set.contains(*replica));
                ((*replica).clone(), request.block_hashes.iter().take_while(holds).count())
            })
            .filter(|(_, run)| *run > 0)
            .collect();
        let score = |run: usize, tokens: i32| {
            let matching = runs.iter().filter(|(_, other)| *other >= run).count() as f32;
            let total = replicas.len() as f32;
            tokens as f32 * if total <= 1.0 { 1.0 } else { 1.0 - matching / total }
        };
        let mut scores: Vec<_> = runs
            .iter()
            .map(|(replica, run)| {
                let matched_tokens = request.block_token_counts[..*run].iter().sum();
                let score = score(*run, matched_tokens);
                pb::ReplicaScore { replica_id: replica.clone(), score, matched_tokens, ..Default::default() }
            })
            .collect();
        scores.sort_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.replica_id.cmp(&b.replica_id)));
        if scores.first().is_some_and(|top| top.score >= 0.1) { scores } else { Vec::new() }
    }
}

fn accepted() -> Result<Response<pb::Ack>, Status> {
    Ok(Response::new(pb::Ack { accepted: true, ..Default::default() }))
}

impl InferenceCache for Index {
    async fn lookup_route(
        &self,
        call: Call<pb::LookupRouteRequest>,
    ) -> Result<Response<pb::LookupRouteResponse>, Status> {
        let replica_scores = match self.fault {
            Fault::FailsLookups => return Err(Status::invalid_argument("no")),
            Fault::InventsMatches => vec![pb::ReplicaScore {
                replica_id: "engine-1".into(),
                score: 1.0,
                matched_tokens: i32::MAX,
                ..Default::default()
            }],
            _ => self.rank(call.get_ref()),
        };
        let reason_code = if replica_scores.is_empty() { "NO_HINT" } else { "PREFIX_MATCH" }.into();
        Ok(Response::new(pb::LookupRouteResponse { replica_scores, reason_code, ..Default::default() }))
    }

    async fn report_cache_state(
        &self,
        call: Call<Streaming<pb::CacheStateUpdate>>,
    ) -> Result<Response<pb::Ack>, Status> {
        let mut stream = call.into_inner();
        while let Some(update) = stream.message().await? {
            let mut holders = self.holders.lock().unwrap();
            for hash in update.prefixes.iter().flat_map(|entry| &entry.block_hashes) {
                holders.entry(hash.clone()).or_default().insert(update.replica_id.clone());
            }
        }
        accepted()
    }

    async fn publish_event(&self, call: Call<pb::CacheEvent>) -> Result<Response<pb::Ack>, Status> {
        let event = call.into_inner();
        let mut holders = self.holders.lock().unwrap();
        match event.r#type() {
            pb::cache_event::Type::AllCleared => holders.values_mut().for_each(|set| {
                set.remove(&event.replica_id);
            }),
            pb::cache_event::Type::PrefixEvicted if self.fault != Fault::IgnoresEvictions => {
                holders.entry(event.prefix_hash).or_default().remove(&event.replica_id);
            }
            _ => {}
        }
        holders.retain(|_, set| !set.is_empty());
        accepted()
    }

    async fn get_cache_state(
        &self,
        _: Call<pb::GetCacheStateRequest>,
    ) -> Result<Response<pb::GetCacheStateResponse>, Status> {
        Ok(Response::new(pb::GetCacheStateResponse::default()))
    }

    async fn render_template(
        &self,
        _: Call<pb::RenderTemplateRequest>,
    ) -> Result<Response<pb::RenderTemplateResponse>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }

    async fn lookup_pd_route(
        &self,
        _: Call<pb::LookupPdRouteRequest>,
    ) -> Result<Response<pb::LookupPdRouteResponse>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }

    type StreamCacheEventsStream = tokio_stream::Empty<Result<pb::CacheEvent, Status>>;

    async fn stream_cache_events(
        &self,
        _: Call<pb::StreamEventsRequest>,
    ) -> Result<Response<Self::StreamCacheEventsStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }

    type StreamMetricsStream = tokio_stream::Empty<Result<pb::Metric, Status>>;

    async fn stream_metrics(
        &self,
        _: Call<pb::StreamMetricsRequest>,
    ) -> Result<Response<Self::StreamMetricsStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }
}

/// Starts an index. Returns it with a client.
pub async fn serve(fault: Fault) -> (Index, Client) {
    let index = Index { fault, holders: Arc::default() };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tonic::transport::Server::builder().add_service(InferenceCacheServer::new(index.clone()));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    (index, Client::new(ClientConfig::new([address])).unwrap())
}

//! The background task of a reporter, with a node that forgets its engine.

use super::client;
use crate::BlockOptions;
use prefixd_api::engine as api;
use prefixd_api::engine::engine_reports_server::{EngineReports, EngineReportsServer};
use prefixd_api::engine::report_response::Result as ReportResult;
use prefixd_api::inferencecache as pb;
use prefixd_test_support::clock;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

const TIMEOUT: Duration = Duration::from_secs(10);

/// What a node knows of its only engine.
#[derive(Default)]
struct Engine {
    is_registered: bool,
    hashes: BTreeSet<Vec<u8>>,
    running_requests: Option<u32>,
}

#[derive(Clone, Default)]
struct Node(watch::Sender<Engine>);

impl EngineReports for Node {
    async fn register(&self, _: Request<api::RegisterRequest>) -> Result<Response<api::RegisterResponse>, Status> {
        self.0.send_modify(|engine| engine.is_registered = true);
        Ok(Response::new(api::RegisterResponse { epoch: 1, ..Default::default() }))
    }

    async fn report(&self, request: Request<api::ReportRequest>) -> Result<Response<api::ReportResponse>, Status> {
        let answer = |result: ReportResult| api::ReportResponse { result: result.into(), ..Default::default() };
        if !self.0.borrow().is_registered {
            return Ok(Response::new(answer(ReportResult::NotRegistered)));
        }
        let update = request.into_inner().update.unwrap();
        self.0.send_modify(|engine| {
            engine.hashes.extend(update.prefixes.iter().map(|prefix| prefix.prefix_hash.to_vec()));
            if let Some(stats) = update.stats {
                engine.running_requests = stats.running_requests;
            }
        });
        Ok(Response::new(answer(ReportResult::Accepted)))
    }

    async fn heartbeat(&self, _: Request<api::HeartbeatRequest>) -> Result<Response<api::HeartbeatResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    async fn find_ancestors(
        &self,
        _: Request<api::FindAncestorsRequest>,
    ) -> Result<Response<api::FindAncestorsResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }
}

#[tokio::test]
async fn each_flush_waits_for_its_changes_and_each_lost_registration_is_repaired() {
    clock::count_scheduler_rounds();
    let node = Node::default();
    let mut engine = node.0.subscribe();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tonic::transport::Server::builder().add_service(EngineReportsServer::new(node.clone()));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let replica = pb::RegisteredReplica { block_tokens: 1, ..Default::default() };
    let reporter = client(&[&address]).report_engine("t", "m", replica);
    let mut expected = BTreeSet::new();
    for round in 1..=2 {
        // The changes of the second round need more than one report.
        let hashes: Vec<_> = (0..round * 600).map(|block| format!("{round}{block:0127}").into_bytes()).collect();
        reporter.add(&hashes, BlockOptions::default()).unwrap();
        reporter.set_stats(pb::ReplicaStats { running_requests: Some(round), ..Default::default() });
        reporter.flush(TIMEOUT).await.unwrap();
        expected.extend(hashes);
        let is_complete = |engine: &Engine| engine.hashes == expected && engine.running_requests == Some(round);
        assert!(is_complete(&engine.borrow()), "the flush of round {round} ended early");

        // Only a heartbeat can notice this.
        node.0.send_replace(Engine::default());
        let repaired = tokio::time::timeout(TIMEOUT, engine.wait_for(is_complete)).await;
        assert!(repaired.is_ok(), "the cache wasn't reported again in round {round}");
    }
}

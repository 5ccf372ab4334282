//! A node that accepts the calls of sidecars, and keeps what they report.

use prefixd_proto::engine::engine_reports_server::{EngineReports, EngineReportsServer};
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::engine::{
    Ancestors, FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// One replica in the index.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    pub registration: RegisterRequest,
    pub epoch: u64,
    sequence: u64,
    is_new_cache: bool,
    pub is_leaving: bool,
    pub hashes: BTreeSet<u64>,
    pub reports: usize,
}

/// State of the node.
#[derive(Debug, Default)]
pub struct State {
    pub replicas: BTreeMap<String, Replica>,
    pub is_down: bool,
    /// Prefix hashes before the first orphan of each call.
    pub ancestors: Vec<u64>,
    /// Sequence number of a report that is called invalid.
    pub invalid_sequence: Option<u64>,
    /// Token that calls must have.
    pub token: Option<String>,
}

/// The node.
#[derive(Clone, Debug, Default)]
pub struct Cluster(pub Arc<Mutex<State>>);

impl Cluster {
    /// Starts the node on a free port.
    pub async fn start() -> (Self, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let cluster = Self::default();
        let node = cluster.clone();
        let service = EngineReportsServer::with_interceptor(cluster.clone(), move |request| node.check_token(request));
        let server = tonic::transport::Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        (cluster, address)
    }

    fn check_token(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(token) = self.0.lock().unwrap().token.clone() else { return Ok(request) };
        match request.metadata().get("authorization") {
            Some(header) if *header == format!("Bearer {token}") => Ok(request),
            _ => Err(Status::unauthenticated("unknown token")),
        }
    }

    /// Returns a replica, if it is registered.
    pub fn replica(&self, id: &str) -> Option<Replica> {
        self.0.lock().unwrap().replicas.get(id).cloned()
    }
}

fn hash(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().unwrap())
}

impl EngineReports for Cluster {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<RegisterResponse>, Status> {
        let request = request.into_inner();
        let mut state = self.0.lock().unwrap();
        if state.is_down {
            return Err(Status::unavailable("no leader"));
        }
        let id = request.replica.as_ref().unwrap().replica_id.clone();
        let replica = state.replicas.entry(id).or_default();
        replica.epoch += 1;
        replica.sequence = 0;
        replica.is_new_cache = request.new_cache;
        replica.registration = request;
        Ok(Response::new(RegisterResponse { epoch: replica.epoch, period: 1, ..Default::default() }))
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        let request = request.into_inner();
        let mut state = self.0.lock().unwrap();
        if state.is_down {
            return Err(Status::unavailable("no leader"));
        }
        if state.invalid_sequence.take_if(|sequence| *sequence == request.sequence).is_some() {
            return Err(Status::invalid_argument("a hash is too long"));
        }
        let answer = |result: ReportResult| {
            Ok(Response::new(ReportResponse { result: result.into(), period: 1, entries: None }))
        };
        let update = request.update.unwrap();
        let Some(replica) = state.replicas.get_mut(&update.replica_id) else {
            return answer(ReportResult::NotRegistered);
        };
        if request.epoch != replica.epoch {
            return answer(ReportResult::Replaced);
        }
        if request.sequence <= replica.sequence {
            return answer(ReportResult::Accepted);
        }
        replica.sequence = request.sequence;
        replica.reports += 1;
        replica.is_leaving = request.leaving;
        if std::mem::take(&mut replica.is_new_cache) || request.cleared {
            replica.hashes.clear();
        }
        for hashes in &request.removed {
            hashes.prefix_hashes.iter().for_each(|bytes| _ = replica.hashes.remove(&hash(bytes)));
        }
        for entry in &update.prefixes {
            let hashes = entry.block_hashes.iter().chain([&entry.prefix_hash]).filter(|bytes| !bytes.is_empty());
            replica.hashes.extend(hashes.map(|bytes| hash(bytes)));
        }
        answer(ReportResult::Accepted)
    }

    async fn heartbeat(&self, request: Request<HeartbeatRequest>) -> Result<Response<HeartbeatResponse>, Status> {
        let (request, state) = (request.into_inner(), self.0.lock().unwrap());
        let is_known = state.replicas.get(&request.replica_id).is_some_and(|replica| replica.epoch == request.epoch);
        Ok(Response::new(HeartbeatResponse { needs_report: state.is_down || !is_known, period: 1 }))
    }

    async fn find_ancestors(
        &self,
        _: Request<FindAncestorsRequest>,
    ) -> Result<Response<FindAncestorsResponse>, Status> {
        let prefix_hashes = self.0.lock().unwrap().ancestors.clone();
        Ok(Response::new(FindAncestorsResponse { ancestors: vec![Ancestors { ambiguous: false, prefix_hashes }] }))
    }
}

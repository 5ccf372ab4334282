//! A node whose staleness and speed a test controls. It accepts every write, and names itself in each lookup
//! and choice.

use crate::fake_gateway::FakeGateway;
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use prefixd_proto::DRY_RUN_HEADER;
use prefixd_proto::engine::{RegisterResponse, ReportResponse, report_response};
use prefixd_proto::gateway::Engine;
use prefixd_proto::inferencecache::{Ack, LookupRouteResponse};
use prost::Message;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tonic::Code;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};

/// Larger requests are rejected.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// A gRPC message begins with a flag for compression, and its length.
const MESSAGE_HEADER_BYTES: usize = 5;

/// How a node treats calls.
#[derive(Clone, Copy)]
pub enum Behavior {
    Healthy,
    /// Answers with this staleness in milliseconds.
    Stale(u64),
    Slow(Duration),
    /// Answers pings, but no calls.
    Silent,
    /// Answers all calls except ReportProgress.
    StallingProgress,
    /// Is of a release without Choose.
    WithoutGateway,
    /// Rejects the next calls of Choose with RESOURCE_EXHAUSTED, this many times, and then with UNAVAILABLE.
    Overloaded(usize),
    /// Sends GOAWAY with each answer.
    Closing,
    /// Fails one call, and is healthy afterwards.
    FailingOnce(ProxyFailure),
}

/// How a proxy ends a call whose node has died.
#[derive(Clone, Copy, Debug)]
pub enum ProxyFailure {
    /// An HTTP status with a page, as from NGINX.
    ErrorPage(u16),
    ResetBeforeHeaders(Reason),
    ResetAfterHeaders(Reason),
    ResetWithinMessage(Reason),
    /// The stream ends without trailers.
    EndAfterHeaders,
}

/// A server that runs until the end of the test.
pub struct FakeNode {
    /// Address of the node, and the reason code of its lookups.
    pub address: String,
    behavior: Mutex<Behavior>,
    calls: AtomicUsize,
    dry_runs: AtomicUsize,
    gateway: Mutex<FakeGateway>,
    /// The method and the timeout of each call that has one.
    timeouts: Mutex<Vec<(String, Duration)>>,
}

impl FakeNode {
    pub async fn start(behavior: Behavior) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let node = Arc::new(Self {
            address,
            behavior: Mutex::new(behavior),
            calls: AtomicUsize::new(0),
            dry_runs: AtomicUsize::new(0),
            gateway: Mutex::default(),
            timeouts: Mutex::default(),
        });
        let server = Arc::clone(&node);
        tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&server).serve(tcp));
            }
        });
        node
    }

    pub fn set(&self, behavior: Behavior) {
        *self.behavior.lock().unwrap() = behavior;
    }

    /// Number of calls that the node has received.
    pub fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    /// Number of those calls that weren't dry runs.
    pub fn counted_calls(&self) -> usize {
        self.calls() - self.dry_runs.load(Ordering::SeqCst)
    }

    /// Sets whether the node asks for the next call of Choose.
    pub fn set_preferred(&self, is_preferred: bool) {
        self.gateway.lock().unwrap().is_preferred = is_preferred;
    }

    /// Sets how many of the next calls of Choose are told to wait.
    pub fn set_waits(&self, count: usize) {
        self.gateway.lock().unwrap().waits = count;
    }

    pub fn forget_choices(&self) {
        self.gateway.lock().unwrap().choices.clear();
    }

    /// Returns the choices and the progress that the node has received.
    pub fn gateway(&self) -> FakeGateway {
        self.gateway.lock().unwrap().clone()
    }

    /// Lets Choose answer without an engine, for this reason.
    pub fn set_refusal(&self, reason: &'static str) {
        self.gateway.lock().unwrap().refusal = Some(reason);
    }

    pub fn end_refusal(&self) {
        self.gateway.lock().unwrap().refusal = None;
    }

    /// Sets the engines of a model, before a client has asked for them.
    pub fn set_engines(&self, model: &str, engines: Vec<Engine>) {
        self.gateway.lock().unwrap().models.insert(model.to_owned(), engines);
    }

    /// Returns the timeouts of the calls of a method, oldest first.
    pub fn timeouts(&self, method: &str) -> Vec<Duration> {
        let timeouts = self.timeouts.lock().unwrap();
        timeouts.iter().filter(|(called, _)| called == method).map(|(_, timeout)| *timeout).collect()
    }

    /// Lets Choose name only this engine.
    pub fn set_owner(&self, replica_id: &'static str) {
        self.gateway.lock().unwrap().owner = Some(replica_id);
    }

    async fn serve(self: Arc<Self>, tcp: TcpStream) -> Result<(), h2::Error> {
        tcp.set_nodelay(true).unwrap();
        let mut connection = h2::server::handshake(tcp).await?;
        while let Some(call) = connection.accept().await {
            let (request, respond) = call?;
            self.calls.fetch_add(1, Ordering::SeqCst);
            self.dry_runs.fetch_add(request.headers().contains_key(DRY_RUN_HEADER).into(), Ordering::SeqCst);
            let behavior = *self.behavior.lock().unwrap();
            if matches!(behavior, Behavior::Closing) {
                connection.graceful_shutdown();
            }
            if matches!(behavior, Behavior::FailingOnce(_)) {
                self.set(Behavior::Healthy);
            }
            tokio::spawn(answer(Arc::clone(&self), request, respond, behavior));
        }
        Ok(())
    }

    /// Returns the encoded response to a call.
    fn message(&self, method: &str, request: &[u8]) -> Vec<u8> {
        match method {
            "Choose" => self.gateway.lock().unwrap().choose(request, &self.address).encode_to_vec(),
            "ReportProgress" => {
                self.gateway.lock().unwrap().report_progress(request);
                Vec::new()
            }
            "LookupRoute" => {
                LookupRouteResponse { reason_code: self.address.clone(), ..Default::default() }.encode_to_vec()
            }
            "GetCacheState" => Vec::new(),
            "Register" => RegisterResponse { epoch: 1, ..Default::default() }.encode_to_vec(),
            "Report" => ReportResponse { result: report_response::Result::Accepted.into(), ..Default::default() }
                .encode_to_vec(),
            _ => Ack { accepted: true, ..Default::default() }.encode_to_vec(),
        }
    }
}

async fn answer(
    node: Arc<FakeNode>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    behavior: Behavior,
) -> Result<(), h2::Error> {
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    node.timeouts.lock().unwrap().extend(timeout(request.headers()).map(|timeout| (method.clone(), timeout)));
    let mut body = request.into_body();
    let mut received = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        received.extend_from_slice(&data);
        if received.len() > MAX_MESSAGE_BYTES {
            return refuse(respond, Code::OutOfRange);
        }
    }
    let Some(request) = received.get(MESSAGE_HEADER_BYTES..) else { return refuse(respond, Code::Internal) };
    let message = node.message(&method, request);
    let mut stale_ms = 0_u64;
    match behavior {
        Behavior::StallingProgress if method == "ReportProgress" => std::future::pending::<()>().await,
        Behavior::WithoutGateway if method == "Choose" => return refuse(respond, Code::Unimplemented),
        Behavior::Overloaded(0) if method == "Choose" => return refuse(respond, Code::Unavailable),
        Behavior::Overloaded(calls) if method == "Choose" => {
            node.set(Behavior::Overloaded(calls - 1));
            return refuse(respond, Code::ResourceExhausted);
        }
        Behavior::Healthy
        | Behavior::Closing
        | Behavior::StallingProgress
        | Behavior::WithoutGateway
        | Behavior::Overloaded(_) => {}
        Behavior::Stale(ms) => stale_ms = ms,
        Behavior::Slow(delay) => tokio::time::sleep(delay).await,
        Behavior::Silent => std::future::pending::<()>().await,
        Behavior::FailingOnce(failure) => return fail(respond, failure).await,
    }
    let head = Response::builder().header("content-type", "application/grpc").header("x-prefixd-stale-ms", stale_ms);
    let mut stream = respond.send_response(head.body(()).unwrap(), false)?;
    let mut frame = vec![0_u8];
    frame.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
    frame.extend(message);
    stream.send_data(Bytes::from(frame), false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    stream.send_trailers(trailers)
}

fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().unwrap();
    let (count, unit) = text.split_at(text.len() - 1);
    let unit = match unit {
        "n" => Duration::from_nanos(1),
        "u" => Duration::from_micros(1),
        "m" => Duration::from_millis(1),
        "S" => Duration::from_secs(1),
        "M" => Duration::from_mins(1),
        _ => Duration::from_hours(1),
    };
    Some(unit * count.parse::<u32>().unwrap())
}

fn refuse(mut respond: SendResponse<Bytes>, code: Code) -> Result<(), h2::Error> {
    let head = Response::builder().header("content-type", "application/grpc").header("grpc-status", code as i32);
    respond.send_response(head.body(()).unwrap(), true).map(drop)
}

async fn fail(mut respond: SendResponse<Bytes>, failure: ProxyFailure) -> Result<(), h2::Error> {
    let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
    let (reason, data) = match failure {
        ProxyFailure::ErrorPage(status) => {
            let head = Response::builder().status(status).header("content-type", "text/html").body(()).unwrap();
            return respond.send_response(head, false)?.send_data(Bytes::from("<html>Error</html>"), true);
        }
        ProxyFailure::EndAfterHeaders => return respond.send_response(head, false)?.send_data(Bytes::new(), true),
        ProxyFailure::ResetBeforeHeaders(reason) => {
            respond.send_reset(reason);
            return Ok(());
        }
        ProxyFailure::ResetAfterHeaders(reason) => (reason, Bytes::new()),
        // The first of nine bytes.
        ProxyFailure::ResetWithinMessage(reason) => (reason, Bytes::from_static(&[0, 0, 0, 0, 9, 0])),
    };
    let mut stream = respond.send_response(head, false)?;
    stream.send_data(data, false)?;
    // A reset discards the frames that h2 hasn't written yet, and h2 doesn't tell when it has.
    tokio::time::sleep(Duration::from_millis(10)).await;
    stream.send_reset(reason);
    Ok(())
}

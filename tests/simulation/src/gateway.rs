//! A gateway that calls Choose as the client libraries do, behind a load balancer: each call and each report goes to a
//! random node, and takes a while.

use crate::cluster::Node;
use crate::simulation;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use prefixd_net::environment;
use prefixd_net::http_stream::StreamingClient;
use prefixd_proto::gateway::progress::Event;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, Progress, ReportProgressRequest};
use prefixd_routing::api::choose::ChooseApi;
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// With this header, a client replaces the default limit of its request's wait, in milliseconds.
pub const MAX_WAIT_HEADER: &str = "x-max-wait-ms";

const TENANT: &str = "default";
/// The defaults of the client libraries.
const MAX_WAIT_MS: u32 = 50_000;
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
const RUNNING_INTERVAL: Duration = Duration::from_secs(5);
/// One in this many calls with a body also goes to a second node.
const HEDGED_ONE_IN: u64 = 8;

#[derive(Clone)]
struct Gateway {
    /// Each node, and the token that stops it.
    nodes: Arc<[(Arc<ChooseApi>, CancellationToken)]>,
    stop: CancellationToken,
    lost_share: f64,
}

/// Starts a gateway that loses a share of its reports, and of the nodes' answers. Cancelling the result kills it, so
/// that it reports nothing more.
pub fn start(addr: SocketAddr, nodes: &[Node], lost_share: f64) -> CancellationToken {
    let stop = CancellationToken::new();
    let nodes = nodes.iter().map(|node| (Arc::clone(&node.choose), node.stop.clone())).collect();
    let routes = axum::Router::new().fallback(forward).with_state(Gateway { nodes, stop: stop.clone(), lost_share });
    tokio::spawn(stop.clone().run_until_cancelled_owned(simulation::serve(addr, routes)));
    stop
}

async fn forward(State(gateway): State<Gateway>, request: Request) -> Result<Response, StatusCode> {
    let (mut head, body) = request.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.or(Err(StatusCode::BAD_REQUEST))?;
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let client = header("x-api-key").to_owned();
    let request = ChooseRequest {
        tenant_id: TENANT.to_owned(),
        request_id: environment::random::<u64>() | 1,
        path: head.uri.path().to_owned(),
        body: body.clone(),
        max_wait_ms: Some(header(MAX_WAIT_HEADER).parse().unwrap_or(MAX_WAIT_MS)),
        // As for the keys of the proxy.
        weight: client.parse().unwrap_or(1),
        client,
        ..ChooseRequest::default()
    };
    let (events, to_report) = mpsc::unbounded_channel();
    tokio::spawn(gateway.stop.clone().run_until_cancelled_owned(gateway.clone().report(request.request_id, to_report)));

    let engine = gateway.choose(request).await.engine.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    let addr: SocketAddr = engine.url.trim_start_matches("http://").parse().or(Err(StatusCode::BAD_GATEWAY))?;
    for (name, value) in engine.headers {
        head.headers.extend(name.parse::<axum::http::HeaderName>().ok().zip(value.parse().ok()));
    }
    let response = StreamingClient::default().send(&addr.into(), Request::from_parts(head, Body::from(body))).await;
    let (head, body) = response.or(Err(StatusCode::BAD_GATEWAY))?.into_parts();
    if !head.status.is_success() {
        _ = events.send(Progress {
            event: Event::Failed.into(),
            status: head.status.as_u16().into(),
            ..Progress::default()
        });
    }
    let mut has_token = false;
    let pieces = body.into_data_stream().inspect(move |piece| {
        let Ok(piece) = piece else { return };
        if let Some(prompt_tokens) = prompt_tokens(piece) {
            _ = events.send(Progress { event: Event::Completed.into(), prompt_tokens, ..Progress::default() });
        } else if !has_token && piece.starts_with(b"data: {") {
            has_token = true;
            _ = events.send(Progress { event: Event::FirstToken.into(), ..Progress::default() });
        }
    });
    Ok(Response::from_parts(head, Body::from_stream(pieces)))
}

/// The count in the usage, with which a response ends.
fn prompt_tokens(piece: &Bytes) -> Option<u32> {
    let line = std::str::from_utf8(piece).ok()?.lines().rfind(|line| line.contains("\"prompt_tokens\""))?;
    let event: Value = serde_json::from_str(line.trim_start_matches("data: ")).ok()?;
    event["usage"]["prompt_tokens"].as_u64()?.try_into().ok()
}

impl Gateway {
    /// Calls until the request waits no longer.
    async fn choose(&self, mut request: ChooseRequest) -> ChooseResponse {
        let poll = ChooseRequest {
            tenant_id: TENANT.to_owned(),
            waiting_request_id: request.request_id,
            ..Default::default()
        };
        let mut response = self.send_whole(&request).await;
        let began = Instant::now();
        while response.retry_after_ms > 0 {
            sleep(Duration::from_millis(response.retry_after_ms.into())).await;
            response = self.call(&poll).await;
            if response.reason == "unknown_request" {
                request.waited_ms = began.elapsed().as_millis() as u32;
                response = self.send_whole(&request).await;
            }
        }
        response
    }

    async fn send_whole(&self, request: &ChooseRequest) -> ChooseResponse {
        if !environment::random::<u64>().is_multiple_of(HEDGED_ONE_IN) {
            return self.call(request).await;
        }
        tokio::select! {
            biased;
            response = self.call(request) => response,
            response = self.call(request) => response,
        }
    }

    /// Calls nodes until one answers.
    async fn call(&self, request: &ChooseRequest) -> ChooseResponse {
        loop {
            let (node, stop) = self.any_node();
            let call = async {
                sleep(simulation::delay()).await;
                let answer = node.choose(request.clone(), false, Instant::now() + CALL_TIMEOUT).await;
                sleep(simulation::delay()).await;
                answer.response
            };
            match stop.run_until_cancelled(call).await {
                Some(_) if self.loses_message() => sleep(CALL_TIMEOUT / 2).await,
                Some(response) => return response,
                None => {}
            }
        }
    }

    /// Reports the events of a request until its end. A request whose events stop before that is cancelled.
    async fn report(self, request_id: u64, mut events: mpsc::UnboundedReceiver<Progress>) {
        loop {
            let progress = match timeout(RUNNING_INTERVAL, events.recv()).await {
                Ok(Some(progress)) => progress,
                Ok(None) => Progress { event: Event::Cancelled.into(), ..Progress::default() },
                Err(_) => Progress::default(),
            };
            let is_last = !matches!(progress.event(), Event::Running | Event::FirstToken);
            sleep(simulation::delay()).await;
            let progress = vec![Progress { request_id, ..progress }];
            if !self.loses_message() {
                self.any_node().0.report_progress(&ReportProgressRequest { tenant_id: TENANT.to_owned(), progress });
            }
            if is_last {
                return;
            }
        }
    }

    fn loses_message(&self) -> bool {
        self.lost_share > 0.0 && environment::random::<f64>() < self.lost_share
    }

    fn any_node(&self) -> &(Arc<ChooseApi>, CancellationToken) {
        let running: Vec<_> = self.nodes.iter().filter(|(_, stop)| !stop.is_cancelled()).collect();
        running[environment::random::<u64>() as usize % running.len()]
    }
}

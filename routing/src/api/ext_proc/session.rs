//! One HTTP request at the endpoint picker.

use crate::NoRoute;
use crate::api::ext_proc::messages;
use crate::request::body::RequestBody;
use crate::router::route::Route;
use crate::router::{RouteRequest, Router};
use bytes::Bytes;
use prefixd_proto::ext_proc::processing_request::Request;
use prefixd_proto::ext_proc::{BodySendMode, HttpHeaders, ProcessingRequest, ProcessingResponse};
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

/// Longest piece of a body that gateways take.
const PIECE_BYTES: usize = 62_000;
/// Limits the warning about missing headers to one.
static MISSING_HEADERS: Once = Once::new();
/// Gateways that don't tell their mode and send nothing for so long wait for an answer to the headers.
const MODE_TIMEOUT: Duration = Duration::from_millis(20);
/// Longest wait for the next message of a gateway.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// State of one stream.
pub(super) struct Session {
    router: Arc<Router>,
    tenant: Arc<str>,
    responses: mpsc::Sender<Result<ProcessingResponse, Status>>,
    authorization: Option<String>,
    allowed: Option<Vec<String>>,
    body: RequestBody,
    /// Size of the body, according to the headers.
    content_length: usize,
}

/// End of a request's body.
#[derive(Copy, Clone, PartialEq, Eq)]
enum BodyEnd {
    /// The last piece said so.
    LastPiece,
    /// Trailers followed.
    Trailers,
    /// More than the picker reads.
    TooLong,
}

/// The gateway has gone.
struct Closed;

impl Session {
    pub(super) fn new(
        router: Arc<Router>,
        tenant: Arc<str>,
        responses: mpsc::Sender<Result<ProcessingResponse, Status>>,
    ) -> Self {
        let body = router.new_body(Arc::clone(&tenant));
        Self { router, tenant, responses, authorization: None, allowed: None, body, content_length: 0 }
    }

    /// Answers the messages until the request has its engine.
    pub(super) async fn run(mut self, mut messages: Streaming<ProcessingRequest>) {
        // An error means that the gateway has gone, and there is nobody to tell.
        _ = self.answer(&mut messages).await;
    }

    async fn answer(&mut self, messages: &mut Streaming<ProcessingRequest>) -> Result<(), Closed> {
        let first = next(messages).await?;
        self.allowed = first.metadata_context.as_ref().and_then(messages::allowed_endpoints);
        let headers = match &first.request {
            Some(Request::RequestHeaders(headers)) => headers,
            Some(Request::RequestBody(_)) => {
                MISSING_HEADERS.call_once(|| {
                    tracing::warn!(
                        "a gateway sends the endpoint picker bodies without headers. Envoy then ignores its choice: set \
                         request_header_mode to SEND"
                    );
                });
                return self.answer_body(first).await;
            }
            _ => return Ok(()),
        };
        self.authorization = messages::header(headers, "authorization").map(str::to_owned);
        let mode = first.protocol_config.map(|config| config.request_body_mode());
        let has_whole_body = matches!(
            mode,
            None | Some(BodySendMode::Buffered | BodySendMode::BufferedPartial | BodySendMode::FullDuplexStreamed)
        );
        if headers.end_of_stream || !has_whole_body {
            self.content_length = content_length(headers);
            return self.choose_by_headers().await;
        }
        let mut next_message = None;
        let is_duplex = match mode {
            Some(mode) => mode == BodySendMode::FullDuplexStreamed,
            None => match tokio::time::timeout(MODE_TIMEOUT, next(messages)).await {
                Ok(message) => {
                    next_message = Some(message?);
                    true
                }
                Err(_) => false,
            },
        };
        if !is_duplex {
            self.send(messages::unchanged_headers()).await?;
            return self.answer_body(next(messages).await?).await;
        }
        let end = self.read_body(next_message, messages).await?;
        match self.route().await {
            Ok(route) => self.answer_duplex(&route, end, messages).await,
            Err(reason) => self.refuse(reason).await,
        }
    }

    /// Chooses an engine for a request whose body comes in one message.
    async fn answer_body(&mut self, message: ProcessingRequest) -> Result<(), Closed> {
        let Some(Request::RequestBody(body)) = message.request else { return Err(Closed) };
        self.body.push(body.body);
        match self.route().await {
            Ok(route) => self.send(messages::chosen_by_body(&route)).await,
            Err(reason) => self.refuse(reason).await,
        }
    }

    /// Chooses an engine for a request whose body doesn't come.
    async fn choose_by_headers(&mut self) -> Result<(), Closed> {
        match self.route().await {
            Ok(route) => self.send(messages::chosen_by_headers(&route)).await,
            Err(reason) => self.refuse(reason).await,
        }
    }

    /// Reads the body, or as much of it as the picker may hold.
    async fn read_body(
        &mut self,
        mut first: Option<ProcessingRequest>,
        messages: &mut Streaming<ProcessingRequest>,
    ) -> Result<BodyEnd, Closed> {
        loop {
            let message = match first.take() {
                Some(message) => message,
                None => next(messages).await?,
            };
            match message.request {
                Some(Request::RequestBody(piece)) => {
                    let is_readable = self.body.push(piece.body);
                    match (piece.end_of_stream, is_readable) {
                        (true, _) => return Ok(BodyEnd::LastPiece),
                        (false, false) => return Ok(BodyEnd::TooLong),
                        (false, true) => {}
                    }
                }
                Some(Request::RequestTrailers(_)) => return Ok(BodyEnd::Trailers),
                _ => return Err(Closed),
            }
        }
    }

    async fn route(&self) -> Result<Route, NoRoute> {
        let request = RouteRequest {
            tenant: &self.tenant,
            body: &self.body,
            body_bytes: self.content_length,
            authorization: self.authorization.as_deref(),
            allowed: self.allowed.as_deref(),
            wants_token_ids: false,
        };
        self.router.route(&request).await
    }

    /// Sends the choice, and then the body, of which the gateway keeps no copy.
    async fn answer_duplex(
        &mut self,
        route: &Route,
        mut end: BodyEnd,
        messages: &mut Streaming<ProcessingRequest>,
    ) -> Result<(), Closed> {
        self.send(messages::chosen_by_headers(route)).await?;
        loop {
            let pieces = self.body.take_pieces();
            let last = pieces.len().saturating_sub(1);
            for (at, piece) in pieces.into_iter().enumerate() {
                self.send_back(piece, end == BodyEnd::LastPiece && at == last).await?;
            }
            match end {
                BodyEnd::LastPiece => return Ok(()),
                BodyEnd::Trailers => return self.send(messages::unchanged_trailers()).await,
                BodyEnd::TooLong => {}
            }
            match next(messages).await?.request {
                Some(Request::RequestBody(piece)) => {
                    end = if piece.end_of_stream { BodyEnd::LastPiece } else { BodyEnd::TooLong };
                    self.body.push(piece.body);
                }
                Some(Request::RequestTrailers(_)) => end = BodyEnd::Trailers,
                _ => return Err(Closed),
            }
        }
    }

    async fn send_back(&self, mut body: Bytes, is_last: bool) -> Result<(), Closed> {
        while body.len() > PIECE_BYTES {
            self.send(messages::body_piece(body.split_to(PIECE_BYTES), false)).await?;
        }
        self.send(messages::body_piece(body, is_last)).await
    }

    async fn refuse(&self, reason: NoRoute) -> Result<(), Closed> {
        let response = match reason {
            // The gateway uses its own load balancer if the stream fails.
            NoRoute::Starting => Err(Status::unavailable("the node is starting")),
            reason => Ok(messages::refusal(reason)),
        };
        self.responses.send(response).await.map_err(|_| Closed)
    }

    async fn send(&self, response: ProcessingResponse) -> Result<(), Closed> {
        self.responses.send(Ok(response)).await.map_err(|_| Closed)
    }
}

async fn next(messages: &mut Streaming<ProcessingRequest>) -> Result<ProcessingRequest, Closed> {
    match tokio::time::timeout(IDLE_TIMEOUT, messages.message()).await {
        Ok(Ok(Some(message))) => Ok(message),
        _ => Err(Closed),
    }
}

fn content_length(headers: &HttpHeaders) -> usize {
    messages::header(headers, "content-length").and_then(|length| length.parse().ok()).unwrap_or(0)
}

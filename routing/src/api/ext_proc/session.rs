//! One HTTP request at the endpoint picker.

use crate::Reason;
use crate::api::ext_proc::messages::{self, Part};
use crate::api::ext_proc::response::observe;
use crate::engines::filter::Subset;
use crate::keys::ClientId;
use crate::request::body::RequestBody;
use crate::request::sanitize::{Rules, Sanitizer};
use crate::router::Router;
use crate::router::request::{Front, NO_ENGINES, RouteRequest};
use crate::router::route::Route;
use crate::router::ticket::{Observer, Ticket};
use crate::router::waiting::{Client, Holder, NoRoute};
use bytes::Bytes;
use prefixd_proto::ext_proc::processing_request::Request;
use prefixd_proto::ext_proc::processing_response::Response;
use prefixd_proto::ext_proc::{BodySendMode, HttpHeaders, ProcessingRequest, ProcessingResponse, TrailersResponse};
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

/// Longest piece of a body that gateways take.
const PIECE_BYTES: usize = 62_000;
/// Limits the warning about missing headers to one.
static MISSING_HEADERS: Once = Once::new();
/// Gateways that don't tell their mode and send nothing for so long wait for an answer to the headers.
const MODE_TIMEOUT: Duration = Duration::from_millis(20);
/// Time that a gateway is asked to wait beyond the longest wait for room.
const ANSWER_SECONDS: u64 = 5;
/// Longest wait for the next message of a gateway.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest wait for the next message of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// State of one stream.
pub(super) struct Session {
    router: Arc<Router>,
    tenant: Arc<str>,
    responses: mpsc::Sender<Result<ProcessingResponse, Status>>,
    pool: Option<String>,
    is_dry_run: bool,
    subset: Option<Subset>,
    path: String,
    authorization: Option<Arc<str>>,
    /// Headers of the request that are still to be removed.
    reserved_headers: Vec<String>,
    /// The request, if its response is to be followed.
    ticket: Option<Ticket>,
    body: RequestBody,
    sanitizer: Sanitizer,
    /// Size of the body, according to the headers.
    content_length: usize,
    client: Client,
    /// Notified when the request begins to wait for room.
    waits: Notify,
}

/// End of a request's body.
#[derive(Copy, Clone, PartialEq, Eq)]
enum BodyEnd {
    /// The last piece said so.
    LastPiece,
    /// Trailers followed.
    Trailers,
    /// The picker reads no more of it.
    TooLong,
}

/// The gateway has gone, or the request was refused.
struct Closed;

impl Session {
    pub(super) fn new(
        router: Arc<Router>,
        tenant: Arc<str>,
        pool: Option<String>,
        is_dry_run: bool,
        responses: mpsc::Sender<Result<ProcessingResponse, Status>>,
    ) -> Self {
        let body = router.new_body(ClientId::of_tenant(&tenant));
        let trusts_clients = router.pools().config().trusts_clients;
        Self {
            router,
            tenant,
            responses,
            pool,
            is_dry_run,
            subset: None,
            path: String::new(),
            authorization: None,
            reserved_headers: messages::reserved_headers(None, trusts_clients),
            sanitizer: Sanitizer::new(Rules { removes_instructions: !trusts_clients, ..Rules::default() }),
            ticket: None,
            body,
            content_length: 0,
            client: Client::default(),
            waits: Notify::new(),
        }
    }

    /// Answers the messages of the request, and then those of the response until `draining` is cancelled.
    pub(super) async fn run(mut self, mut messages: Streaming<ProcessingRequest>, draining: CancellationToken) {
        // An error means that the gateway has gone, and there is nobody to tell.
        if self.answer(&mut messages).await.is_ok()
            && let Some(ticket) = self.ticket.take()
        {
            self.body.clear();
            draining.run_until_cancelled(self.follow(ticket, &mut messages)).await;
        }
    }

    async fn follow(&self, mut ticket: Ticket, messages: &mut Streaming<ProcessingRequest>) {
        while let Ok(Ok(Some(message))) = tokio::time::timeout(RESPONSE_TIMEOUT, messages.message()).await
            && let Some((answer, has_ended)) = observe(&mut ticket, message)
            && self.send(messages::response(answer)).await.is_ok()
            && !has_ended
        {}
    }

    async fn answer(&mut self, messages: &mut Streaming<ProcessingRequest>) -> Result<(), Closed> {
        let first = next(messages).await?;
        self.subset = first.metadata_context.as_ref().and_then(messages::subset);
        let response_mode = first.protocol_config.map(|config| config.response_body_mode());
        let may_follow = response_mode != Some(BodySendMode::FullDuplexStreamed);
        let headers = match &first.request {
            Some(Request::RequestHeaders(headers)) => headers,
            Some(Request::RequestBody(_)) => {
                MISSING_HEADERS.call_once(|| {
                    tracing::warn!(
                        "a gateway sends the endpoint picker bodies without headers. Envoy then ignores its choice: set \
                         request_header_mode to SEND"
                    );
                });
                return self.answer_body(first, false).await;
            }
            _ => return Ok(()),
        };
        self.authorization = messages::header(headers, "authorization").map(Arc::from);
        self.client = self.router.admission().client(|name| messages::header(headers, name));
        self.path = messages::header(headers, ":path").unwrap_or_default().to_owned();
        let trusts_clients = self.router.pools().config().trusts_clients;
        self.reserved_headers = messages::reserved_headers(Some(headers), trusts_clients);
        let mode = first.protocol_config.map(|config| config.request_body_mode());
        let has_whole_body = matches!(
            mode,
            None | Some(BodySendMode::Buffered | BodySendMode::BufferedPartial | BodySendMode::FullDuplexStreamed)
        );
        if headers.end_of_stream || !has_whole_body {
            self.content_length = content_length(headers);
            let is_complete = mode.is_some() && (headers.end_of_stream || mode == Some(BodySendMode::None));
            return self.choose(Part::Headers, may_follow && is_complete).await.map(drop);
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
            let reserved = std::mem::take(&mut self.reserved_headers);
            self.send(messages::without_headers(reserved)).await?;
            return self.answer_body(next(messages).await?, may_follow).await;
        }
        let end = self.read_body(next_message, messages).await?;
        match self.choose(Part::Headers, false).await? {
            true => self.answer_duplex(end, messages).await,
            false => Ok(()),
        }
    }

    /// Chooses an engine for a request whose body comes in one message.
    async fn answer_body(&mut self, message: ProcessingRequest, may_follow: bool) -> Result<(), Closed> {
        let Some(Request::RequestBody(body)) = message.request else { return Err(Closed) };
        self.add_piece(&body.body, true).await?;
        let replacement = self.body.pieces().first().filter(|sanitized| **sanitized != body.body).cloned();
        drop(body);
        self.choose(Part::Body(replacement), may_follow).await.map(drop)
    }

    /// Sanitizes a piece and adds it to the body, or refuses the request. Returns false if the body can't be read.
    async fn add_piece(&mut self, piece: &[u8], is_last: bool) -> Result<bool, Closed> {
        match self.sanitizer.push(piece, is_last) {
            Ok(piece) => Ok(self.body.push(piece)),
            Err(violation) => {
                self.send(messages::invalid_body(violation)).await?;
                Err(Closed)
            }
        }
    }

    /// Sends the choice as the answer to a part of the request. Returns false if the request was refused.
    async fn choose(&mut self, part: Part, may_follow: bool) -> Result<bool, Closed> {
        let mut route = self.route().await?;
        if let Err(reason) = route
            && let Some(status) = reason.refusal_status()
        {
            return self.send(messages::refusal(reason, status)).await.map(|()| false);
        }
        if may_follow && let Ok(route) = &mut route {
            self.ticket = Some(self.router.ticket(route, self.authorization.take(), Observer::Gateway));
        }
        let answer = messages::choice(part, &route, std::mem::take(&mut self.reserved_headers));
        self.send(answer).await.map(|()| true)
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
                None => match self.body.unless_stalled(next(messages)).await {
                    Some(message) => message?,
                    None => return Ok(BodyEnd::TooLong),
                },
            };
            match message.request {
                Some(Request::RequestBody(piece)) => {
                    let is_readable = self.add_piece(&piece.body, piece.end_of_stream).await?;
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

    /// Chooses the engine. While the request waits for room, so does the gateway, unless its client leaves.
    async fn route(&self) -> Result<Result<Route, Reason>, Closed> {
        let gone = async {
            self.waits.notified().await;
            let timeout = self.router.admission().timeout;
            self.send(messages::more_time(timeout.as_secs() + ANSWER_SECONDS)).await?;
            self.responses.closed().await;
            Err(Closed)
        };
        let request = self.request();
        tokio::select! {
            biased;
            route = self.router.route(&request) => Ok(route.map_err(NoRoute::reason)),
            gone = gone => gone,
        }
    }

    fn request(&self) -> RouteRequest<'_> {
        RouteRequest {
            front: Front::Picker,
            tenant: &self.tenant,
            body: &self.body,
            body_bytes: self.content_length,
            is_size_known: self.body.is_readable(),
            authorization: self.authorization.as_ref(),
            pool: self.pool.as_deref(),
            subset: self.subset.as_ref(),
            excluded: &NO_ENGINES,
            path: &self.path,
            wants_token_ids: false,
            is_dry_run: self.is_dry_run,
            client: self.client,
            holder: Holder::Picker(&self.waits),
        }
    }

    /// Sends the body back, of which the gateway keeps no copy.
    async fn answer_duplex(
        &mut self,
        mut end: BodyEnd,
        messages: &mut Streaming<ProcessingRequest>,
    ) -> Result<(), Closed> {
        loop {
            let pieces = self.body.pieces();
            let last = pieces.len().saturating_sub(1);
            for (at, piece) in pieces.iter().cloned().enumerate() {
                self.send_back(piece, end == BodyEnd::LastPiece && at == last).await?;
            }
            self.body.clear();
            match end {
                BodyEnd::LastPiece => return Ok(()),
                BodyEnd::Trailers => {
                    return self.send(messages::response(Response::RequestTrailers(TrailersResponse::default()))).await;
                }
                BodyEnd::TooLong => {}
            }
            match next(messages).await?.request {
                Some(Request::RequestBody(piece)) => {
                    end = if piece.end_of_stream { BodyEnd::LastPiece } else { BodyEnd::TooLong };
                    self.add_piece(&piece.body, piece.end_of_stream).await?;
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

    async fn send(&self, response: ProcessingResponse) -> Result<(), Closed> {
        self.responses.send_timeout(Ok(response), IDLE_TIMEOUT).await.map_err(|_| Closed)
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

//! One HTTP request at the endpoint picker.

use crate::Reason;
use crate::api::ext_proc::channel::{Closed, Incoming, Outgoing};
use crate::api::ext_proc::messages::{self, Part};
use crate::engines::failures::Observer;
use crate::engines::filter::Subset;
use crate::engines::names::EngineNames;
use crate::request::body::RequestBody;
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::request::sanitize::{Rules, Sanitizer};
use crate::router::Router;
use crate::router::recorder::{Phase, Recorder};
use crate::router::request::{Given, NO_ENGINES, RouteRequest};
use crate::router::route::Route;
use crate::router::waiting::Client;
use crate::router::wants::{LastResort, Patience, Wants};
use bytes::Bytes;
use prefixd_net::keys::ClientId;
use prefixd_routing_protocols::ext_proc::processing_request::Request;
use prefixd_routing_protocols::ext_proc::processing_response::Response;
use prefixd_routing_protocols::ext_proc::{BodySendMode, HttpHeaders, ProcessingRequest, ProtocolConfiguration};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Longest wait in the queue. Envoy's routes time out after 15 s by default.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Limits the warning about missing headers to one.
static MISSING_HEADERS: Once = Once::new();
/// Maximum wait for the next message of a response, and for a gateway that has stopped reading.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum wait for a message if giving up would fail the response. The gateway's own timeouts are meant to come first.
const ECHO_TIMEOUT: Duration = Duration::from_hours(6);
const OUT_OF_ORDER: Closed = Closed::Aborted("the gateway sent a message out of order");

/// State of one stream.
pub(super) struct PickerStream {
    router: Arc<Router>,
    tenant: Arc<str>,
    outgoing: Outgoing,
    pool: Option<String>,
    is_dry_run: bool,
    subset: Option<Subset>,
    path: String,
    authorization: Option<Arc<str>>,
    /// Headers of the request that are still to be removed.
    reserved_headers: Vec<String>,
    modes: Modes,
    /// True until the end of a request's body in full duplex.
    is_echoing_request: bool,
    has_response_begun: bool,
    recorder: Box<Recorder>,
    body: RequestBody,
    sanitizer: Sanitizer,
    /// The field `priority`, once the sanitizer has seen it.
    body_priority: Arc<OnceLock<i32>>,
    /// Size of the body, according to the headers.
    content_length: usize,
    client: Client,
    /// Notified when the request begins to wait for room.
    waits: Notify,
}

/// How a gateway sends bodies.
#[derive(Copy, Clone)]
struct Modes {
    request: BodySendMode,
    response: BodySendMode,
    are_announced: bool,
}

impl Modes {
    /// Without an announcement, full duplex is assumed, as by other endpoint pickers.
    fn of(config: Option<ProtocolConfiguration>) -> Self {
        Self {
            request: config.map_or(BodySendMode::FullDuplexStreamed, |config| config.request_body_mode()),
            response: config.map_or(BodySendMode::FullDuplexStreamed, |config| config.response_body_mode()),
            are_announced: config.is_some(),
        }
    }

    /// True if the client gets only the bytes of the response that the picker sends back.
    fn echoes_response(self) -> bool {
        self.response == BodySendMode::FullDuplexStreamed
    }
}

impl PickerStream {
    pub(super) fn new(
        router: Arc<Router>,
        tenant: Arc<str>,
        pool: Option<String>,
        is_dry_run: bool,
        outgoing: Outgoing,
    ) -> Self {
        let body = router.new_body(ClientId::of_tenant(&tenant));
        let trusts_clients = router.pools().config().trusts_clients;
        let body_priority = Arc::new(OnceLock::new());
        let priority = Some(Arc::clone(&body_priority));
        Self {
            router,
            tenant,
            outgoing,
            modes: Modes::of(None),
            is_echoing_request: false,
            has_response_begun: false,
            pool,
            is_dry_run,
            subset: None,
            path: String::new(),
            authorization: None,
            reserved_headers: messages::reserved_headers(None, trusts_clients),
            sanitizer: Sanitizer::new(Rules { removes_instructions: !trusts_clients, priority, ..Rules::default() }),
            body_priority,
            recorder: Box::new(Recorder::without_journal()),
            body,
            content_length: 0,
            client: Client::default(),
            waits: Notify::new(),
        }
    }

    /// Answers the messages of the request and of its response.
    pub(super) async fn run(mut self, mut incoming: Incoming, draining: CancellationToken) -> Result<(), Closed> {
        let first = incoming.next().await?;
        self.modes = Modes::of(first.protocol_config);
        self.choose_when_ready(first, &mut incoming).await?;
        self.body.clear();
        if self.modes.echoes_response() {
            incoming.timeout = ECHO_TIMEOUT;
            self.outgoing.timeout = RESPONSE_TIMEOUT;
            return self.pass_rest(&mut incoming).await;
        }
        while self.is_echoing_request {
            self.pass(incoming.next().await?).await?;
        }
        if self.recorder.ticket.is_some() {
            // The gateway has its own copy of the response, so the picker may leave at any time.
            incoming.timeout = RESPONSE_TIMEOUT;
            draining.run_until_cancelled(self.pass_rest(&mut incoming)).await;
        }
        Ok(())
    }

    /// Reads as much of the request as the gateway sends before it needs the choice, and sends the choice.
    async fn choose_when_ready(&mut self, first: ProcessingRequest, incoming: &mut Incoming) -> Result<(), Closed> {
        self.subset = first.metadata_context.as_ref().and_then(messages::subset);
        let Some(Request::RequestHeaders(headers)) = &first.request else {
            return self.answer_without_headers(first, incoming).await;
        };
        self.read_headers(headers);
        let mode = if headers.end_of_stream { BodySendMode::None } else { self.modes.request };
        match mode {
            BodySendMode::FullDuplexStreamed => self.answer_duplex(incoming).await,
            BodySendMode::Buffered | BodySendMode::BufferedPartial => {
                let reserved = std::mem::take(&mut self.reserved_headers);
                self.outgoing.send(messages::without_headers(reserved)).await?;
                let message = incoming.next().await?;
                self.answer_buffered(message, incoming).await
            }
            BodySendMode::None | BodySendMode::Streamed | BodySendMode::Grpc => {
                self.content_length = content_length(headers);
                self.choose(Part::Headers, mode == BodySendMode::None).await
            }
        }
    }

    fn read_headers(&mut self, headers: &HttpHeaders) {
        self.authorization = messages::header(headers, "authorization").map(Arc::from);
        self.client = self.router.admission().client(|name| messages::header(headers, name));
        self.path = messages::header(headers, ":path").unwrap_or_default().to_owned();
        let trusts_clients = self.router.pools().config().trusts_clients;
        self.reserved_headers = messages::reserved_headers(Some(headers), trusts_clients);
        // The picker doesn't know who owns an id. An engine would replace or abort another client's response.
        if !trusts_clients && api_of_path(&self.path) == Api::Responses {
            let priority = Some(Arc::clone(&self.body_priority));
            let rules = Rules { removes_instructions: true, removes_response_id: true, priority, ..Rules::default() };
            self.sanitizer = Sanitizer::new(rules);
        }
        if self.modes.are_announced && self.modes.echoes_response() && !self.is_dry_run {
            *self.recorder = Recorder::for_gateway(headers, &self.tenant, self.router.journal());
        }
    }

    async fn answer_without_headers(
        &mut self,
        first: ProcessingRequest,
        incoming: &mut Incoming,
    ) -> Result<(), Closed> {
        let is_body = matches!(first.request, Some(Request::RequestBody(_)));
        if is_body {
            MISSING_HEADERS.call_once(|| {
                tracing::warn!(
                    "a gateway sends bodies without headers to the endpoint picker, so Envoy ignores the chosen \
                     engine: set request_header_mode to SEND"
                );
            });
        }
        if is_body && self.modes.are_announced && self.modes.request == BodySendMode::FullDuplexStreamed {
            self.is_echoing_request = true;
            incoming.pending = Some(first);
            return Ok(());
        }
        self.answer_buffered(first, incoming).await
    }

    /// Chooses an engine for a request whose body comes in one message.
    async fn answer_buffered(&mut self, message: ProcessingRequest, incoming: &mut Incoming) -> Result<(), Closed> {
        let Some(Request::RequestBody(body)) = &message.request else {
            incoming.pending = Some(message);
            return Ok(());
        };
        let sanitized = self.sanitize(&body.body, true).await?;
        let replacement = (sanitized != body.body).then(|| sanitized.clone());
        self.body.push(sanitized);
        drop(message);
        self.choose(Part::Body(replacement), true).await
    }

    /// Reads as much of the body as the picker may hold, chooses an engine, and sends that part of the body back.
    async fn answer_duplex(&mut self, incoming: &mut Incoming) -> Result<(), Closed> {
        self.is_echoing_request = true;
        while self.is_echoing_request && self.body.is_readable() && incoming.pending.is_none() {
            let Some(message) = self.body.unless_stalled(incoming.next()).await.transpose()? else { break };
            match &message.request {
                Some(Request::RequestBody(piece)) => {
                    let sanitized = self.sanitize(&piece.body, piece.end_of_stream).await?;
                    self.body.push(sanitized);
                    self.is_echoing_request = !piece.end_of_stream;
                }
                Some(Request::RequestTrailers(_)) => incoming.pending = Some(message),
                // The gateway answers the client itself, for instance after a timeout.
                Some(Request::ResponseHeaders(_)) => {
                    self.is_echoing_request = false;
                    incoming.pending = Some(message);
                    return Ok(());
                }
                _ => return Err(OUT_OF_ORDER),
            }
        }
        self.choose(Part::Headers, false).await?;
        let pieces = self.body.pieces();
        for (at, piece) in pieces.iter().cloned().enumerate() {
            let is_last = !self.is_echoing_request && at + 1 == pieces.len();
            self.outgoing.echo(Response::RequestBody, piece, is_last).await?;
        }
        Ok(())
    }

    /// Removes the fields that clients may not send from a piece of the body, or refuses the request.
    async fn sanitize(&mut self, piece: &[u8], is_last: bool) -> Result<Bytes, Closed> {
        match self.sanitizer.push(piece, is_last) {
            Ok(piece) => Ok(piece),
            Err(_) if self.has_response_begun => Err(Closed::Aborted("the rest of the request is invalid")),
            Err(violation) => {
                self.recorder.refuse(400, "invalid_body");
                self.outgoing.send(messages::invalid_body(violation)).await?;
                Err(Closed::Cleanly)
            }
        }
    }

    /// Sends the choice as the answer to a part of the request. `can_fail_open` is true if the gateway would continue
    /// after a crash of this node. Otherwise the picker sees the response only if it must echo it.
    async fn choose(&mut self, part: Part, can_fail_open: bool) -> Result<(), Closed> {
        self.recorder.enter(Phase::Route);
        let mut route = self.route().await?;
        self.recorder.end_choice(&mut route);
        if let Err(reason) = route
            && let Some(status) = reason.refusal_status()
        {
            self.recorder.refuse(status, reason.as_str());
            self.outgoing.send(messages::refusal(reason, status)).await?;
            return Err(Closed::Cleanly);
        }
        let sees_response = can_fail_open || self.modes.echoes_response();
        if sees_response && let Ok(route) = &mut route {
            self.recorder.ticket = Some(self.router.ticket(route, self.authorization.take(), Observer::Gateway));
        }
        self.outgoing.send(messages::choice(part, &route, std::mem::take(&mut self.reserved_headers))).await
    }

    /// Chooses the engine. While the request waits for room, so does the gateway, unless its client leaves.
    async fn route(&self) -> Result<Result<Route, Reason>, Closed> {
        let gone = async {
            self.waits.notified().await;
            self.outgoing.closed().await;
            Err(Closed::Cleanly)
        };
        let request = self.request();
        tokio::select! {
            biased;
            route = self.router.route(&request) => Ok(route),
            gone = gone => gone,
        }
    }

    fn request(&self) -> RouteRequest<'_> {
        // In the other modes, Envoy has a short timeout for each message.
        let limit = if self.modes.request == BodySendMode::FullDuplexStreamed { MAX_WAIT } else { Duration::ZERO };
        RouteRequest {
            wants: Wants {
                last_resort: LastResort::AnyPod,
                patience: Patience { limit, began: Some(&self.waits), ..Patience::default() },
                notes: self.recorder.wanted_notes(),
                ..Wants::default()
            },
            given: Given::default(),
            tenant: &self.tenant,
            body: &self.body,
            body_bytes: self.content_length,
            is_size_known: self.body.is_readable(),
            authorization: self.authorization.as_ref(),
            pool: self.pool.as_deref(),
            subset: self.subset.as_ref(),
            excluded: &NO_ENGINES,
            names: &EngineNames::ANY,
            path: &self.path,
            wants_token_ids: false,
            is_dry_run: self.is_dry_run,
            is_single_step: false,
            is_retry: false,
            client: self.client.with_body_priority(&self.body_priority),
        }
    }

    /// Answers all messages until the end of the response.
    async fn pass_rest(&mut self, incoming: &mut Incoming) -> Result<(), Closed> {
        while !self.pass(incoming.next().await?).await? {}
        self.recorder.is_complete = true;
        Ok(())
    }

    /// Answers a message that follows the choice. Returns true if the message ends the response, which may begin before
    /// the request has ended.
    async fn pass(&mut self, message: ProcessingRequest) -> Result<bool, Closed> {
        let mut has_ended = false;
        match message.request.ok_or(OUT_OF_ORDER)? {
            Request::RequestHeaders(_) => return Err(OUT_OF_ORDER),
            Request::RequestBody(piece) if self.is_echoing_request => {
                let sanitized = self.sanitize(&piece.body, piece.end_of_stream).await?;
                self.is_echoing_request = !piece.end_of_stream;
                self.outgoing.echo(Response::RequestBody, sanitized, piece.end_of_stream).await?;
            }
            Request::RequestBody(_) => self.outgoing.acknowledge(Response::RequestBody).await?,
            Request::RequestTrailers(_) => {
                self.is_echoing_request = false;
                self.outgoing.acknowledge(Response::RequestTrailers).await?;
            }
            Request::ResponseHeaders(headers) => {
                self.has_response_begun = true;
                self.recorder.head(&headers, message.metadata_context.as_ref());
                has_ended = headers.end_of_stream;
                self.outgoing.acknowledge(Response::ResponseHeaders).await?;
            }
            Request::ResponseBody(piece) => {
                self.recorder.read(&piece.body);
                has_ended = piece.end_of_stream;
                if self.modes.echoes_response() {
                    self.outgoing.echo(Response::ResponseBody, piece.body, has_ended).await?;
                } else {
                    self.outgoing.acknowledge(Response::ResponseBody).await?;
                }
            }
            Request::ResponseTrailers(_) => {
                has_ended = true;
                self.outgoing.acknowledge(Response::ResponseTrailers).await?;
            }
        }
        Ok(has_ended)
    }
}

fn content_length(headers: &HttpHeaders) -> usize {
    messages::header(headers, "content-length").and_then(|length| length.parse().ok()).unwrap_or(0)
}

//! Serves the HTTP connections of one port within limits: the number of connections, and a timeout for reading headers,
//! for idle connections and for clients that don't read their response.
//!
//! The [`ConnectionLimiter`] of the port decides what happens at the connection limit. A port is *handed over* when a
//! new process takes over its listening socket.

mod http2;

use crate::listener::Listener;
use crate::tls::{self, Connection, ConnectionLimiter, ConnectionSlot, PortTls};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONNECTION, HeaderValue};
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse, Response};
use futures::future::{self, BoxFuture, FutureExt};
use http2::{MAX_STREAMS, STREAM_WINDOW_BYTES, Streams};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulConnection;
use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_io_timeout::TimeoutWriter;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

/// Size of each buffer of a connection, and so of the largest headers.
pub(crate) const MAX_BUFFER_BYTES: usize = 64 << 10;

/// Time for which a closing connection waits for requests in transit, after GOAWAY or before its first request. It
/// can't wait for GOAWAY to be acknowledged, because some clients read only during a request.
const CLOSING_GRACE: Duration = Duration::from_secs(1);

/// Time for which an idle connection stays open after its port was handed over. The next response tells the client to
/// reconnect. Without that, the client would lose a request that it sends while the connection closes.
const HANDOVER_GRACE: Duration = Duration::from_secs(30);

/// Header of requests to an engine that the operator hasn't listed. Every HTTP port of prefixd refuses such requests,
/// so nobody can reach a port by registering its address as an engine.
pub const FOR_ENGINES_ONLY: &str = "x-prefixd-for-engines-only";

/// Limits of one HTTP port.
#[derive(Clone, Debug)]
pub struct HttpLimits {
    /// Connection limit.
    pub connections: ConnectionLimiter,
    /// Timeout for reading headers and bodies, for idle connections and for stalled writes.
    pub timeout: Duration,
}

/// Timeouts of a connection.
#[derive(Copy, Clone, Debug)]
pub struct Timeouts {
    /// For the headers of the first request.
    pub first_request: Duration,
    /// For the headers of each later request, and for an HTTP/2 connection without streams.
    pub idle: Duration,
    /// For a client that doesn't read its response.
    pub write: Duration,
}

/// The protocols of a port.
#[derive(Copy, Clone, Debug)]
pub enum Protocols {
    /// HTTP/1.1.
    Http1,
    /// Also HTTP/2, and protocol upgrades of HTTP/1.1. The handler must close an upgraded connection when it is
    /// [evicted](ConnectionSlot::evicted), and when the port closes.
    All,
}

/// Answers the requests of a port.
pub trait Handler: Clone + Send + Sync + 'static {
    /// The protocols that the port speaks.
    const PROTOCOLS: Protocols = Protocols::Http1;

    /// Answers one request. The future is boxed, so that an idle connection doesn't hold its memory.
    fn handle(&self, request: Request, connection: &ConnectionSlot) -> BoxFuture<'static, Response>;
}

/// The connection counts as busy until the response is computed. Routes find its slot in the request extensions.
impl Handler for Router {
    fn handle(&self, mut request: Request, connection: &ConnectionSlot) -> BoxFuture<'static, Response> {
        request.extensions_mut().insert(connection.clone());
        let busy = connection.begin_request();
        let response = self.clone().oneshot(request);
        Box::pin(async move {
            let response = response.await;
            drop(busy);
            response.into_response()
        })
    }
}

/// Serves the port until `port_closing` is cancelled, then waits for the running requests.
///
/// # Errors
/// The listener can't be registered with the runtime.
pub async fn serve(
    listener: impl Into<Listener>,
    tls: Option<PortTls>,
    routes: Router,
    limits: HttpLimits,
    port_closing: CancellationToken,
) -> io::Result<()> {
    let incoming = tls::incoming(listener, tls, limits.connections)?;
    let timeouts = Timeouts { first_request: limits.timeout, idle: limits.timeout, write: limits.timeout };
    serve_incoming(incoming, routes, timeouts, port_closing).await;
    Ok(())
}

/// Like [`serve`], for the connections of one of several runtimes.
pub async fn serve_incoming(
    mut incoming: tls::Incoming,
    handler: impl Handler,
    timeouts: Timeouts,
    port_closing: CancellationToken,
) {
    // Each connection holds a sender, so the channel closes when the last connection ends.
    let (running, mut all_ended) = mpsc::channel::<Infallible>(1);
    while let Some(accepted) = port_closing.run_until_cancelled(incoming.next()).await {
        match accepted {
            Some(Ok(connection)) => {
                let served = serve_connection(connection, handler.clone(), timeouts, port_closing.child_token());
                let running = running.clone();
                tokio::spawn(served.map(|()| drop(running)));
            }
            // The accept loop logs its errors, and never sends one.
            Some(Err(_)) => {}
            None => break,
        }
    }
    drop(incoming);
    drop(running);
    all_ended.recv().await;
}

/// Serves one connection until it ends or is evicted. `closing` is a child of the port's token, so cancelling it shuts
/// down only this connection.
async fn serve_connection<H: Handler>(
    connection: Connection,
    handler: H,
    timeouts: Timeouts,
    closing: CancellationToken,
) {
    let slot = connection.slot().clone();
    let handed_over = connection.handed_over.child_token();
    let mut io = TimeoutWriter::new(connection);
    io.set_timeout(Some(timeouts.write));
    let io = TokioIo::new(Box::pin(io));
    let has_request = AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| {
        has_request.store(true, Ordering::Relaxed);
        answer_with_handover(request.map(Body::new), &handler, &slot, &handed_over, &closing)
    });
    let streams = Streams::new(timeouts.write);
    let served = match H::PROTOCOLS {
        Protocols::Http1 => {
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(timeouts.idle).max_buf_size(MAX_BUFFER_BYTES);
            drive(http.serve_connection(io, service), &streams, timeouts.idle, &closing).boxed()
        }
        Protocols::All => {
            let http = builder_for_all_protocols(&streams, timeouts);
            let connection = http.serve_connection_with_upgrades(io, service).into_owned();
            drive(connection, &streams, timeouts.idle, &closing).boxed()
        }
    };
    tokio::select! {
        () = served => {}
        () = close_after_handover(&slot, &handed_over, &closing) => {}
        () = first_request_timeout(&has_request, timeouts.first_request, &closing) => {
            tracing::debug!("HTTP connection closed without a request");
        }
        () = slot.evicted() => tracing::debug!("HTTP connection closed in favor of a new one"),
    }
    // After a protocol upgrade, the handler owns the socket and closes it later.
    slot.closed().await;
}

fn builder_for_all_protocols(streams: &Streams, timeouts: Timeouts) -> auto::Builder<Streams> {
    let mut http = auto::Builder::new(streams.clone());
    http.http1().timer(TokioTimer::new()).header_read_timeout(timeouts.idle).max_buf_size(MAX_BUFFER_BYTES);
    // The connection's window has room for all streams, so a body that isn't read delays no other.
    http.http2()
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(MAX_STREAMS * STREAM_WINDOW_BYTES)
        .max_header_list_size(MAX_BUFFER_BYTES as u32);
    http
}

/// Adds `Connection: close`, unless the response upgrades the connection.
fn with_close_header(mut response: Response) -> Response {
    if !response.status().is_informational() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Cancels `closing` once the port is handed over and the connection has been idle for [`HANDOVER_GRACE`]. It never
/// resolves, so that the graceful shutdown can finish.
async fn close_after_handover(slot: &ConnectionSlot, handed_over: &CancellationToken, closing: &CancellationToken) {
    handed_over.cancelled().await;
    let mut remaining = HANDOVER_GRACE;
    while !remaining.is_zero() {
        tokio::time::sleep(remaining).await;
        remaining = HANDOVER_GRACE.saturating_sub(slot.idle_time());
    }
    closing.cancel();
    future::pending::<()>().await;
}

/// Waits for `timeout`, or until shortly after `closing` is cancelled. Then resolves only if there has been no request.
async fn first_request_timeout(has_request: &AtomicBool, timeout: Duration, closing: &CancellationToken) {
    tokio::select! {
        () = tokio::time::sleep(timeout) => {}
        () = closing.cancelled() => tokio::time::sleep(CLOSING_GRACE).await,
    }
    if has_request.load(Ordering::Relaxed) {
        future::pending::<()>().await;
    }
}

/// Runs a connection to its end. It is shut down gracefully when `closing` is cancelled, or when an HTTP/2 connection
/// has had no stream for `idle_timeout`.
async fn drive<C>(connection: C, streams: &Streams, idle_timeout: Duration, closing: &CancellationToken)
where
    C: GracefulConnection<Error: Display>,
{
    let mut connection = pin!(connection);
    let log_failure = |result: Result<(), C::Error>| {
        if let Err(error) = result {
            tracing::debug!(%error, "HTTP connection failed");
        }
    };
    tokio::select! {
        // A request that has arrived is read before the shutdown.
        biased;
        result = &mut connection => return log_failure(result),
        () = closing.cancelled() => {}
        () = streams.idle_for(idle_timeout) => {}
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        result = connection => log_failure(result),
        () = streams.idle_for(CLOSING_GRACE) => {}
    }
}

/// Like [`answer`], but after a handover also tells the client to reconnect: with the GOAWAY of a graceful shutdown in
/// HTTP/2, and with a header otherwise.
fn answer_with_handover<H: Handler>(
    request: Request,
    handler: &H,
    slot: &ConnectionSlot,
    handed_over: &CancellationToken,
    closing: &CancellationToken,
) -> impl Future<Output = Result<Response, Infallible>> + Send + use<H> {
    let is_handed_over = handed_over.is_cancelled();
    let is_http2 = request.version() == Version::HTTP_2;
    if is_handed_over && is_http2 {
        closing.cancel();
    }
    let needs_close_header = is_handed_over && !is_http2;
    answer(request, handler, slot)
        .map(move |response| Ok(if needs_close_header { with_close_header(response) } else { response }))
}

/// Passes a request to the handler, unless it is meant for an engine or exceeds the limits of HTTP/2.
fn answer(request: Request, handler: &impl Handler, slot: &ConnectionSlot) -> BoxFuture<'static, Response> {
    let handle = |request: Request| handle_unless_for_engine(request, handler, slot);
    if request.version() == Version::HTTP_2 { http2::answer(request, slot, handle) } else { handle(request) }
}

fn handle_unless_for_engine(
    request: Request,
    handler: &impl Handler,
    slot: &ConnectionSlot,
) -> BoxFuture<'static, Response> {
    if request.headers().contains_key(FOR_ENGINES_ONLY) {
        let refusal = (StatusCode::LOOP_DETECTED, "this is a port of prefixd, not an engine\n");
        return future::ready(refusal.into_response()).boxed();
    }
    handler.handle(request, slot)
}

#[cfg(test)]
mod tests;

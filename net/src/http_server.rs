//! Serves HTTP/1.1 connections of one port within limits: the number of connections, and a timeout for reading headers,
//! for idle connections and for clients that don't read their response.
//!
//! The [`ConnectionLimiter`] of the port decides what happens at the connection limit.

use crate::tls::{self, Connection, ConnectionLimiter, ConnectionSlot, PortTls};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::future::{self, BoxFuture, FutureExt};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_io_timeout::TimeoutWriter;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

/// Size of each buffer of a connection, and so of the largest headers.
pub(crate) const MAX_BUFFER_BYTES: usize = 64 << 10;

/// Header of the requests that the proxy sends to an address that the operator hasn't listed. Every port refuses them, so
/// a registration reaches no port of prefixd, whatever other addresses that port has.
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
    pub read: Duration,
    /// For the headers of each later request.
    pub idle: Duration,
    /// For a client that doesn't read its response.
    pub write: Duration,
}

/// Answers the requests of a port.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Answers one request. The future is boxed, so that an idle connection doesn't hold its memory.
    fn handle(&self, request: Request, connection: &ConnectionSlot) -> BoxFuture<'static, Response>;
}

/// The connection counts as busy until the response is computed. Routes find it among the extensions of the request.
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

/// Serves the port until `closing` is cancelled, then waits for the running requests.
///
/// # Errors
/// The listener can't be registered with the runtime.
pub async fn serve(
    listener: TcpListener,
    tls: Option<PortTls>,
    routes: Router,
    limits: HttpLimits,
    closing: CancellationToken,
) -> io::Result<()> {
    let incoming = tls::incoming(listener, tls, limits.connections)?;
    serve_incoming(
        incoming,
        routes,
        Timeouts { read: limits.timeout, idle: limits.timeout, write: limits.timeout },
        closing,
    )
    .await;
    Ok(())
}

/// Like [`serve`], for the connections of one of several runtimes.
pub async fn serve_incoming(
    mut incoming: tls::Incoming,
    routes: impl Handler,
    timeouts: Timeouts,
    closing: CancellationToken,
) {
    let graceful = GracefulShutdown::new();
    while let Some(accepted) = closing.run_until_cancelled(incoming.next()).await {
        match accepted {
            Some(Ok(connection)) => {
                tokio::spawn(serve_connection(connection, routes.clone(), timeouts, graceful.watcher()));
            }
            // Already logged where connections are accepted.
            Some(Err(_)) => {}
            None => break,
        }
    }
    drop(incoming);
    graceful.shutdown().await;
}

/// Serves one connection until it ends or is evicted.
async fn serve_connection(connection: Connection, routes: impl Handler, timeouts: Timeouts, watcher: Watcher) {
    let slot = connection.slot().clone();
    let mut io = TimeoutWriter::new(connection);
    io.set_timeout(Some(timeouts.write));
    let has_request = AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| {
        has_request.store(true, Ordering::Relaxed);
        let response = if request.headers().contains_key(FOR_ENGINES_ONLY) {
            future::ready((StatusCode::LOOP_DETECTED, "this is a port of prefixd, not an engine\n").into_response())
                .boxed()
        } else {
            routes.handle(request.map(Body::new), &slot)
        };
        response.map(Ok::<_, Infallible>)
    });
    let first_request_is_late = async {
        tokio::time::sleep(timeouts.read).await;
        if has_request.load(Ordering::Relaxed) {
            future::pending::<()>().await;
        }
    };
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(timeouts.idle).max_buf_size(MAX_BUFFER_BYTES);
    let served = http.serve_connection(TokioIo::new(Box::pin(io)), service);
    tokio::select! {
        result = watcher.watch(served) => {
            if let Err(error) = result {
                tracing::debug!(%error, "HTTP connection failed");
            }
        }
        () = first_request_is_late => tracing::debug!("HTTP connection closed without a request"),
        () = slot.evicted() => tracing::debug!("HTTP connection closed in favor of a new one"),
    }
}

#[cfg(test)]
mod tests;

//! Gives each HTTP/2 stream the limits that an HTTP/1.1 request gets from having a connection of its own.

use crate::connection_limit::{ConnectionSlot, StreamPermit};
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, COOKIE, RETRY_AFTER};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::{self, BoxFuture, FutureExt};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::rt::Executor;
use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// Maximum number of concurrent streams of a connection.
pub(super) const MAX_STREAMS: u32 = 256;
/// Bytes of a request's body that a client may send before they are read.
pub(super) const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// Maximum number of headers of a request, as for HTTP/1.1.
const MAX_HEADERS: usize = 100;

tokio::task_local! {
    /// Since when a chunk of this stream's response has been waiting for the client. [`PacedBody`] sets it and
    /// [`stalled`] reads it. Both run in the task of the stream, but hyper passes nothing from one to the other.
    static UNSENT_SINCE: Cell<Option<Instant>>;
}

/// The executor on which hyper spawns the streams of one connection. It counts them, and resets those that stall.
#[derive(Clone)]
pub(super) struct Streams {
    /// Number of open streams; `None` until the first one, and so always for HTTP/1.1.
    open: watch::Sender<Option<usize>>,
    write_timeout: Duration,
}

impl Streams {
    pub(super) fn new(write_timeout: Duration) -> Self {
        Self { open: watch::Sender::new(None), write_timeout }
    }

    /// Resolves when no stream has been open for `time`. It never resolves for HTTP/1.1.
    pub(super) async fn idle_for(&self, time: Duration) {
        let mut open = self.open.subscribe();
        loop {
            // This can't fail, because `self` holds a sender.
            _ = open.wait_for(|count| *count == Some(0)).await;
            if tokio::time::timeout(time, open.changed()).await.is_err() {
                return;
            }
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let Self { open, write_timeout } = self.clone();
        open.send_modify(|count| *count.get_or_insert(0) += 1);
        tokio::spawn(UNSENT_SINCE.scope(Cell::new(None), async move {
            // hyper doesn't poll a body while the client's window is closed, so the body can't have this timeout.
            tokio::select! {
                biased;
                () = stream => {}
                () = stalled(write_timeout) => tracing::debug!("HTTP/2 stream reset because its client doesn't read"),
            }
            open.send_modify(|count| *count = count.map(|count| count - 1));
        }));
    }
}

/// Resolves when a chunk of the current stream has waited for `timeout`.
async fn stalled(timeout: Duration) {
    loop {
        let waited = UNSENT_SINCE.with(Cell::get).map_or(Duration::ZERO, |since| since.elapsed());
        if waited >= timeout {
            return;
        }
        tokio::time::sleep(timeout - waited).await;
    }
}

/// Answers the request of a stream with `handle`, if the request is valid and the port has room for it.
pub(super) fn answer(
    mut request: Request,
    connection: &ConnectionSlot,
    handle: impl FnOnce(Request) -> BoxFuture<'static, Response>,
) -> BoxFuture<'static, Response> {
    if let Err(status) = normalize_headers(&mut request) {
        return future::ready(status.into_response()).boxed();
    }
    // A refusal has no body, so a client can't keep its stream open.
    let Some(permit) = connection.admit_stream() else {
        return future::ready((StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")]).into_response()).boxed();
    };
    let is_head = request.method() == Method::HEAD;
    let response = handle(request);
    Box::pin(async move {
        let response = response.await;
        if is_head || response.body().is_end_stream() {
            return response.map(|_| Body::empty());
        }
        response.map(|body| Body::new(PacedBody { body, written: None, _permit: permit }))
    })
}

/// Makes the headers valid for HTTP/1.1, in which they may be forwarded (RFC 9113, sections 8.1.1 and 8.2).
fn normalize_headers(request: &mut Request) -> Result<(), StatusCode> {
    let length = request.body().size_hint().exact();
    let headers = request.headers_mut();
    if headers.contains_key(CONTENT_LENGTH) {
        headers.insert(CONTENT_LENGTH, length.ok_or(StatusCode::BAD_REQUEST)?.into());
    }
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..])).map_err(|_| StatusCode::BAD_REQUEST)?;
        headers.insert(COOKIE, joined);
    }
    if headers.len() > MAX_HEADERS {
        return Err(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
    }
    Ok(())
}

/// A response body that continues only when its previous chunk has been written. A stream therefore buffers one chunk,
/// and counts as open until its last byte is on the way.
struct PacedBody {
    body: Body,
    /// Resolves when the connection drops the previous chunk.
    written: Option<oneshot::Receiver<()>>,
    _permit: StreamPermit,
}

/// Bytes of a response that notify their [`PacedBody`] when the connection drops them.
struct Chunk {
    bytes: Bytes,
    _written: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(written) = &mut self.written {
            _ = ready!(written.poll_unpin(context));
            self.written = None;
            UNSENT_SINCE.with(|since| since.set(None));
        }
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else { return Poll::Ready(None) };
        let (sender, written) = oneshot::channel();
        self.written = Some(written);
        UNSENT_SINCE.with(|since| since.set(Some(Instant::now())));
        let frame = frame.map_data(|bytes| Bytes::from_owner(Chunk { bytes, _written: sender }));
        Poll::Ready(Some(Ok(frame)))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

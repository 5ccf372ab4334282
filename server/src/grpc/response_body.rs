//! Applies backpressure to a response, and holds the [`SlotGuard`] of its call until all bytes are sent.

use crate::grpc::budget::SlotGuard;
use futures::task::AtomicWaker;
use hyper::body::{Body as HttpBody, Bytes, Frame};
use prefixd_net::caller_usage::hold_until_sent;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;

/// A body pauses while this many bytes are unsent. Otherwise the HTTP/2 server would buffer 400 KiB for each call.
const MAX_UNSENT_BYTES: usize = 32 << 10;

/// A response body whose frames keep the call's slot occupied.
pub(super) struct ChargedBody {
    inner: Body,
    call: Arc<Call>,
}

/// State that a body shares with its unsent frames.
struct Call {
    unsent_bytes: AtomicUsize,
    /// Wakes a paused body when a frame has been sent.
    frame_sent: AtomicWaker,
    _slot: SlotGuard,
}

/// Counts the bytes of a frame as unsent until it is dropped.
struct UnsentFrame {
    call: Arc<Call>,
    bytes: usize,
}

impl ChargedBody {
    /// Returns a body with the same frames.
    pub(super) fn wrap(inner: Body, slot: SlotGuard) -> Body {
        let call = Call { unsent_bytes: AtomicUsize::new(0), frame_sent: AtomicWaker::new(), _slot: slot };
        Body::new(Self { inner, call: Arc::new(call) })
    }

    fn is_paused(&self) -> bool {
        self.call.unsent_bytes.load(Ordering::Acquire) >= MAX_UNSENT_BYTES
    }

    fn count_as_unsent(&self, data: Bytes) -> Bytes {
        let bytes = data.len();
        self.call.unsent_bytes.fetch_add(bytes, Ordering::AcqRel);
        hold_until_sent(data, UnsentFrame { call: Arc::clone(&self.call), bytes })
    }
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_paused() {
            self.call.frame_sent.register(context.waker());
            // A frame may have been sent before the waker was registered.
            if self.is_paused() {
                return Poll::Pending;
            }
        }
        match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame.map_data(|data| self.count_as_unsent(data))))),
            end @ (Some(Err(_)) | None) => Poll::Ready(end),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

impl Drop for UnsentFrame {
    fn drop(&mut self) {
        self.call.unsent_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        self.call.frame_sent.wake();
    }
}

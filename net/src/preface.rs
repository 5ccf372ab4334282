//! Time limit for the connection preface of an HTTP/2 client. hyper sends keepalive pings only after the preface, and
//! would wait for an incomplete one forever.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Sleep;

/// Length of an HTTP/2 client's preface (RFC 9113, section 3.4).
pub const PREFACE_BYTES: usize = 24;

/// A preface that hasn't arrived completely.
pub(crate) struct PendingPreface {
    received_bytes: usize,
    deadline: Pin<Box<Sleep>>,
}

impl PendingPreface {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { received_bytes: 0, deadline: Box::pin(tokio::time::sleep(timeout)) }
    }

    pub(crate) fn record_read(&mut self, bytes: usize) {
        self.received_bytes += bytes;
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.received_bytes >= PREFACE_BYTES
    }

    /// Resolves to an error at the deadline.
    pub(crate) fn poll_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        ready!(self.deadline.as_mut().poll(context));
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "the client's HTTP/2 preface is incomplete"))
    }
}

//! An accepted connection. Its reads and writes enforce the limits of its port.
//!
//! A port at its limit may *evict* a connection, which must then close to make room for a new one.

use super::{HANDSHAKE_TIMEOUT, Socket};
use crate::connection_limit::{ConnectionPermit, ConnectionSlot};
use crate::preface::PendingPreface;
use futures::future::{Fuse, FusedFuture, FutureExt};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Extensions;
use tonic::transport::server::Connected;

/// How a server writes several buffers to a connection.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// With `writev`, which saves a copy of large messages. h2 then writes each message of 256 bytes or more separately
    /// from its trailers, which costs small messages a second system call.
    Vectored,
    /// By copying them into one buffer.
    Contiguous,
}

/// An accepted connection.
pub struct Connection {
    socket: Box<dyn Socket>,
    /// Set by [`Self::closing_when_evicted`].
    evicted: Option<Fuse<Pin<Box<WaitForCancellationFutureOwned>>>>,
    write_mode: WriteMode,
    guard: ConnectionGuard,
    /// Set by [`Self::with_preface_timeout`], until the preface has arrived.
    preface: Option<PendingPreface>,
    /// Cancelled when the port is handed over to a new process.
    pub(crate) handed_over: CancellationToken,
}

impl Connection {
    pub(super) fn new(
        socket: Box<dyn Socket>,
        write_mode: WriteMode,
        guard: ConnectionGuard,
        handed_over: CancellationToken,
    ) -> Self {
        Self { socket, evicted: None, write_mode, guard, preface: None, handed_over }
    }

    /// Makes reads fail unless the client sends its HTTP/2 preface within the time limit of a handshake.
    #[must_use]
    pub fn with_preface_timeout(self) -> Self {
        Self { preface: Some(PendingPreface::new(HANDSHAKE_TIMEOUT)), ..self }
    }

    /// Makes reads and blocked writes fail once the connection is evicted, for servers that don't watch for that.
    #[must_use]
    pub fn closing_when_evicted(self) -> Self {
        Self { evicted: Some(Box::pin(self.slot().evicted()).fuse()), ..self }
    }

    /// Fails if the connection is evicted. Otherwise the task will be woken by its eviction.
    fn check_eviction(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Some(evicted) = &mut self.evicted else { return Ok(()) };
        if evicted.is_terminated() || evicted.poll_unpin(context).is_ready() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }

    /// Returns the result of a write, or an error if it would block an evicted connection.
    fn unless_evicted<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_pending() {
            self.check_eviction(context)?;
        }
        written
    }

    /// Returns the connection's entry in its limiter.
    pub fn slot(&self) -> &ConnectionSlot {
        self.guard.permit.slot()
    }
}

/// Returns the address of the client, given the extensions of its request.
pub fn remote_addr(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get().map(ConnectionSlot::remote_addr)
}

/// Counts a connection on its port and its runtime until it is dropped.
pub(super) struct ConnectionGuard {
    pub(super) permit: ConnectionPermit,
    runtime_open_count: Arc<AtomicUsize>,
}

impl ConnectionGuard {
    pub(super) fn new(permit: ConnectionPermit, runtime_open_count: &Arc<AtomicUsize>) -> Self {
        runtime_open_count.fetch_add(1, Ordering::Relaxed);
        Self { permit, runtime_open_count: runtime_open_count.clone() }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.runtime_open_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionSlot;

    fn connect_info(&self) -> ConnectionSlot {
        self.slot().clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_eviction(context)?;
        let filled_before = buf.filled().len();
        let read = Pin::new(&mut this.socket).poll_read(context, buf);
        let bytes = buf.filled().len() - filled_before;
        this.guard.permit.record_read(bytes)?;
        let Some(preface) = &mut this.preface else { return read };
        if read.is_pending() {
            return preface.poll_timeout(context).map(Err);
        }
        preface.record_read(bytes);
        if preface.is_complete() {
            this.preface = None;
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write(context, buf);
        this.unless_evicted(context, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write_vectored(context, bufs);
        this.unless_evicted(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.write_mode == WriteMode::Vectored && self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.socket).poll_flush(context);
        this.unless_evicted(context, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let shut_down = Pin::new(&mut this.socket).poll_shutdown(context);
        this.unless_evicted(context, shut_down)
    }
}

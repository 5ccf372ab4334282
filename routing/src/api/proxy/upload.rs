//! Forwards a request body from the client to an engine. The start of the body is buffered for routing, and the rest is
//! streamed. If memory permits, a copy is kept for retries.

use crate::api::proxy::error::ProxyError;
use crate::api::proxy::incoming::Pieces;
use crate::request::body::{LARGE_BYTES, MAX_RECEIVED_BYTES, RequestBody};
use crate::request::memory::{BodyMemory, ReservedBytes};
use crate::router::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Minimum memory charged for each chunk of a copy.
const MIN_PIECE_BYTES: usize = 256;

/// A body that no engine is getting.
pub(super) struct Received {
    /// The part of the body that has been read.
    pub(super) head: RequestBody,
    /// `None` if that is all.
    pub(super) rest: Option<Pieces>,
}

impl Received {
    pub(super) fn is_complete(&self) -> bool {
        self.rest.is_none()
    }

    /// Reads the body as long as it can be parsed. `announced_bytes` is 0 if the client hasn't declared a length.
    pub(super) async fn read_prompt(&mut self, announced_bytes: usize) -> Result<(), ProxyError> {
        self.head.acquire_permit(announced_bytes).await;
        while self.head.is_readable()
            && let Some(rest) = &mut self.rest
            && let Some(piece) = self.head.unless_stalled(rest.next()).await
        {
            self.add(piece)?;
        }
        Ok(())
    }

    /// Reads as much of the body as there is plenty of memory for, to find its model.
    pub(super) async fn read_more(&mut self) -> Result<(), ProxyError> {
        while self.head.len() < MAX_RECEIVED_BYTES
            && !self.head.is_memory_scarce()
            && let Some(rest) = &mut self.rest
        {
            let piece = rest.next().await;
            self.add(piece)?;
        }
        Ok(())
    }

    fn add(&mut self, piece: Option<Result<Bytes, ProxyError>>) -> Result<(), ProxyError> {
        match piece.transpose()? {
            Some(piece) => _ = self.head.push(piece),
            None => self.rest = None,
        }
        Ok(())
    }
}

/// A body that an engine is getting.
pub(super) struct Upload(Arc<Mutex<State>>);

/// A complete body that can be sent several times. Its memory counts while its [`Upload`] exists.
pub(super) struct Repeatable(Vec<Bytes>);

impl Repeatable {
    pub(super) fn body(&self) -> Body {
        Body::from_stream(stream::iter(self.0.clone()).map(Ok::<_, ProxyError>))
    }
}

struct State {
    /// Pieces that were read but not sent, and their memory.
    unsent: VecDeque<Bytes>,
    unsent_memory: ReservedBytes,
    rest: Option<Pieces>,
    /// All pieces that were sent, and their memory; `None` if they aren't kept.
    copy: Option<(Vec<Bytes>, ReservedBytes)>,
    /// Why the client's body has failed.
    error: Option<ProxyError>,
}

impl Upload {
    /// Returns the body for the engine too. The copy counts towards `copies`.
    pub(super) fn start(received: Received, copies: &BodyMemory) -> (Self, Body) {
        let is_empty = received.is_complete() && received.head.len() == 0;
        let (unsent, unsent_memory) = received.head.into_pieces();
        let copy = Some((Vec::new(), ReservedBytes::new(copies.clone(), unsent_memory.account())));
        let state = State { unsent: unsent.into(), unsent_memory, rest: received.rest, copy, error: None };
        let state = Arc::new(Mutex::new(state));
        let upload = Self(Arc::clone(&state));
        let pieces = stream::poll_fn(move |context| state.lock().poll_next(context));
        (upload, if is_empty { Body::empty() } else { Body::from_stream(pieces) })
    }

    /// Returns true if the body may stay in memory for a while, and then lets other large bodies be read.
    pub(super) fn try_defer(&self) -> bool {
        let state = self.0.lock();
        let may_wait = state.rest.is_none() && !state.unsent_memory.is_scarce();
        if may_wait {
            state.unsent_memory.release_permit();
        }
        may_wait
    }

    /// Moves the body into the copy, so the body from [`Upload::start`] must no longer be used. `None`, and no change,
    /// if the body is incomplete or there is no memory for the copy.
    pub(super) fn repeatable(&self) -> Option<Repeatable> {
        let state = &mut *self.0.lock();
        let (pieces, memory) = state.copy.as_mut()?;
        let bytes = state.unsent.iter().map(|piece| piece.len().max(MIN_PIECE_BYTES)).sum();
        if state.rest.is_some() || !memory.grow(bytes) {
            return None;
        }
        pieces.extend(state.unsent.drain(..));
        state.unsent_memory.release();
        Some(Repeatable(pieces.clone()))
    }

    /// True if the body can be sent again.
    pub(super) fn has_copy(&self) -> bool {
        self.0.lock().copy.is_some()
    }

    /// The error of the client's body, if it had one.
    pub(super) fn error(&self) -> Option<ProxyError> {
        self.0.lock().error.clone()
    }

    /// Ends the upload to this engine, and returns the body for another; `None` without a copy.
    pub(super) fn take_back(self, router: &Router) -> Option<Received> {
        let mut state = self.0.lock();
        let (sent, _) = state.copy.take()?;
        state.error = Some(ProxyError::BrokenBody);
        state.unsent_memory.release();
        let mut head = router.new_body(state.unsent_memory.account());
        for piece in sent.into_iter().chain(state.unsent.drain(..)) {
            head.push(piece);
        }
        Some(Received { head, rest: state.rest.take() })
    }
}

/// The engine goes on getting the body, but no copy is kept.
impl Drop for Upload {
    fn drop(&mut self) {
        self.0.lock().copy = None;
    }
}

impl State {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, ProxyError>>> {
        if let Some(error) = &self.error {
            return Poll::Ready(Some(Err(error.clone())));
        }
        let piece = match (self.unsent.pop_front(), &mut self.rest) {
            (Some(piece), _) => Some(Ok(piece)),
            (None, Some(rest)) => ready!(rest.poll_next_unpin(context)),
            (None, None) => None,
        };
        if self.unsent.is_empty() {
            self.unsent_memory.release();
        }
        match &piece {
            Some(Ok(piece)) => self.keep(piece),
            Some(Err(error)) => self.error = Some(error.clone()),
            None => self.rest = None,
        }
        Poll::Ready(piece)
    }

    fn keep(&mut self, piece: &Bytes) {
        let Some((pieces, memory)) = &mut self.copy else { return };
        // Large bodies leave half of the memory to the many small ones.
        let may_grow = memory.bytes() < LARGE_BYTES || !memory.is_scarce();
        if may_grow && memory.grow(piece.len().max(MIN_PIECE_BYTES)) {
            pieces.push(piece.clone());
        } else {
            self.copy = None;
        }
    }
}

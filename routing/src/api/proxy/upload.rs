//! Forwards a request body from the client to an engine. The start of the body is buffered for routing, and the rest is
//! streamed. If memory permits, a copy is kept for retries.

#[cfg(test)]
mod tests;

use crate::api::proxy::error::ProxyError;
use crate::api::proxy::incoming::Pieces;
use crate::request::body::{MAX_RECEIVED_BYTES, PIECE_BYTES, RequestBody};
use crate::request::memory::{Part, ReservedBytes};
use axum::body::Body;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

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

    /// Reads the body as long as it can be parsed. Reading pauses while there is no memory for the body.
    pub(super) async fn read_prompt(&mut self, announced_bytes: Option<usize>) -> Result<(), ProxyError> {
        while self.head.is_readable()
            && let Some(rest) = &mut self.rest
            && let Some(piece) = self.head.unless_stalled(rest.next()).await
        {
            if let Some(Ok(piece)) = &piece {
                self.head.reserve(piece, announced_bytes).await;
            }
            self.add(piece)?;
        }
        self.head.release_unused();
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
    /// Pieces that were read but not sent.
    unsent: VecDeque<Bytes>,
    rest: Option<Pieces>,
    /// All pieces that were sent; `None` if they aren't kept.
    copy: Option<Vec<Bytes>>,
    /// True if a [`Repeatable`] shares the copy, so that dropping the copy would free nothing.
    is_copy_shared: bool,
    /// Memory of `unsent` and `copy`.
    memory: ReservedBytes,
    /// Why the client's body has failed.
    error: Option<ProxyError>,
}

impl Upload {
    /// Returns the body for the engine too.
    pub(super) fn start(received: Received) -> (Self, Body) {
        let is_empty = received.is_complete() && received.head.len() == 0;
        let (unsent, memory) = received.head.into_pieces();
        let state = State {
            unsent: unsent.into(),
            rest: received.rest,
            copy: Some(Vec::new()),
            is_copy_shared: false,
            memory,
            error: None,
        };
        let state = Arc::new(Mutex::new(state));
        let upload = Self(Arc::clone(&state));
        let pieces = stream::poll_fn(move |context| state.lock().poll_next(context));
        (upload, if is_empty { Body::empty() } else { Body::from_stream(pieces) })
    }

    /// Gives up retries if new requests need the memory.
    pub(super) fn drop_copy_if_scarce(&self) {
        let mut state = self.0.lock();
        if state.copy.is_some() && state.unsent.is_empty() && !state.is_copy_shared && state.memory.is_scarce() {
            state.copy = None;
            state.release_if_empty();
        }
    }

    /// Moves the body into the copy, so the body from [`Upload::start`] must no longer be used. `None`, and no change,
    /// if the body is incomplete or wasn't kept.
    pub(super) fn repeatable(&self) -> Option<Repeatable> {
        let state = &mut *self.0.lock();
        let pieces = state.copy.as_mut()?;
        if state.rest.is_some() {
            return None;
        }
        pieces.extend(state.unsent.drain(..));
        state.is_copy_shared = true;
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
    pub(super) fn take_back(self) -> Option<Received> {
        let mut state = self.0.lock();
        let sent = state.copy.take()?;
        state.error = Some(ProxyError::BrokenBody);
        let empty = state.memory.for_same_account(Part::Bodies);
        let mut head = RequestBody::new(std::mem::replace(&mut state.memory, empty));
        for piece in sent.into_iter().chain(state.unsent.drain(..)) {
            head.push(piece);
        }
        Some(Received { head, rest: state.rest.take() })
    }
}

/// The engine goes on getting the body, but no copy is kept.
impl Drop for Upload {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.copy = None;
        state.release_if_empty();
    }
}

impl State {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, ProxyError>>> {
        if let Some(error) = &self.error {
            return Poll::Ready(Some(Err(error.clone())));
        }
        let is_reserved = !self.unsent.is_empty();
        let piece = match (self.unsent.pop_front(), &mut self.rest) {
            (Some(piece), _) => Some(Ok(piece)),
            (None, Some(rest)) => ready!(rest.poll_next_unpin(context)),
            (None, None) => None,
        };
        match &piece {
            Some(Ok(piece)) => self.keep(piece, is_reserved),
            Some(Err(error)) => self.error = Some(error.clone()),
            None => self.rest = None,
        }
        self.release_if_empty();
        Poll::Ready(piece)
    }

    fn keep(&mut self, piece: &Bytes, is_reserved: bool) {
        let Some(pieces) = &mut self.copy else { return };
        let may_grow = self.memory.bytes() < MAX_RECEIVED_BYTES;
        if is_reserved || may_grow && self.memory.grow_unless_scarce(piece.len() + PIECE_BYTES) {
            pieces.push(piece.clone());
        } else {
            self.copy = None;
        }
    }

    fn release_if_empty(&mut self) {
        if self.unsent.is_empty() && self.copy.is_none() {
            self.memory.shrink_to(0);
        }
    }
}

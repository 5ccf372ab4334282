//! The body of a routed response. It reports the request's progress while the caller reads it, and changes no byte.

use crate::client::{ChosenRequest, Usage};
use crate::response::ResponseReader;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tower::BoxError;

/// The body of a response of [`crate::Route`]. The request counts as load until it ends or is dropped.
pub struct RoutedBody {
    inner: UnsyncBoxBody<Bytes, BoxError>,
    /// The frame that has been observed, but not yet read.
    first: Option<Frame<Bytes>>,
    is_at_end: bool,
    /// `None` once the request has ended.
    observer: Option<Box<(ChosenRequest, ResponseReader)>>,
}

#[derive(PartialEq)]
enum End {
    Whole,
    Broken,
    Dropped,
}

impl RoutedBody {
    pub(super) fn new(inner: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> Self {
        Self { inner: inner.map_err(Into::into).boxed_unsync(), first: None, is_at_end: false, observer: None }
    }

    /// Waits until the body begins or ends.
    pub(super) async fn begin(&mut self) -> Result<(), BoxError> {
        self.first = self.inner.frame().await.transpose()?;
        self.is_at_end = self.first.is_none();
        Ok(())
    }

    /// Reports the progress of a body that has begun.
    pub(super) fn report_to(&mut self, chosen: ChosenRequest, reader: ResponseReader) {
        self.observer = Some(Box::new((chosen, reader)));
        let first = self.first.take();
        self.observe(first.as_ref());
        self.first = first;
    }

    fn observe(&mut self, frame: Option<&Frame<Bytes>>) {
        if let Some((chosen, reader)) = self.observer.as_deref_mut()
            && let Some(chunk) = frame.and_then(Frame::data_ref)
        {
            let lacked_id = reader.response_id.is_none();
            reader.read(chunk);
            if lacked_id && let Some(id) = &reader.response_id {
                chosen.set_response_id(id);
            }
            if reader.has_first_token {
                chosen.first_token();
            }
        }
        // A server doesn't poll a body of known length again after its last byte.
        if frame.is_none() || self.inner.is_end_stream() {
            self.is_at_end = true;
            self.end(End::Whole);
        }
    }

    fn end(&mut self, end: End) {
        let Some((mut chosen, reader)) = self.observer.take().map(|observer| *observer) else { return };
        let ending = reader.finish();
        // Clients close a stream at its last event, before the end of the body.
        let end = if ending.has_ended { End::Whole } else { end };
        let output_tokens = ending.usage.output_tokens.filter(|_| end == End::Whole);
        chosen.set_usage(Usage { output_tokens, ..ending.usage });
        match (end, ending.error) {
            (End::Whole, None) => chosen.complete(),
            (End::Dropped, None) => drop(chosen),
            (_, status) => chosen.fail(status),
        }
    }
}

impl Body for RoutedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.first.is_some() || self.is_at_end {
            return Poll::Ready(self.first.take().map(Ok));
        }
        let next = ready!(Pin::new(&mut self.inner).poll_frame(context)).transpose();
        match &next {
            Ok(frame) => self.observe(frame.as_ref()),
            Err(_) => self.end(End::Broken),
        }
        Poll::Ready(next.transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && (self.is_at_end || self.inner.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let first = self.first.as_ref().and_then(Frame::data_ref).map_or(0, |chunk| chunk.len() as u64);
        match self.inner.size_hint().exact() {
            Some(rest) => SizeHint::with_exact(first + rest),
            None => SizeHint::new(),
        }
    }
}

impl Drop for RoutedBody {
    fn drop(&mut self) {
        self.end(End::Dropped);
    }
}

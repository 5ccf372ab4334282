//! Request body that counts the bytes of the message that is being received, and tells an ingest stream when its client
//! is idle.

use crate::grpc::call_bytes::RequestBytes;
use crate::grpc::ingest_streams::IngestStream;
use flate2::write::GzDecoder;
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

/// Bytes before each gRPC message: a flag and the length of the message.
const PREFIX_BYTES: usize = 5;
/// Value of that flag for a compressed message.
const COMPRESSED: u8 = 1;
/// Memory of a gzip decoder.
const DECODER_BYTES: usize = 80 << 10;
/// Most bytes of a body that is [read ahead](read_ahead).
const MAX_READ_AHEAD_BYTES: usize = 64 << 10;
/// Most frames of such a body that wait for the service.
const MAX_READ_AHEAD_FRAMES: usize = 256;

/// Returns a short body as copies that are made when its frames arrive, for a service that doesn't read while its
/// responses wait. An unread frame would keep a whole read buffer of the connection. The body ends at either limit.
pub(super) fn read_ahead(body: Body) -> Body {
    let (copies, receiver) = mpsc::channel::<Result<Frame<Bytes>, Status>>(MAX_READ_AHEAD_FRAMES);
    tokio::spawn(async move {
        let mut body = Limited::new(body, MAX_READ_AHEAD_BYTES);
        let copy_frames = async {
            while let Some(Ok(frame)) = body.frame().await {
                let copy = frame.map_data(|data| Bytes::copy_from_slice(&data));
                if copies.try_send(Ok(copy)).is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = copy_frames => {}
            () = copies.closed() => {}
        }
    });
    Body::new(StreamBody::new(ReceiverStream::new(receiver)))
}

/// The body.
pub(super) struct CountedBody {
    inner: Body,
    held: RequestBytes,
    messages: MessageSizes,
    stream: Option<Arc<IngestStream>>,
}

impl CountedBody {
    /// Body whose largest message counts against the byte budget. That message's buffer is kept until the body ends.
    pub(super) fn new(inner: Body, held: RequestBytes, stream: Option<Arc<IngestStream>>) -> Self {
        Self { inner, held, messages: MessageSizes::default(), stream }
    }
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let polled = Pin::new(&mut this.inner).poll_frame(context);
        if polled.is_pending() {
            if let Some(stream) = &this.stream {
                stream.mark_waiting();
            }
            let status = ready!(this.held.poll_rejected(context));
            return Poll::Ready(Some(Err(status)));
        }
        let frame = ready!(polled);
        let data = match &frame {
            Some(Ok(frame)) => frame.data_ref(),
            _ => None,
        };
        let is_complete = data.is_none_or(|data| this.messages.add(data));
        if let (true, Some(stream)) = (is_complete, &this.stream) {
            stream.mark_received();
        }
        if let Err(status) = this.held.grow_to(this.messages.largest) {
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Finds the messages in a body.
#[derive(Debug, Default)]
struct MessageSizes {
    /// Received bytes of the current message, with its prefix.
    received: usize,
    /// Length of the current message, as far as its prefix has arrived.
    length: usize,
    /// Measures the current message if it is compressed. Its own statement of its size may be false.
    decoder: Option<Box<GzDecoder<ByteCount>>>,
    /// Peak memory of one message: the bytes received without its prefix, and what they expand to.
    largest: usize,
}

/// Discards bytes, and counts them.
#[derive(Debug, Default)]
struct ByteCount(usize);

impl Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MessageSizes {
    /// Adds received bytes. Returns true if a message is now complete.
    fn add(&mut self, mut data: &[u8]) -> bool {
        let mut is_complete = false;
        while let Some((first, after_first)) = data.split_first() {
            if self.received < PREFIX_BYTES {
                if self.received == 0 && *first == COMPRESSED {
                    self.decoder = Some(Box::new(GzDecoder::new(ByteCount::default())));
                }
                // The flag, which comes first, is 0 or 1 and no part of the length.
                let length = if self.received == 0 { 0 } else { (self.length << 8) | usize::from(*first) };
                self.length = length;
                self.received += 1;
                data = after_first;
            } else {
                let missing = PREFIX_BYTES + self.length - self.received;
                let (taken, rest) = data.split_at(missing.min(data.len()));
                self.received += taken.len();
                data = rest;
                if let Some(decoder) = &mut self.decoder {
                    // The service reports invalid data.
                    _ = decoder.write_all(taken);
                    _ = decoder.flush();
                }
            }
            let expanded = self.decoder.as_ref().map_or(0, |decoder| decoder.get_ref().0);
            self.largest = self.largest.max(self.received.saturating_sub(PREFIX_BYTES) + expanded);
            if self.received >= PREFIX_BYTES && self.received == PREFIX_BYTES + self.length {
                (self.received, self.length, is_complete) = (0, 0, true);
                self.decoder = None;
            }
        }
        if self.decoder.is_some() {
            self.largest = self.largest.max(DECODER_BYTES);
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unread_body_releases_the_buffers_of_its_connection() {
        let (buffer, released) = tokio::sync::oneshot::channel::<()>();
        let data = prefixd_net::caller_usage::hold_until_sent("question".into(), buffer);
        let body = read_ahead(Body::new(http_body_util::Full::new(data)));
        assert!(released.await.is_err());
        assert_eq!(body.collect().await.unwrap().to_bytes(), "question");
    }

    #[test]
    fn a_compressed_message_counts_with_its_content() {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&vec![0; 200_000]).unwrap();
        let compressed = encoder.finish().unwrap();
        let mut sizes = MessageSizes::default();
        assert!(sizes.add(&[&[COMPRESSED][..], &(compressed.len() as u32).to_be_bytes(), &compressed].concat()));
        assert_eq!(sizes.largest, 200_000 + compressed.len());
    }

    #[test]
    fn finds_messages_however_the_bytes_are_cut() {
        let mut body = Vec::new();
        for length in [3_u32, 0, 300] {
            body.push(0);
            body.extend_from_slice(&length.to_be_bytes());
            body.resize(body.len() + length as usize, 7);
        }
        for cut in [1, 2, 5, 8, 13, 100, body.len()] {
            let mut sizes = MessageSizes::default();
            let complete = body.chunks(cut).filter(|part| sizes.add(part)).count();
            assert_eq!((sizes.largest, sizes.received), (300, 0), "{cut}");
            assert!((1..=3).contains(&complete), "{cut}: {complete}");
        }
        let mut sizes = MessageSizes::default();
        assert!(!sizes.add(&body[13..200]));
        assert_eq!(sizes.largest, 182);
    }
}

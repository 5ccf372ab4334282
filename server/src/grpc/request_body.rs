//! Request body that charges the message that is being received to the [budget](super::budget). The body fails, which
//! ends its call, if a charge is refused or evicted, or if an ingest stream is idle.

use crate::grpc::GrpcContext;
use crate::grpc::budget::UNCHARGED_BYTES;
use crate::grpc::call_record::counted_as;
use crate::grpc::caller::Caller;
use crate::grpc::method::Method;
use crate::metrics::results::CallResult;
use flate2::write::GzDecoder;
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use prefixd_net::caller_usage::Charge;
use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};

/// Bytes before each gRPC message: a flag and the length of the message.
pub(super) const PREFIX_BYTES: usize = 5;
/// Value of that flag for a compressed message.
const COMPRESSED: u8 = 1;
/// Memory of a gzip decoder.
const DECODER_BYTES: usize = 80 << 10;
/// Maximum size of a body that is [read ahead](read_ahead).
const MAX_READ_AHEAD_BYTES: usize = 64 << 10;
/// Maximum number of frames of such a body that wait for the service.
const MAX_READ_AHEAD_FRAMES: usize = 256;

/// Copies the frames of a body as they arrive, for a service that stops reading while its responses are unsent. Each
/// unread frame would otherwise pin a whole read buffer of the connection. The body is truncated at
/// [`MAX_READ_AHEAD_BYTES`] or [`MAX_READ_AHEAD_FRAMES`].
pub(super) fn read_ahead(body: Body) -> Body {
    let (copies, receiver) = mpsc::channel::<Result<Frame<Bytes>, Status>>(MAX_READ_AHEAD_FRAMES);
    tokio::spawn(async move {
        let mut body = Limited::new(body, MAX_READ_AHEAD_BYTES);
        tokio::select! {
            () = copy_frames(&mut body, &copies) => {}
            () = copies.closed() => {}
        }
    });
    Body::new(StreamBody::new(ReceiverStream::new(receiver)))
}

/// Copies frames until the body ends or fails, or the channel is full or closed.
async fn copy_frames(body: &mut Limited<Body>, copies: &mpsc::Sender<Result<Frame<Bytes>, Status>>) {
    while let Some(Ok(frame)) = body.frame().await {
        let copy = frame.map_data(|data| Bytes::copy_from_slice(&data));
        if copies.try_send(Ok(copy)).is_err() {
            return;
        }
    }
}

/// A request body that charges its largest message to the byte budget, because tonic keeps a buffer of that size until
/// the body ends.
pub(super) struct CountedBody {
    inner: Body,
    grpc: Arc<GrpcContext>,
    caller: Caller,
    sizes: MessageSizes,
    /// True until the message of a method that takes exactly one has arrived.
    needs_message: bool,
    /// Set once a message exceeds [`UNCHARGED_BYTES`].
    bytes: Option<Charge<Caller>>,
    /// Set for ReportCacheState.
    stream: Option<Charge<Caller>>,
    /// Runs while that stream waits for a complete message.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl CountedBody {
    /// Wraps a body. `stream` is set for ReportCacheState.
    pub(super) fn new(
        inner: Body,
        grpc: Arc<GrpcContext>,
        method: Method,
        caller: Caller,
        stream: Option<Charge<Caller>>,
    ) -> Self {
        let needs_message = !matches!(method, Method::ReportCacheState | Method::Reflection);
        let sizes = MessageSizes::default();
        Self { inner, grpc, caller, sizes, needs_message, bytes: None, stream, idle_timer: None }
    }

    /// Measures received data, and charges it if its message is the largest so far.
    fn charge(&mut self, data: &[u8]) -> Result<(), Status> {
        let covered_bytes = self.sizes.peak_bytes.max(UNCHARGED_BYTES);
        if self.sizes.add(data) > 0 {
            self.needs_message = false;
            self.idle_timer = None;
            if let Some(stream) = &mut self.stream {
                stream.renew();
            }
        }
        // tonic's error would be mistaken for an exhausted budget, to which a lookup answers TIMEOUT.
        let limit = self.grpc.max_message_bytes;
        if self.sizes.peak_decompressed_bytes > limit {
            return Err(Status::out_of_range(format!(
                "the decompressed message is larger than the limit of {limit} bytes"
            )));
        }
        if self.sizes.peak_bytes > covered_bytes {
            let charge = match self.bytes.take() {
                Some(charge) => charge.resize(self.sizes.peak_bytes),
                None => self.grpc.budget.request_bytes.charge(self.caller, self.sizes.peak_bytes),
            };
            self.bytes = Some(charge.ok_or_else(|| self.grpc.budget.reject_message())?);
        }
        Ok(())
    }

    /// Fails if a charge was evicted. A later eviction wakes the task.
    fn check_eviction(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        if self.bytes.as_mut().is_some_and(|charge| charge.poll_evicted(context).is_ready()) {
            return Err(self.grpc.budget.reject_message());
        }
        if self.stream.as_mut().is_some_and(|charge| charge.poll_evicted(context).is_ready()) {
            self.grpc.metrics.connections.count_replaced_ingest_stream();
            return Err(Status::resource_exhausted(
                "this node has reached its limit of streams, and most streams are yours: this stream was closed to \
                 admit another caller",
            ));
        }
        Ok(())
    }

    /// Fails if the stream has waited too long for a complete message. A later timeout wakes the task.
    fn check_idle_time(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        let timer = self.idle_timer.get_or_insert_with(|| Box::pin(sleep(self.grpc.limits.ingest_idle_timeout)));
        if timer.as_mut().poll(context).is_pending() {
            return Ok(());
        }
        self.grpc.metrics.connections.count_idle_ingest_stream();
        let status = Status::unavailable("timed out waiting for a complete message; open a new stream to send more");
        // No report has failed.
        Err(counted_as(CallResult::Ok, status))
    }
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.check_eviction(context)?;
        let polled = Pin::new(&mut self.inner).poll_frame(context);
        match &polled {
            Poll::Pending if self.stream.is_some() => self.check_idle_time(context)?,
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.charge(data)?;
                }
            }
            Poll::Ready(Some(Err(status))) if status.code() != Code::Cancelled => {}
            // The caller has given up. tonic would return the same code, which would count as a fault of the node.
            Poll::Ready(_) if self.needs_message => {
                let status = Status::internal("the request ended without a complete message");
                return Poll::Ready(Some(Err(counted_as(CallResult::Cancelled, status))));
            }
            Poll::Ready(_) | Poll::Pending => {}
        }
        polled
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Measures the gRPC messages in a body, without buffering them.
#[derive(Debug, Default)]
struct MessageSizes {
    /// Received bytes of the current message, with its prefix.
    received: usize,
    /// Length of the current message, as far as its prefix has arrived.
    length: usize,
    /// Measures the current message if it is compressed. The size in the gzip trailer can't be trusted.
    decoder: Option<Box<GzDecoder<ByteCount>>>,
    /// Peak memory of one message: the bytes received without its prefix, and what they expand to.
    peak_bytes: usize,
    /// The most that one message has expanded to.
    peak_decompressed_bytes: usize,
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
    /// Adds received bytes. Returns the number of messages that they complete.
    fn add(&mut self, mut data: &[u8]) -> usize {
        let mut completed = 0;
        while let Some((first, after_first)) = data.split_first() {
            if self.received < PREFIX_BYTES {
                self.add_prefix_byte(*first);
                data = after_first;
            } else {
                let (payload, rest) = data.split_at(self.missing_bytes().min(data.len()));
                self.add_payload(payload);
                data = rest;
            }
            if self.missing_bytes() == 0 {
                *self = Self { received: 0, length: 0, decoder: None, ..*self };
                completed += 1;
            }
        }
        // A decoder is charged only if it is kept for later frames.
        if self.decoder.is_some() {
            self.peak_bytes = self.peak_bytes.max(DECODER_BYTES);
        }
        completed
    }

    /// Bytes of the current message that haven't arrived. A lower bound until the prefix is complete.
    fn missing_bytes(&self) -> usize {
        PREFIX_BYTES + self.length - self.received
    }

    fn add_prefix_byte(&mut self, byte: u8) {
        let is_flag = self.received == 0;
        if is_flag {
            self.decoder = (byte == COMPRESSED).then(|| Box::new(GzDecoder::new(ByteCount::default())));
        } else {
            self.length = (self.length << u8::BITS) | usize::from(byte);
        }
        self.received += 1;
    }

    fn add_payload(&mut self, payload: &[u8]) {
        self.received += payload.len();
        let mut memory = self.received - PREFIX_BYTES;
        if let Some(decoder) = &mut self.decoder {
            // The service reports invalid data.
            _ = decoder.write_all(payload);
            _ = decoder.flush();
            memory += decoder.get_ref().0;
            self.peak_decompressed_bytes = self.peak_decompressed_bytes.max(decoder.get_ref().0);
        }
        self.peak_bytes = self.peak_bytes.max(memory);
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
        let message = [&[COMPRESSED][..], &(compressed.len() as u32).to_be_bytes(), &compressed].concat();
        assert_eq!(sizes.add(&message), 1);
        assert_eq!(sizes.peak_bytes, 200_000 + compressed.len());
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
            let completed: usize = body.chunks(cut).map(|part| sizes.add(part)).sum();
            assert_eq!(sizes.peak_bytes, 300, "{cut}");
            assert_eq!(sizes.received, 0, "{cut}");
            assert_eq!(completed, 3, "{cut}");
        }
        // An incomplete message is charged only as far as it has arrived.
        let mut sizes = MessageSizes::default();
        let last_message = &body[body.len() - PREFIX_BYTES - 300..];
        assert_eq!(sizes.add(&last_message[..PREFIX_BYTES + 182]), 0);
        assert_eq!(sizes.peak_bytes, 182);
    }

    #[tokio::test]
    async fn at_most_64_kib_are_read_ahead() {
        for (sent, kept) in [(64 << 10, 64 << 10), ((64 << 10) + 1, 0)] {
            let body = read_ahead(Body::new(http_body_util::Full::new(Bytes::from(vec![0_u8; sent]))));
            assert_eq!(body.collect().await.unwrap().to_bytes().len(), kept);
        }
    }
}

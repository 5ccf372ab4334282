//! The body of a request as the proxy reads it: within a time limit, decompressed, and sanitized.

use crate::api::proxy::error::ProxyError;
use crate::api::proxy::protection::Protection;
use crate::request::body::MAX_RECEIVED_BYTES;
use crate::request::sanitize::{Rules, Sanitizer};
use axum::body::{Body, HttpBody};
use bytes::{Buf, Bytes};
use flate2::write::MultiGzDecoder;
use futures::stream::{self, BoxStream, StreamExt};
use http_body_util::BodyExt;
use std::io::Write;
use std::sync::Weak;
use std::time::Duration;

/// Compressed bytes that are decompressed at a time. They become at most a thousand times as many.
const COMPRESSED_STEP_BYTES: usize = 64;
/// Decompressed bytes from which a piece is complete.
const PIECE_BYTES: usize = 32 << 10;

/// The pieces of a body.
pub(super) type Pieces = BoxStream<'static, Result<Bytes, ProxyError>>;

struct Incoming {
    body: Body,
    timeout: Duration,
    gzip: Option<Box<Gzip>>,
    sanitizer: Sanitizer,
    has_ended: bool,
    protection: Weak<Protection>,
}

struct Gzip {
    decoder: MultiGzDecoder<Vec<u8>>,
    /// Received bytes that aren't decompressed yet.
    input: Bytes,
    output_bytes: usize,
}

/// Reads a body. Each of its pieces must arrive within `timeout` of being asked for. `protection` begins when the
/// body has arrived.
pub(super) fn pieces(
    body: Body,
    is_gzip: bool,
    rules: Rules,
    timeout: Duration,
    protection: Weak<Protection>,
) -> Pieces {
    let gzip = is_gzip
        .then(|| Box::new(Gzip { decoder: MultiGzDecoder::new(Vec::new()), input: Bytes::new(), output_bytes: 0 }));
    let incoming =
        Box::new(Incoming { body, timeout, gzip, sanitizer: Sanitizer::new(rules), has_ended: false, protection });
    stream::try_unfold(incoming, |mut incoming| async move {
        let piece = incoming.next().await?;
        Ok(piece.map(|piece| (piece, incoming)))
    })
    .boxed()
}

impl Incoming {
    async fn next(&mut self) -> Result<Option<Bytes>, ProxyError> {
        while !self.has_ended {
            let piece = match &mut self.gzip {
                Some(gzip) => gzip.next(&mut self.body, self.timeout).await?,
                None => receive(&mut self.body, self.timeout).await?,
            };
            self.has_ended = piece.is_none();
            let has_arrived = self.has_ended || self.body.is_end_stream();
            if has_arrived && let Some(protection) = self.protection.upgrade() {
                protection.begin();
            }
            let sanitized = self.sanitizer.push(&piece.unwrap_or_default(), self.has_ended)?;
            if !sanitized.is_empty() {
                return Ok(Some(sanitized));
            }
        }
        Ok(None)
    }
}

impl Gzip {
    async fn next(&mut self, body: &mut Body, timeout: Duration) -> Result<Option<Bytes>, ProxyError> {
        // A short body can take long to decompress.
        tokio::task::yield_now().await;
        while self.decoder.get_ref().len() < PIECE_BYTES {
            if self.input.is_empty() {
                let Some(input) = receive(body, timeout).await? else {
                    self.decoder.try_finish().map_err(|_| ProxyError::InvalidGzip)?;
                    *body = Body::empty();
                    break;
                };
                self.input = input;
            }
            let step = self.input.len().min(COMPRESSED_STEP_BYTES);
            self.decoder.write_all(&self.input[..step]).map_err(|_| ProxyError::InvalidGzip)?;
            self.input.advance(step);
        }
        let output = std::mem::take(self.decoder.get_mut());
        self.output_bytes += output.len();
        if self.output_bytes > MAX_RECEIVED_BYTES {
            return Err(ProxyError::InvalidGzip);
        }
        Ok((!output.is_empty()).then(|| output.into()))
    }
}

/// The next bytes from the client. Trailers end the body, and are dropped.
async fn receive(body: &mut Body, timeout: Duration) -> Result<Option<Bytes>, ProxyError> {
    if body.is_end_stream() {
        return Ok(None);
    }
    match tokio::time::timeout(timeout, body.frame()).await {
        Ok(Some(Ok(frame))) => Ok(frame.into_data().ok()),
        Ok(Some(Err(_))) => Err(ProxyError::BrokenBody),
        Ok(None) => Ok(None),
        Err(_) => Err(ProxyError::BodyTimeout),
    }
}

//! Bodies of requests.

use crate::keys::ClientId;
use crate::request::memory::{BodyMemory, ReservedBytes};
use crate::request::parse::{api_of_path, parse};
use crate::request::prompt::Prompt;
use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use memchr::memmem;
use prefixd_net::environment;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Longest body that is read for the choice, without its base64 data.
pub(crate) const MAX_BYTES: usize = 10 << 20;
/// Longest body that is read to its end.
pub(crate) const MAX_RECEIVED_BYTES: usize = 64 << 20;
/// Pieces below this size are copied, since they would keep the gateway's whole message in memory.
const MIN_SHARED_BYTES: usize = 4 << 10;
/// Size of the chunks that are classified as text or base64 data.
const CHUNK_BYTES: usize = 256;
/// Bytes of base64 data that cause about as much work as a byte of text.
const BASE64_PER_TEXT_BYTE: usize = 256;
/// Memory of a piece, however short it is.
const PIECE_BYTES: usize = 64;
/// Time after which an unfinished body must give its memory back if that is scarce, and how often this is checked.
const STALL_LIMIT: Duration = Duration::from_secs(1);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Longest body that is parsed on a thread that serves connections.
const MAX_INLINE_BYTES: usize = 64 << 10;
/// Size from which a body waits for a permit to be read, and its longest wait.
pub(crate) const LARGE_BYTES: usize = 1 << 20;
const MAX_PERMIT_WAIT: Duration = Duration::from_secs(3);

/// Body of a request, as far as it was received. The pieces of a body that is too long, or for which there is no
/// memory, are only kept to be sent on.
#[derive(Debug)]
pub struct RequestBody {
    reserved: ReservedBytes,
    pieces: Vec<Bytes>,
    bytes: usize,
    /// The part of `bytes` that is base64 data, such as pictures.
    base64_bytes: usize,
    is_readable: bool,
    started: Instant,
}

impl RequestBody {
    /// Creates an empty body that counts towards an account.
    pub(crate) fn new(memory: &BodyMemory, account: ClientId) -> Self {
        let reserved = ReservedBytes::new(memory.clone(), account);
        Self { reserved, pieces: Vec::new(), bytes: 0, base64_bytes: 0, is_readable: true, started: Instant::now() }
    }

    /// Receives a whole body, even if it is too long to be read, since some clients take an early answer for a failure.
    /// Returns `None` if it takes longer than the timeout.
    pub(crate) async fn receive(mut self, mut body: Body, timeout: Duration) -> Option<Self> {
        let received = async {
            while self.bytes <= MAX_RECEIVED_BYTES {
                match self.unless_stalled(body.frame()).await {
                    Some(Some(Ok(frame))) => _ = frame.into_data().map(|piece| self.push(piece)),
                    Some(_) => break,
                    None => {}
                }
                if !self.is_readable {
                    self.clear();
                }
            }
        };
        tokio::time::timeout(timeout, received).await.ok()?;
        Some(self)
    }

    /// Prepares to read a body of `bytes` bytes. A large body waits while its account has many other large bodies in
    /// flight. If the wait times out while those bodies hold memory, the request is routed without reading its body.
    pub(crate) async fn acquire_permit(&mut self, bytes: usize) {
        if bytes > MAX_RECEIVED_BYTES {
            self.is_readable = false;
        } else if bytes >= LARGE_BYTES {
            let permit = Box::pin(tokio::time::timeout(MAX_PERMIT_WAIT, self.reserved.acquire_permit(bytes))).await;
            self.is_readable = permit.is_ok() || !self.reserved.has_most_permits();
            self.started = Instant::now();
        }
    }

    /// See [`ReservedBytes::release_permit`].
    pub(crate) fn release_permit(&self) {
        self.reserved.release_permit();
    }

    /// Adds a piece. Returns false if the body can't be read for the choice.
    pub(crate) fn push(&mut self, piece: Bytes) -> bool {
        self.bytes += piece.len();
        self.base64_bytes += piece.chunks(CHUNK_BYTES).filter(|chunk| is_base64(chunk)).map(<[u8]>::len).sum::<usize>();
        let is_within_limits = self.bytes <= MAX_RECEIVED_BYTES && self.bytes - self.base64_bytes <= MAX_BYTES;
        self.is_readable &= self.reserved.grow(piece.len().max(PIECE_BYTES)) && is_within_limits;
        self.pieces.push(if piece.len() < MIN_SHARED_BYTES { Bytes::copy_from_slice(&piece) } else { piece });
        self.is_readable
    }

    /// Waits for the next piece. Returns `None`, and stops reading the body for the choice, if the upload has taken
    /// long and memory is scarce: slow clients must not take the memory of all others.
    pub(crate) async fn unless_stalled<T>(&mut self, next: impl Future<Output = T>) -> Option<T> {
        let stalled = async {
            tokio::time::sleep_until(self.started + STALL_LIMIT).await;
            while !self.reserved.is_scarce() {
                tokio::time::sleep(STALL_CHECK_INTERVAL).await;
            }
        };
        let next = tokio::select! {
            biased;
            next = next => Some(next),
            () = stalled, if self.is_readable && self.bytes > 0 => None,
        };
        self.is_readable &= next.is_some();
        next
    }

    /// False if the body is too long to be parsed, or there is no memory for it.
    pub(crate) fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// The pieces in memory.
    pub(crate) fn pieces(&self) -> &[Bytes] {
        &self.pieces
    }

    /// True if the memory for the bodies of the account is scarce.
    pub(crate) fn is_memory_scarce(&self) -> bool {
        self.reserved.is_scarce()
    }

    /// Returns the chunks and the memory charged for them.
    pub(crate) fn into_pieces(self) -> (Vec<Bytes>, ReservedBytes) {
        (self.pieces, self.reserved)
    }

    /// Removes all pieces, and gives their memory back.
    pub(crate) fn clear(&mut self) {
        self.reserved.release();
        self.pieces = Vec::new();
    }

    /// Number of bytes that were received.
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    /// Size of a text that causes as much work as the whole body of `total_bytes`, judging by the received part.
    pub(crate) fn equivalent_text_bytes(&self, total_bytes: usize) -> usize {
        let base64_share = self.base64_bytes as f64 / self.bytes.max(1) as f64;
        let base64_bytes = (base64_share * total_bytes as f64) as usize;
        total_bytes.saturating_sub(base64_bytes) + base64_bytes / BASE64_PER_TEXT_BYTE
    }

    /// Content of the body; `None` if it can't be read.
    pub(crate) fn content(&self) -> Option<Bytes> {
        self.is_readable.then(|| match self.pieces.as_slice() {
            [whole] => whole.clone(),
            pieces => pieces.concat().into(),
        })
    }

    /// Parses the body of a request to a path, which is empty if it is unknown. Returns `None` if the body is no JSON
    /// object, or can't be read.
    pub(crate) async fn parse(&self, path: &str) -> Option<Arc<Prompt>> {
        let mut reserved = self.reserved.for_same_account();
        let needs_copy = self.pieces.len() > 1;
        if needs_copy && !reserved.grow(self.bytes) {
            return None;
        }
        let content = self.content()?;
        let api = api_of_path(path);
        // Text that only looks like a picture has no higher limit.
        let is_short = self.bytes <= MAX_BYTES;
        let is_within_limit = move |prompt: &Prompt| {
            is_short || prompt.sequences.iter().map(|one| one.digests.end.bytes).sum::<usize>() <= MAX_BYTES
        };
        let parse = move || parse(content, api, Some(reserved)).filter(is_within_limit).map(Arc::new);
        match self.bytes <= MAX_INLINE_BYTES {
            true => parse(),
            false => environment::run_blocking(parse).await?,
        }
    }
}

/// True if a chunk looks like base64 data rather than words. Some JSON encoders escape the slash.
fn is_base64(chunk: &[u8]) -> bool {
    let is_in_alphabet = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'\\');
    // Text in other scripts can consist entirely of escapes.
    !chunk.iter().all(u8::is_ascii_lowercase)
        && chunk.iter().all(is_in_alphabet)
        && memmem::find(chunk, b"\\u").is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryLimits;
    use futures::FutureExt;

    fn body(memory: &BodyMemory, pieces: &[&[u8]]) -> RequestBody {
        body_of("a", memory, pieces)
    }

    fn body_of(tenant: &str, memory: &BodyMemory, pieces: &[&[u8]]) -> RequestBody {
        let mut body = RequestBody::new(memory, ClientId::of_tenant(tenant));
        for piece in pieces {
            body.push(Bytes::copy_from_slice(piece));
        }
        body
    }

    #[tokio::test]
    async fn parses_bodies_in_pieces() {
        let request = body(&BodyMemory::new(256 << 20), &[b"{\"model\": ", b"\"m\"}"]).parse("").await.unwrap();
        assert_eq!(request.model, "m");
    }

    #[tokio::test]
    async fn long_bodies_are_not_parsed() {
        let long = format!("{{\"model\": \"{}\"}}", "m".repeat(MAX_BYTES));
        assert!(body(&BodyMemory::new(256 << 20), &[long.as_bytes()]).parse("").await.is_none(), "in one piece");
        let (first, second) = long.as_bytes().split_at(MAX_BYTES / 2);
        assert!(body(&BodyMemory::new(256 << 20), &[first, second]).parse("").await.is_none(), "in two");
    }

    #[tokio::test]
    async fn bodies_of_one_tenant_leave_memory_for_others() {
        let memory = BodyMemory::new(256 << 20);
        let reserved: Vec<_> = (0..32).map(|_| body(&memory, &[&vec![b' '; MAX_BYTES]])).collect();
        let long: [&[u8]; 2] = [b"{\"model\": \"m\"}", &vec![b' '; MAX_BYTES * 3 / 4]];
        assert!(body(&memory, &long).parse("").await.is_none());
        assert!(body_of("b", &memory, &long).parse("").await.is_some());
        drop(reserved);
        assert!(body(&memory, &long).parse("").await.is_some());
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn many_small_values_need_memory_for_each() {
        let memory = BodyMemory::new(256 << 20);
        let values = |count: usize| format!("{{\"messages\": [{}{{}}]}}", "{},".repeat(count - 1));
        assert!(body(&memory, &[values(1_000_000).as_bytes()]).parse("").await.unwrap().sequences.is_empty());
        let parsed = body(&memory, &[values(100_000).as_bytes()]).parse("").await.unwrap();
        assert!(memory.used() >= 100_000 * size_of::<serde_json::Value>());
        drop(parsed);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_bodies_are_read_one_after_the_other_on_a_small_node() {
        let memory = BodyMemory::new(MemoryLimits::new(256 << 20).body_bytes());
        let mut first = body(&memory, &[]);
        let mut second = body(&memory, &[]);
        assert!(first.acquire_permit(4 << 20).now_or_never().is_some());
        assert!(second.acquire_permit(4 << 10).now_or_never().is_some());
        assert!(second.acquire_permit(4 << 20).now_or_never().is_none());
        assert!(body_of("b", &memory, &[]).acquire_permit(4 << 20).now_or_never().is_some());
        drop(first);
        assert!(second.acquire_permit(4 << 20).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_uploads_give_up_only_when_memory_is_scarce() {
        let memory = BodyMemory::new(256 << 20);
        let mut stalled = body(&memory, &[b"{"]);
        let next_piece = || tokio::time::sleep(Duration::from_secs(30));
        assert!(stalled.unless_stalled(next_piece()).await.is_some());
        let _others: Vec<_> = (0..7).map(|_| body(&memory, &[&vec![b' '; MAX_BYTES]])).collect();
        assert!(stalled.unless_stalled(next_piece()).await.is_none() && stalled.content().is_none());
    }

    #[tokio::test]
    async fn pictures_do_not_count_by_their_bytes() {
        let data = "iVB0+/Rw".repeat(MAX_BYTES / 7);
        let part = format!(r#""content": [{{"type": "image_url", "image_url": {{"url": "data:;base64,{data}"}}}}]"#);
        for field in [part, format!(r#""images": ["{data}"]"#)] {
            let json = format!(r#"{{"messages": [{{"role": "user", {field}}}], "model": "m"}}"#);
            let pieces: Vec<&[u8]> = json.as_bytes().chunks(10_000).collect();
            let body = body(&BodyMemory::new(256 << 20), &pieces);
            assert!(body.equivalent_text_bytes(json.len()) < 50_000);
            assert!(body.parse("").await.unwrap().sequences[0].digests.end.bytes < 5_000);
        }
        let text = format!(r#"{{"messages": [{{"role": "user", "content": "{data}"}}]}}"#);
        assert!(body(&BodyMemory::new(256 << 20), &[text.as_bytes()]).parse("").await.is_none());
        assert!(!is_base64(br"\u4f60\u597d"));
    }
}

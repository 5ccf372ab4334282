//! Bodies of requests.

use crate::request::memory::{MAX_PARSERS, ParseMemory, Part, ReservedBytes};
use crate::request::parse::{api_of_path, parse};
use crate::request::prompt::Prompt;
use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use memchr::memmem;
use prefixd_net::environment;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
pub(crate) const PIECE_BYTES: usize = 64;
/// While memory is scarce, an upload gives its memory back after a pause or a total time of this length.
const STALL_LIMIT: Duration = Duration::from_secs(1);
const UPLOAD_LIMIT: Duration = Duration::from_secs(5);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Longest body that is parsed on a thread that serves connections.
const MAX_INLINE_BYTES: usize = 64 << 10;
/// A body takes one of its account's parser permits for each part of this size, since parsing copies the body twice.
const BYTES_PER_PERMIT: usize = 2 << 20;
/// Longest wait for the memory to read a body, and again to parse it. Both end before a load balancer's timeout.
pub(crate) const MAX_MEMORY_WAIT: Duration = Duration::from_secs(20);
/// Memory that is reserved at first for a body of unknown length.
const ASSUMED_BYTES: usize = 512 << 10;
/// Memory that is reserved at first for parsing, for each byte of a body.
const PARSED_PER_BYTE: usize = 2;

/// Body of a request, as far as it was received. The pieces of a body that is too long, or for which there is no
/// memory, are only kept to be sent on.
#[derive(Debug)]
pub struct RequestBody {
    reserved: ReservedBytes,
    pieces: Vec<Bytes>,
    bytes: usize,
    /// The part of `bytes` that is base64 data, such as pictures.
    base64_bytes: usize,
    /// Memory that the pieces need.
    needed_bytes: usize,
    is_readable: bool,
    /// True if the body wasn't read or parsed for lack of memory.
    lacks_memory: AtomicBool,
    started: Instant,
}

impl RequestBody {
    /// Creates an empty body, which uses the reserved bytes before it reserves more.
    pub(crate) fn new(reserved: ReservedBytes) -> Self {
        Self {
            reserved,
            pieces: Vec::new(),
            bytes: 0,
            base64_bytes: 0,
            needed_bytes: 0,
            is_readable: true,
            lacks_memory: AtomicBool::new(false),
            started: Instant::now(),
        }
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

    /// Waits for the memory for a piece that has arrived. The first piece reserves memory for the whole body, since
    /// many partial bodies could otherwise wait for each other.
    pub(crate) async fn reserve(&mut self, piece: &[u8], announced_bytes: Option<usize>) {
        if announced_bytes > Some(MAX_RECEIVED_BYTES) {
            self.is_readable = false;
        } else if self.pieces.is_empty() {
            let bytes = announced_bytes.unwrap_or(ASSUMED_BYTES).max(piece.len());
            if !self.reserved.wait_for(bytes, Instant::now() + MAX_MEMORY_WAIT).await {
                self.give_up();
            }
            self.started = Instant::now();
        } else {
            let bytes = self.needed_bytes + piece.len().max(PIECE_BYTES);
            self.reserved.wait_for(bytes, self.started + UPLOAD_LIMIT).await;
        }
    }

    /// Gives back the memory that was reserved for further pieces.
    pub(crate) fn release_unused(&mut self) {
        self.reserved.shrink_to(self.needed_bytes);
    }

    /// Stops reading the body for the choice, for lack of memory.
    fn give_up(&mut self) {
        *self.lacks_memory.get_mut() |= self.is_readable;
        self.is_readable = false;
    }

    /// True if the body wasn't read or parsed for lack of memory.
    pub(crate) fn lacks_memory(&self) -> bool {
        self.lacks_memory.load(Ordering::Relaxed)
    }

    /// Adds a piece. Returns false if the body can't be read for the choice.
    pub(crate) fn push(&mut self, piece: Bytes) -> bool {
        self.bytes += piece.len();
        self.base64_bytes += piece.chunks(CHUNK_BYTES).filter(|chunk| is_base64(chunk)).map(<[u8]>::len).sum::<usize>();
        self.is_readable &= self.bytes <= MAX_RECEIVED_BYTES && self.bytes - self.base64_bytes <= MAX_BYTES;
        self.needed_bytes += piece.len().max(PIECE_BYTES);
        if !self.reserved.grow_to(self.needed_bytes) {
            self.give_up();
        }
        self.pieces.push(if piece.len() < MIN_SHARED_BYTES { Bytes::copy_from_slice(&piece) } else { piece });
        self.is_readable
    }

    /// Waits for the next piece. Returns `None`, and stops reading the body for the choice, if the upload has taken
    /// long and memory is scarce: slow clients must not take the memory of all others.
    pub(crate) async fn unless_stalled<T>(&mut self, next: impl Future<Output = T>) -> Option<T> {
        let stalled = async {
            tokio::time::sleep_until((Instant::now() + STALL_LIMIT).min(self.started + UPLOAD_LIMIT)).await;
            while !self.reserved.is_scarce() {
                tokio::time::sleep(STALL_CHECK_INTERVAL).await;
            }
        };
        let next = tokio::select! {
            biased;
            next = next => Some(next),
            () = stalled, if self.is_readable && self.bytes > 0 => None,
        };
        if next.is_none() {
            self.give_up();
        }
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
        self.reserved.shrink_to(0);
        self.needed_bytes = 0;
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

    /// Reserves the memory to join the pieces, if it is free.
    pub(crate) fn reserve_copy(&self) -> Option<ReservedBytes> {
        let mut reserved = self.reserved.for_same_account(Part::Parsing);
        reserved.grow_to(self.bytes).then_some(reserved)
    }

    /// Parses the body of a request to a path, which is empty if it is unknown. Waits at most `max_wait` for memory.
    /// Returns `None` if the body is no JSON object, or can't be read.
    pub(crate) async fn parse(&self, path: &str, max_wait: Duration) -> Option<Arc<Prompt>> {
        if !self.is_readable {
            return None;
        }
        let deadline = Instant::now() + max_wait;
        let copy_bytes = if self.pieces.len() > 1 { self.bytes } else { 0 };
        let mut wanted_bytes = copy_bytes + PARSED_PER_BYTE * self.bytes;
        loop {
            let mut reserved = self.reserved.for_same_account(Part::Parsing);
            let max_bytes = reserved.max_bytes();
            let has_memory = copy_bytes < max_bytes && reserved.wait_for(wanted_bytes.min(max_bytes), deadline).await;
            self.lacks_memory.store(!has_memory, Ordering::Relaxed);
            if !has_memory {
                return None;
            }
            let prompt = self.parse_within(path, ParseMemory::new(reserved, copy_bytes)).await?;
            let refused_bytes = prompt.memory.as_ref().and_then(|memory| memory.refused_bytes);
            match refused_bytes {
                // The prompt is dropped first, so that no parser holds memory while it waits.
                Some(bytes) if bytes <= max_bytes => wanted_bytes = 2 * bytes,
                _ => {
                    self.lacks_memory.store(refused_bytes.is_some(), Ordering::Relaxed);
                    return Some(prompt);
                }
            }
        }
    }

    async fn parse_within(&self, path: &str, memory: ParseMemory) -> Option<Arc<Prompt>> {
        let pieces = self.pieces.clone();
        let content = move || match pieces.as_slice() {
            [whole] => whole.clone(),
            pieces => pieces.concat().into(),
        };
        let api = api_of_path(path);
        // Text that only looks like a picture has no higher limit.
        let is_short = self.bytes <= MAX_BYTES;
        let is_within_limit = move |prompt: &Prompt| {
            is_short || prompt.sequences.iter().map(|one| one.digests.end.bytes).sum::<usize>() <= MAX_BYTES
        };
        let parse = move || parse(content(), api, Some(memory)).filter(is_within_limit).map(Arc::new);
        if self.bytes <= MAX_INLINE_BYTES {
            return parse();
        }
        // No single body takes all permits.
        let permits = self.bytes.div_ceil(BYTES_PER_PERMIT).min(MAX_PARSERS - 1);
        let permit = self.reserved.parsers().acquire_many_owned(permits as u32).await;
        let parse_with_permit = move || {
            let _permit = permit;
            parse()
        };
        environment::run_blocking(parse_with_permit).await?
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
    use crate::metrics::MemoryMetrics;
    use crate::request::memory::BodyMemory;
    use prefixd_net::keys::ClientId;

    fn memory() -> BodyMemory {
        BodyMemory::new(256 << 20, MemoryMetrics::default())
    }

    fn body(memory: &BodyMemory, pieces: &[&[u8]]) -> RequestBody {
        body_of("a", memory, pieces)
    }

    fn body_of(tenant: &str, memory: &BodyMemory, pieces: &[&[u8]]) -> RequestBody {
        let mut body = RequestBody::new(ReservedBytes::new(memory.clone(), ClientId::of_tenant(tenant)));
        for piece in pieces {
            body.push(Bytes::copy_from_slice(piece));
        }
        body
    }

    #[tokio::test]
    async fn parses_bodies_in_pieces() {
        let request = body(&memory(), &[b"{\"model\": ", b"\"m\"}"]).parse("", Duration::ZERO).await.unwrap();
        assert_eq!(request.model, "m");
    }

    #[tokio::test(start_paused = true)]
    async fn each_account_has_its_own_parsers() {
        let memory = memory();
        let long: [&[u8]; 2] = [b"{}", &[b' '; MAX_INLINE_BYTES]];
        let own = body(&memory, &long);
        let parsers = own.reserved.parsers();
        parsers.forget_permits(usize::MAX);
        assert!(tokio::time::timeout(STALL_LIMIT, own.parse("", Duration::ZERO)).await.is_err());
        assert!(body_of("b", &memory, &long).parse("", Duration::ZERO).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_body_takes_several_permits() {
        let memory = memory();
        let large = body(&memory, &[b"{}", &vec![b' '; BYTES_PER_PERMIT]]);
        let parsers = large.reserved.parsers();
        parsers.forget_permits(MAX_PARSERS - 1);
        assert!(tokio::time::timeout(STALL_LIMIT, large.parse("", Duration::ZERO)).await.is_err());
        parsers.add_permits(1);
        assert!(large.parse("", Duration::ZERO).await.is_some());
    }

    #[tokio::test]
    async fn long_bodies_are_not_parsed() {
        let long = format!("{{\"model\": \"{}\"}}", "m".repeat(MAX_BYTES));
        assert!(body(&memory(), &[long.as_bytes()]).parse("", Duration::ZERO).await.is_none(), "in one piece");
        let (first, second) = long.as_bytes().split_at(MAX_BYTES / 2);
        assert!(body(&memory(), &[first, second]).parse("", Duration::ZERO).await.is_none(), "in two");
    }

    #[tokio::test]
    async fn bodies_of_one_tenant_leave_memory_for_others() {
        let memory = memory();
        let reserved: Vec<_> = (0..32).map(|_| body(&memory, &[&vec![b' '; MAX_BYTES]])).collect();
        let long: [&[u8]; 2] = [b"{\"model\": \"m\"}", &vec![b' '; MAX_BYTES - 100]];
        assert!(body(&memory, &long).parse("", Duration::ZERO).await.is_none());
        assert!(body_of("b", &memory, &long).parse("", Duration::ZERO).await.is_some());
        drop(reserved);
        assert!(body(&memory, &long).parse("", Duration::ZERO).await.is_some());
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn many_small_values_need_memory_for_each() {
        let memory = BodyMemory::new(1 << 40, MemoryMetrics::default());
        let values = |count: usize| format!("{{\"messages\": [{}{{}}]}}", "{},".repeat(count - 1));
        assert!(
            body(&memory, &[values(1_000_000).as_bytes()])
                .parse("", Duration::ZERO)
                .await
                .unwrap()
                .sequences
                .is_empty()
        );
        let parsed = body(&memory, &[values(100_000).as_bytes()]).parse("", Duration::ZERO).await.unwrap();
        assert!(memory.used() >= 100_000 * size_of::<serde_json::Value>());
        drop(parsed);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_uploads_give_up_only_when_memory_is_scarce() {
        let memory = memory();
        let mut stalled = body(&memory, &[b"{"]);
        let next_piece = || tokio::time::sleep(Duration::from_secs(30));
        assert!(stalled.unless_stalled(next_piece()).await.is_some());
        let _others: Vec<_> = (0..18).map(|_| body(&memory, &[&vec![b' '; MAX_BYTES]])).collect();
        assert!(stalled.unless_stalled(next_piece()).await.is_none() && stalled.lacks_memory());
    }

    #[tokio::test]
    async fn pictures_do_not_count_by_their_bytes() {
        let data = "iVB0+/Rw".repeat(MAX_BYTES / 7);
        let part = format!(r#""content": [{{"type": "image_url", "image_url": {{"url": "data:;base64,{data}"}}}}]"#);
        for field in [part, format!(r#""images": ["{data}"]"#)] {
            let json = format!(r#"{{"messages": [{{"role": "user", {field}}}], "model": "m"}}"#);
            let pieces: Vec<&[u8]> = json.as_bytes().chunks(10_000).collect();
            let body = body(&memory(), &pieces);
            assert!(body.equivalent_text_bytes(json.len()) < 50_000);
            assert!(body.parse("", Duration::ZERO).await.unwrap().sequences[0].digests.end.bytes < 5_000);
        }
        let text = format!(r#"{{"messages": [{{"role": "user", "content": "{data}"}}]}}"#);
        assert!(body(&memory(), &[text.as_bytes()]).parse("", Duration::ZERO).await.is_none());
        assert!(!is_base64(br"\u4f60\u597d"));
    }
}

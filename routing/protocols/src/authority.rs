//! Lets an HTTP/2 server accept the `:authority` that Istio sends, such as `outbound|9002||host`.
//!
//! h2 resets such a stream, because a URI can't contain `|`. [`LenientAuthority`] replaces each `|` with `+` before h2
//! reads it. Both characters have a Huffman code of 11 bits (RFC 7541, appendix B), so no frame and no entry of HPACK's
//! dynamic table changes its size. The adapter therefore needs no table, and decodes no other field.
//!
//! It validates nothing: what is malformed or too large reaches h2 unchanged. So does an authority whose field name
//! refers to the dynamic table instead of the static one.

use bytes::{Bytes, BytesMut};
use httlib_huffman::DecoderSpeed;
use prefixd_net::PREFACE_BYTES;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;
use tonic::transport::server::Connected;

const FRAME_HEADER_BYTES: usize = 9;
const PRIORITY_BYTES: usize = 5;

// Types and flags of frames (RFC 9113, section 6).
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// The name of the field, and its index in HPACK's static table.
const AUTHORITY: &[u8] = b":authority";
const AUTHORITY_INDEX: usize = 1;

/// Limits of a header block that is held back until it is complete. The servers accept 16 KiB of headers.
const MAX_BLOCK_BYTES: usize = 32 << 10;
const MAX_BLOCK_FRAMES: usize = 8;
/// Longest encoded authority that is rewritten. A host name has at most 253 bytes.
const MAX_AUTHORITY_BYTES: usize = 512;

/// A connection from an HTTP/2 client, in which `:authority` is rewritten.
pub struct LenientAuthority<T>(StreamReader<FramedRead<T, Rewriter>, Bytes>);

impl<T: AsyncRead + Unpin> LenientAuthority<T> {
    /// Wraps a connection from which nothing has been read.
    pub fn new(connection: T) -> Self {
        Self(StreamReader::new(FramedRead::new(connection, Rewriter { checked_bytes: PREFACE_BYTES })))
    }

    fn connection(&mut self) -> Pin<&mut T> {
        Pin::new(self.0.get_mut().get_mut())
    }
}

impl<T: Connected> Connected for LenientAuthority<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> T::ConnectInfo {
        self.0.get_ref().get_ref().connect_info()
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for LenientAuthority<T> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buf)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LenientAuthority<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.connection().poll_write(context, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection().poll_shutdown(context)
    }
}

/// Releases the client's bytes as they arrive, except for an incomplete frame header or header block.
struct Rewriter {
    /// Offset of the next frame in the buffer. It is beyond the end while a payload is arriving.
    checked_bytes: usize,
}

impl Decoder for Rewriter {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
        while let Some(frame) = Frame::parse(buffer, self.checked_bytes) {
            if frame.kind == HEADERS {
                let Some(fragments) = block_fragments(buffer, self.checked_bytes) else { break };
                rewrite_fragments(buffer, &fragments);
            }
            self.checked_bytes = frame.payload.end;
        }
        let released = self.checked_bytes.min(buffer.len());
        self.checked_bytes -= released;
        Ok((released > 0).then(|| buffer.split_to(released).freeze()))
    }
}

/// The header of a frame.
struct Frame {
    kind: u8,
    flags: u8,
    /// Position of the payload in the buffer.
    payload: Range<usize>,
}

impl Frame {
    /// Returns `None` if the header at `offset` is incomplete.
    fn parse(buffer: &[u8], offset: usize) -> Option<Self> {
        let [high, middle, low, kind, flags, ..] = *buffer.get(offset..)?.first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let start = offset + FRAME_HEADER_BYTES;
        Some(Self { kind, flags, payload: start..start + length })
    }

    /// Returns the position of the payload without padding and priority, or `None` if the frame is too short for them.
    fn fragment(&self, buffer: &[u8]) -> Option<Range<usize>> {
        let Range { mut start, mut end } = self.payload;
        if self.kind == HEADERS && self.flags & PADDED != 0 {
            end = end.checked_sub(usize::from(*buffer.get(start)?))?;
            start += 1;
        }
        if self.kind == HEADERS && self.flags & PRIORITY != 0 {
            start += PRIORITY_BYTES;
        }
        (start <= end).then_some(start..end)
    }
}

/// Returns the positions of the fragments of the header block whose first frame is at `start`, or `None` if the block
/// is incomplete. The list is empty for a block that is malformed or too large.
fn block_fragments(buffer: &[u8], start: usize) -> Option<Vec<Range<usize>>> {
    let mut fragments = Vec::new();
    let mut offset = start;
    while fragments.len() < MAX_BLOCK_FRAMES {
        let frame = Frame::parse(buffer, offset)?;
        let expected_kind = if fragments.is_empty() { HEADERS } else { CONTINUATION };
        offset = frame.payload.end;
        if frame.kind != expected_kind || offset - start > MAX_BLOCK_BYTES {
            break;
        }
        if offset > buffer.len() {
            return None;
        }
        let Some(fragment) = frame.fragment(buffer) else { break };
        fragments.push(fragment);
        if frame.flags & END_HEADERS != 0 {
            return Some(fragments);
        }
    }
    Some(Vec::new())
}

/// Rewrites the authority of a header block, which may span several fragments.
fn rewrite_fragments(buffer: &mut [u8], fragments: &[Range<usize>]) {
    let mut block = Vec::new();
    for fragment in fragments {
        block.extend_from_slice(&buffer[fragment.clone()]);
    }
    let Some(authority) = (Fields { block: &block, offset: 0 }).find_authority() else { return };
    let Some(replacement) = authority.replacement() else { return };
    let positions = fragments.iter().cloned().flatten().skip(authority.offset);
    for (position, byte) in positions.zip(replacement) {
        buffer[position] = byte;
    }
}

/// Reader of a header block (RFC 7541, sections 5 and 6). Its methods return `None` at the end of the block.
struct Fields<'a> {
    block: &'a [u8],
    offset: usize,
}

impl<'a> Fields<'a> {
    /// Returns the first literal value of `:authority`.
    fn find_authority(mut self) -> Option<Literal<'a>> {
        loop {
            let (prefix_bits, has_value) = match self.block.get(self.offset)? {
                0x80.. => (7, false),     // indexed field
                0x40..0x80 => (6, true),  // literal that is added to the table
                0x20..0x40 => (5, false), // new size of the table
                0x00..0x20 => (4, true),  // other literal
            };
            let index = self.integer(prefix_bits)?;
            if !has_value {
                continue;
            }
            let is_authority = if index == 0 { self.literal()?.is_authority_name() } else { index == AUTHORITY_INDEX };
            let value = self.literal()?;
            if is_authority {
                return Some(value);
            }
        }
    }

    fn byte(&mut self) -> Option<usize> {
        let byte = *self.block.get(self.offset)?;
        self.offset += 1;
        Some(byte.into())
    }

    /// Reads an integer of at most five bytes.
    fn integer(&mut self, prefix_bits: u32) -> Option<usize> {
        let prefix_max = (1 << prefix_bits) - 1;
        let mut value = self.byte()? & prefix_max;
        if value < prefix_max {
            return Some(value);
        }
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value += (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn literal(&mut self) -> Option<Literal<'a>> {
        let is_huffman = *self.block.get(self.offset)? >= 0x80;
        let length = self.integer(7)?;
        let offset = self.offset;
        self.offset += length;
        Some(Literal { encoded: self.block.get(offset..self.offset)?, offset, is_huffman })
    }
}

/// A string in a header block.
struct Literal<'a> {
    encoded: &'a [u8],
    /// Offset of the encoded bytes in the block.
    offset: usize,
    is_huffman: bool,
}

impl Literal<'_> {
    /// Returns `None` if the encoded string is invalid or longer than `max_bytes`.
    fn decode(&self, max_bytes: usize) -> Option<Vec<u8>> {
        if self.encoded.len() > max_bytes {
            return None;
        }
        if !self.is_huffman {
            return Some(self.encoded.to_vec());
        }
        let mut text = Vec::new();
        httlib_huffman::decode(self.encoded, &mut text, DecoderSpeed::OneBit).ok()?;
        Some(text)
    }

    fn is_authority_name(&self) -> bool {
        self.decode(AUTHORITY.len()).is_some_and(|name| name == AUTHORITY)
    }

    /// Returns as many encoded bytes with `+` in place of `|`, or `None` if the string stays unchanged.
    fn replacement(&self) -> Option<Vec<u8>> {
        let text = self.decode(MAX_AUTHORITY_BYTES).filter(|text| text.contains(&b'|'))?;
        let text: Vec<u8> = text.into_iter().map(|byte| if byte == b'|' { b'+' } else { byte }).collect();
        if !self.is_huffman {
            return Some(text);
        }
        let mut encoded = Vec::new();
        httlib_huffman::encode(&text, &mut encoded).ok()?;
        (encoded.len() == self.encoded.len()).then_some(encoded)
    }
}

#[cfg(test)]
mod tests;

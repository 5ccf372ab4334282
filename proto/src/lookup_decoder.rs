//! Decodes the requests of LookupRoute and LookupPDRoute, which can have more than 100,000 token ids or hashes.
//!
//! The decoder reads these repeated fields itself, and leaves all other fields to the generated code. It works in parts,
//! between which the caller can yield to other tasks.

use crate::codec::Received;
use crate::inferencecache::{LookupPdRouteRequest, LookupRouteRequest};
use bytes::Bytes;
use prefixd_index::fingerprint::MAX_MEDIA;
use prefixd_index::limits::{MAX_CHAIN_BLOCKS, MAX_LOOKUP_TOKENS};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint};
use prost::{DecodeError, Message};
use std::convert::identity;

/// Number of steps in a part, which takes up to about 100 µs. A step decodes one field or some packed values.
const PART_STEPS: usize = 1_024;
/// Maximum number of block hashes that are kept. This bounds the memory, because a hash of 2 encoded bytes takes 16
/// bytes when decoded.
const MAX_HASHES: usize = 2 * MAX_CHAIN_BLOCKS;
/// Bytes of packed values that are decoded at once: one for each bit of a `u64`.
const WINDOW_BYTES: usize = 64;

const BLOCK_HASHES_FIELD: u32 = 7;
const TOKEN_COUNTS_FIELD: u32 = 8;
const TOKEN_IDS_FIELD: u32 = 9;
const PD_TOKEN_IDS_FIELD: u32 = 101;
/// The encoded key before each block hash, which is by far the most frequent key.
const BLOCK_HASH_KEY: u8 = (BLOCK_HASHES_FIELD as u8) << 3 | WireType::LengthDelimited as u8;

/// A request as the server receives it, for a [`LookupDecoder`].
#[derive(Debug)]
pub struct EncodedLookup(pub Bytes);

impl Received for EncodedLookup {
    fn decode(message: Bytes) -> Result<Self, DecodeError> {
        Ok(Self(message))
    }
}

/// A request that a [`LookupDecoder`] can decode from bytes with the lifetime `'a`.
pub trait Lookup<'a>: Default {
    /// Numbers of the fields that pack any number of integers.
    const PACKED_FIELDS: &'static [u32];

    /// Decodes the first few `values`, which belong to one of the packed fields, and advances `values`.
    ///
    /// # Errors
    /// A value is not a valid varint.
    fn merge_packed(&mut self, number: u32, values: &mut &[u8]) -> Result<(), DecodeError>;

    /// Decodes the value of any other field from the start of `rest`, and advances `rest`.
    ///
    /// # Errors
    /// The value is truncated, or invalid for the field.
    fn merge_other(&mut self, number: u32, wire_type: WireType, rest: &mut &'a [u8]) -> Result<(), DecodeError>;

    /// Drops the values that exceed the limits of a lookup, but keeps enough to show that there were too many.
    fn drop_excess(&mut self);
}

/// A LookupRoute request that borrows its hashes. The generated type would count a reference for each hash.
#[derive(Debug, Default)]
pub struct RouteLookup<'a> {
    /// The field `block_hashes`.
    pub block_hashes: Vec<&'a [u8]>,
    /// All other fields.
    pub message: LookupRouteRequest,
}

impl<'a> Lookup<'a> for RouteLookup<'a> {
    const PACKED_FIELDS: &'static [u32] = &[TOKEN_COUNTS_FIELD, TOKEN_IDS_FIELD];

    fn merge_packed(&mut self, number: u32, values: &mut &[u8]) -> Result<(), DecodeError> {
        if number == TOKEN_IDS_FIELD {
            decode_packed(values, &mut self.message.token_ids, identity)
        } else {
            decode_packed(values, &mut self.message.block_token_counts, u32::cast_signed)
        }
    }

    #[inline]
    fn merge_other(&mut self, number: u32, wire_type: WireType, rest: &mut &'a [u8]) -> Result<(), DecodeError> {
        if number == BLOCK_HASHES_FIELD
            && let Some(hash) = take_delimited(wire_type, rest)
        {
            self.block_hashes.push(hash);
            return Ok(());
        }
        self.message.merge_field(number, wire_type, rest, DecodeContext::default())
    }

    fn drop_excess(&mut self) {
        self.message.token_ids.truncate(MAX_LOOKUP_TOKENS + 1);
        self.message.media.truncate(MAX_MEDIA + 1);
        // A chain that is too long gets no hint, because its two lists then differ in length.
        let counts = &mut self.message.block_token_counts;
        if self.block_hashes.len().max(counts.len()) > MAX_HASHES {
            self.block_hashes.resize(MAX_HASHES + 1, &[]);
            counts.clear();
        }
    }
}

impl Lookup<'_> for LookupPdRouteRequest {
    const PACKED_FIELDS: &'static [u32] = &[PD_TOKEN_IDS_FIELD];

    fn merge_packed(&mut self, _: u32, values: &mut &[u8]) -> Result<(), DecodeError> {
        decode_packed(values, &mut self.token_ids, identity)
    }

    fn merge_other(&mut self, number: u32, wire_type: WireType, rest: &mut &[u8]) -> Result<(), DecodeError> {
        self.merge_field(number, wire_type, rest, DecodeContext::default())
    }

    fn drop_excess(&mut self) {
        self.token_ids.truncate(MAX_LOOKUP_TOKENS + 1);
    }
}

/// Decodes a request in parts.
#[derive(Debug, Default)]
pub struct LookupDecoder<'a, L> {
    decoded: L,
    /// Number of the latest packed field.
    packed_number: u32,
    /// The values of that field that aren't decoded yet.
    packed_values: &'a [u8],
    /// The fields after it.
    rest: &'a [u8],
}

impl<'a, L: Lookup<'a>> LookupDecoder<'a, L> {
    /// Creates a decoder for a whole message.
    pub fn new(encoded: &'a [u8]) -> Self {
        Self { rest: encoded, ..Self::default() }
    }

    /// Decodes all remaining parts.
    ///
    /// # Errors
    /// The bytes are not a valid message of this type.
    pub fn finish(mut self) -> Result<L, DecodeError> {
        while self.decode_part()? {}
        Ok(self.decoded)
    }

    /// Decodes the next part. Returns false once the message is complete.
    ///
    /// # Errors
    /// The bytes are not a valid message of this type.
    pub fn decode_part(&mut self) -> Result<bool, DecodeError> {
        for _ in 0..PART_STEPS {
            if !self.packed_values.is_empty() {
                self.decoded.merge_packed(self.packed_number, &mut self.packed_values)?;
            } else if !self.rest.is_empty() {
                self.decode_field()?;
            } else {
                break;
            }
        }
        self.decoded.drop_excess();
        Ok(!self.packed_values.is_empty() || !self.rest.is_empty())
    }

    /// Decodes the next field. The values of a packed field are left to the following steps.
    fn decode_field(&mut self) -> Result<(), DecodeError> {
        let (number, wire_type) = match self.rest {
            [BLOCK_HASH_KEY, value @ ..] => {
                self.rest = value;
                (BLOCK_HASHES_FIELD, WireType::LengthDelimited)
            }
            _ => decode_key(&mut self.rest)?,
        };
        if L::PACKED_FIELDS.contains(&number)
            && let Some(values) = take_delimited(wire_type, &mut self.rest)
        {
            self.packed_number = number;
            self.packed_values = values;
            return Ok(());
        }
        self.decoded.merge_other(number, wire_type, &mut self.rest)
    }
}

/// Takes a length-delimited value from `rest`. Takes nothing if the value has another type or is truncated, so that the
/// generated code can decode or reject it.
#[inline(always)]
fn take_delimited<'a>(wire_type: WireType, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    if wire_type != WireType::LengthDelimited {
        return None;
    }
    let mut after = *rest;
    let length = decode_small(&mut after).ok()?;
    let value = after.split_off(..usize::try_from(length).ok()?)?;
    *rest = after;
    Some(value)
}

/// Decodes any varint, and is fastest for a value below 128.
#[inline(always)]
fn decode_small(bytes: &mut &[u8]) -> Result<u64, DecodeError> {
    if let [value @ ..0x80, after @ ..] = *bytes {
        *bytes = after;
        return Ok(u64::from(*value));
    }
    decode_varint(bytes)
}

/// Decodes the first few [varints](https://protobuf.dev/programming-guides/encoding/#varints) of a packed field, and
/// appends their low 32 bits to `values`.
///
/// The lengths of token ids are unpredictable. To avoid a branch for each length, the function first finds the ends of
/// all values in a window, and then reads four bytes at the start of each value.
fn decode_packed<T>(bytes: &mut &[u8], values: &mut Vec<T>, convert: impl Fn(u32) -> T) -> Result<(), DecodeError> {
    if let Some(window) = bytes.first_chunk::<{ WINDOW_BYTES + 4 }>()
        && let Some(ends) = ends_of_short_varints(&window[..WINDOW_BYTES])
    {
        let mut starts = (ends << 1) | 1;
        let mut words = [0; WINDOW_BYTES];
        let words = &mut words[..ends.count_ones() as usize];
        for word in words.iter_mut() {
            let start = starts.trailing_zeros() as usize;
            *word = u32::from_le_bytes(std::array::from_fn(|offset| window[start + offset]));
            starts &= starts - 1;
        }
        values.extend(words.iter().map(|word| convert(first_varint(*word))));
        *bytes = &bytes[WINDOW_BYTES - ends.leading_zeros() as usize..];
    } else {
        values.push(convert(decode_small(bytes)? as u32));
    }
    Ok(())
}

/// Returns one bit for each byte of a window, which is set if a varint ends there; `None` if a varint is longer than
/// four bytes.
#[inline(always)]
fn ends_of_short_varints(window: &[u8]) -> Option<u64> {
    const HIGH_BITS: u64 = 0x8080_8080_8080_8080;
    /// Multiplying by this number collects the high bits of all eight bytes in the highest byte.
    const COLLECT: u64 = 0x0002_0408_1020_4081;
    let mut continues = 0;
    for (number, eight) in window.as_chunks().0.iter().enumerate() {
        let high_bits = u64::from_le_bytes(*eight) & HIGH_BITS;
        continues |= (high_bits.wrapping_mul(COLLECT) >> 56) << (8 * number);
    }
    let four_in_a_row = continues & (continues >> 1) & (continues >> 2) & (continues >> 3);
    (four_in_a_row == 0).then_some(!continues)
}

/// Decodes the varint at the start of four little-endian bytes. It must end within these bytes.
#[inline(always)]
fn first_varint(word: u32) -> u32 {
    let ends = !word & 0x8080_8080;
    let bits_up_to_first_end = ends ^ (ends - 1);
    let varint = word & bits_up_to_first_end;
    // Joins the low seven bits of each byte.
    (varint & 0x7f) | ((varint & 0x7f00) >> 1) | ((varint & 0x7f_0000) >> 2) | ((varint & 0x7f00_0000) >> 3)
}

#[cfg(test)]
mod tests;

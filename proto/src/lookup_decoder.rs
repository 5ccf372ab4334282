//! Decoding of LookupRoute messages. A long message may have more than 100,000 hashes and take milliseconds to decode.
//! It is decoded in parts, between which the caller can yield to other tasks.

use crate::codec::Received;
use crate::inferencecache::LookupRouteRequest;
use bytes::Bytes;
use prefixd_index::limits::MAX_CHAIN_BLOCKS;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint};
use prost::{DecodeError, Message};

/// Size from which a message is decoded in parts.
const LONG_BYTES: usize = 16 << 10;
/// Number of steps in a part, which takes tens of microseconds. A *step* decodes one field or one packed value.
const PART_STEPS: usize = 1_024;
/// Maximum number of fields that are decoded; further fields are ignored. This bounds the memory, because a hash of 2
/// encoded bytes takes 32 bytes when decoded. It allows a hash and a token count for each block of the longest chain,
/// and 64 other fields.
const MAX_FIELDS: usize = 2 * MAX_CHAIN_BLOCKS + 64;
/// Number of the field `block_token_counts`.
const TOKEN_COUNTS_FIELD: u32 = 8;
/// Number of the field `token_ids`.
const TOKEN_IDS_FIELD: u32 = 9;
/// The fields that pack any number of values.
const PACKED_FIELDS: [u32; 2] = [TOKEN_COUNTS_FIELD, TOKEN_IDS_FIELD];

/// LookupRoute message as the server receives it.
#[derive(Debug)]
pub enum ReceivedLookup {
    /// A decoded message.
    Short(LookupRouteRequest),
    /// A message that is still to be decoded.
    Long(LookupDecoder),
}

impl Received for ReceivedLookup {
    fn decode(message: Bytes) -> Result<Self, DecodeError> {
        if message.len() < LONG_BYTES {
            <LookupRouteRequest as Message>::decode(message).map(Self::Short)
        } else {
            Ok(Self::Long(LookupDecoder::new(message)))
        }
    }
}

/// Decodes a message in parts.
#[derive(Debug)]
pub struct LookupDecoder {
    decoded: LookupRouteRequest,
    /// The fields that aren't decoded yet.
    rest: Bytes,
    /// The latest packed field. Once its values run out, decoding continues with `rest`.
    packed: Option<PackedField>,
    fields_left: usize,
}

#[derive(Debug)]
struct PackedField {
    number: u32,
    /// The values that aren't decoded yet.
    values: Bytes,
}

impl LookupDecoder {
    fn new(message: Bytes) -> Self {
        Self { decoded: LookupRouteRequest::default(), rest: message, packed: None, fields_left: MAX_FIELDS }
    }

    /// Returns the number of bytes that aren't decoded yet.
    pub fn remaining_bytes(&self) -> usize {
        self.rest.len() + self.packed.as_ref().map_or(0, |packed| packed.values.len())
    }

    /// Decodes the next part. Returns the message after the last part, and must not be called again then.
    ///
    /// # Errors
    /// The bytes are not a valid message of this type.
    pub fn decode_part(&mut self) -> Result<Option<LookupRouteRequest>, DecodeError> {
        for _ in 0..PART_STEPS {
            if let Some(PackedField { number, values }) = &mut self.packed
                && !values.is_empty()
            {
                self.decoded.merge_field(*number, WireType::Varint, values, DecodeContext::default())?;
            } else if self.rest.is_empty() || self.fields_left == 0 {
                return Ok(Some(std::mem::take(&mut self.decoded)));
            } else {
                self.fields_left -= 1;
                self.decode_field()?;
            }
        }
        Ok(None)
    }

    /// Decodes the next field. A packed field is only moved to `self.packed`, so that its values count as steps.
    fn decode_field(&mut self) -> Result<(), DecodeError> {
        let (number, wire_type) = decode_key(&mut self.rest)?;
        if wire_type == WireType::LengthDelimited && PACKED_FIELDS.contains(&number) {
            let mut values = self.rest.clone();
            let length = usize::try_from(decode_varint(&mut values)?).unwrap_or(usize::MAX);
            // For a truncated field, prost returns the error below.
            if length <= values.len() {
                self.rest = values.split_off(length);
                self.packed = Some(PackedField { number, values });
                return Ok(());
            }
        }
        self.decoded.merge_field(number, wire_type, &mut self.rest, DecodeContext::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the decoded message and the number of parts.
    fn decode(message: Bytes) -> Result<(LookupRouteRequest, usize), DecodeError> {
        let mut decoder = LookupDecoder::new(message);
        let mut parts = 1;
        loop {
            if let Some(message) = decoder.decode_part()? {
                return Ok((message, parts));
            }
            parts += 1;
        }
    }

    fn lookup(blocks: usize) -> LookupRouteRequest {
        LookupRouteRequest {
            model_id: "m".into(),
            block_hashes: (0..blocks).map(|block| block.to_be_bytes().to_vec().into()).collect(),
            block_token_counts: (0..blocks as i32).map(|count| count - 5).collect(),
            token_ids: vec![1, u32::MAX],
            adapter_id: "a".into(),
            ..Default::default()
        }
    }

    #[test]
    fn decodes_in_parts_what_the_generated_code_decodes_at_once() {
        for blocks in [0, 1, 5_000] {
            let message = lookup(blocks);
            let (decoded, parts) = decode(message.encode_to_vec().into()).unwrap();
            assert_eq!(decoded, message);
            assert!(parts >= 2 * blocks / PART_STEPS, "{parts}");
        }
    }

    #[test]
    fn reads_only_the_first_fields() {
        let (decoded, _) = decode(lookup(MAX_FIELDS).encode_to_vec().into()).unwrap();
        assert_eq!(decoded.block_hashes.len(), MAX_FIELDS - 1, "model_id is the first field");
        assert!(decoded.block_token_counts.is_empty());
    }

    #[test]
    fn rejects_what_the_generated_code_rejects() {
        let encoded = Bytes::from(lookup(20).encode_to_vec());
        for end in 0..encoded.len() {
            let cut = encoded.slice(..end);
            let expected = <LookupRouteRequest as Message>::decode(cut.clone()).ok();
            assert_eq!(decode(cut).ok().map(|(message, _)| message), expected, "{end}");
        }
    }
}

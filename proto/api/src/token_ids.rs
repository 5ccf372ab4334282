//! Encodes the token ids of a lookup in three bytes each. Protobuf allows padded varints, and a fixed length needs no
//! branch, which makes the encoding several times as fast.

use crate::inferencecache::LookupRouteRequest;
use bytes::BufMut;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use std::any::Any;

/// Number of the field `token_ids`.
const FIELD: u32 = 9;
const VARINT_BYTES: usize = 3;
/// Bits of an id in each byte of a varint.
const BITS_PER_BYTE: usize = 7;
/// Set in each byte of a varint but the last.
const CONTINUES: u8 = 0x80;
/// Number of ids that are encoded on the stack before they are copied.
const PART_IDS: usize = 1_024;

/// Token ids that fit into [`VARINT_BYTES`].
pub(crate) struct PaddedTokenIds(Vec<u32>);

impl PaddedTokenIds {
    /// Takes the token ids out of a message, if it is a lookup whose ids all fit.
    pub(crate) fn take(message: &mut dyn Any) -> Option<Self> {
        let ids = &mut message.downcast_mut::<LookupRouteRequest>()?.token_ids;
        let all_bits = ids.iter().fold(0, |bits, id| bits | id);
        let fits = all_bits >> (BITS_PER_BYTE * VARINT_BYTES) == 0;
        (fits && !ids.is_empty()).then(|| Self(std::mem::take(ids)))
    }

    /// Size of the field.
    pub(crate) fn encoded_len(&self) -> usize {
        let bytes = VARINT_BYTES * self.0.len();
        key_len(FIELD) + encoded_len_varint(bytes as u64) + bytes
    }

    /// Appends the field to a message.
    pub(crate) fn encode(&self, buf: &mut impl BufMut) {
        encode_key(FIELD, WireType::LengthDelimited, buf);
        encode_varint((VARINT_BYTES * self.0.len()) as u64, buf);
        let mut varints = [[0; VARINT_BYTES]; PART_IDS];
        for part in self.0.chunks(PART_IDS) {
            for (varint, &id) in varints.iter_mut().zip(part) {
                let [low, middle, high] = [id, id >> BITS_PER_BYTE, id >> (2 * BITS_PER_BYTE)].map(|bits| bits as u8);
                *varint = [low | CONTINUES, middle | CONTINUES, high];
            }
            buf.put_slice(varints[..part.len()].as_flattened());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;

    #[test]
    fn any_decoder_reads_the_ids_and_larger_ids_stay_in_the_message() {
        let token_ids: Vec<u32> = [0, 127, 128, 16_383, 16_384, (1 << 21) - 1].repeat(400);
        let lookup = LookupRouteRequest { model_id: "m".into(), token_ids, ..Default::default() };
        let mut rest = lookup.clone();
        let ids = PaddedTokenIds::take(&mut rest).unwrap();
        let mut encoded = rest.encode_to_vec();
        ids.encode(&mut encoded);
        assert_eq!(encoded.len(), rest.encoded_len() + ids.encoded_len());
        assert_eq!(LookupRouteRequest::decode(&*encoded).unwrap(), lookup);

        let mut large = LookupRouteRequest { token_ids: vec![1, 1 << 21], ..Default::default() };
        assert!(PaddedTokenIds::take(&mut large).is_none() && large.token_ids.len() == 2);
    }
}

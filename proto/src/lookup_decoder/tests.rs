//! Compares the decoder with the generated code, and checks its limits.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use prost::encoding::encode_varint;

fn decode_route(encoded: &[u8]) -> Option<LookupRouteRequest> {
    let RouteLookup { block_hashes, message } = LookupDecoder::new(encoded).finish().ok()?;
    let block_hashes = block_hashes.into_iter().map(Bytes::copy_from_slice).collect();
    Some(LookupRouteRequest { block_hashes, ..message })
}

/// Encodes a varint with `padding` unnecessary bytes.
fn varint(value: u64, padding: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_varint(value, &mut bytes);
    for _ in 0..padding {
        *bytes.last_mut().unwrap() |= 0x80;
        bytes.push(0);
    }
    bytes
}

fn field(number: u32, wire_type: WireType, value: &[u8], padding: usize) -> Vec<u8> {
    let mut bytes = varint(u64::from(number << 3) | wire_type as u64, padding);
    if wire_type == WireType::LengthDelimited {
        bytes.extend(varint(value.len() as u64, padding));
    }
    bytes.extend(value);
    bytes
}

fn any_padding() -> impl Strategy<Value = usize> {
    prop_oneof![100 => Just(0), 1 => 1..10usize]
}

/// Varints of all lengths. A few are overlong, or exceed the ten bytes that are allowed.
fn any_varint() -> impl Strategy<Value = Vec<u8>> {
    // Most have at most 28 bits, so that whole windows are decoded at once.
    let shift = prop_oneof![20 => 36..64u32, 1 => 0..36u32];
    (any::<u64>(), shift, any_padding()).prop_map(|(bits, shift, padding)| varint(bits >> shift, padding))
}

/// A packed field, an unpacked value, or a field whose last value may be cut.
fn any_field() -> impl Strategy<Value = Vec<u8>> {
    const UNKNOWN_FIELD: u32 = 999;
    let numbers = vec![BLOCK_HASHES_FIELD, TOKEN_COUNTS_FIELD, TOKEN_IDS_FIELD, PD_TOKEN_IDS_FIELD, UNKNOWN_FIELD];
    let value = prop_oneof![
        6 => vec(any_varint(), 0..2 * WINDOW_BYTES).prop_map(|values| (WireType::LengthDelimited, values.concat())),
        3 => any_varint().prop_map(|value| (WireType::Varint, value)),
        1 => vec(any::<u8>(), 0..12).prop_map(|bytes| (WireType::LengthDelimited, bytes)),
    ];
    (select(numbers), value, any_padding())
        .prop_map(|(number, (wire_type, value), padding)| field(number, wire_type, &value, padding))
}

proptest! {
    #![proptest_config(prefixd_test_seeds::proptest_config(1_024))]

    #[test]
    fn accepts_and_rejects_like_the_generated_code(fields in vec(any_field(), 0..6), cut in any::<Index>()) {
        let whole = fields.concat();
        let truncated = &whole[..cut.index(whole.len() + 1)];
        for encoded in [&whole[..], truncated] {
            prop_assert_eq!(decode_route(encoded), Message::decode(encoded).ok());
            let pd_route: Option<LookupPdRouteRequest> = LookupDecoder::new(encoded).finish().ok();
            prop_assert_eq!(pd_route, Message::decode(encoded).ok());
        }
    }
}

fn lookup(blocks: usize) -> LookupRouteRequest {
    LookupRouteRequest {
        model_id: "m".into(),
        block_hashes: (0..blocks).map(|block| block.to_be_bytes().to_vec().into()).collect(),
        block_token_counts: (0..blocks as i32).map(|count| count - 5).collect(),
        adapter_id: "a".into(),
        ..Default::default()
    }
}

#[test]
fn a_long_message_takes_several_parts() {
    let token_ids = (0..5 * PART_STEPS * WINDOW_BYTES).map(|id| id as u32).collect();
    for message in [lookup(5 * PART_STEPS), LookupRouteRequest { token_ids, ..lookup(0) }] {
        let encoded = message.encode_to_vec();
        let mut decoder = LookupDecoder::<RouteLookup<'_>>::new(&encoded);
        for _ in 0..5 {
            assert!(decoder.decode_part().unwrap());
        }
        assert_eq!(decode_route(&encoded), Some(message));
    }
}

#[test]
fn drops_excess_token_ids_and_media_but_no_other_field() {
    let media = vec![Default::default(); 2 * MAX_MEDIA];
    let token_ids = vec![1; MAX_LOOKUP_TOKENS + 100];
    let mut message = LookupRouteRequest { token_ids, media, count_gpu_tokens: true, ..lookup(MAX_HASHES) };
    let decoded = decode_route(&message.encode_to_vec());
    message.token_ids.truncate(MAX_LOOKUP_TOKENS + 1);
    message.media.truncate(MAX_MEDIA + 1);
    assert!(decoded == Some(message));
}

#[test]
fn a_chain_that_is_too_long_never_has_lists_of_equal_length() {
    for (more_hashes, more_counts) in [(1, 1), (100, 0), (100, 1), (0, 100)] {
        let block_token_counts = vec![16; MAX_HASHES + more_counts];
        let encoded = LookupRouteRequest { block_token_counts, ..lookup(MAX_HASHES + more_hashes) }.encode_to_vec();
        let decoded = decode_route(&encoded).unwrap();
        assert_eq!((decoded.block_hashes.len(), decoded.block_token_counts.len()), (MAX_HASHES + 1, 0));
    }
}

//! The rewriting of `:authority`, in all encodings and with hostile input.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;

const DATA: u8 = 0x0;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
}

/// Encodes a string of fewer than 255 bytes.
fn literal(text: &[u8], is_huffman: bool) -> Vec<u8> {
    let mut encoded = text.to_vec();
    if is_huffman {
        encoded.clear();
        httlib_huffman::encode(text, &mut encoded).unwrap();
    }
    let length = u8::try_from(encoded.len()).unwrap();
    let mut prefix = if length < 127 { vec![length] } else { vec![127, length - 127] };
    prefix[0] |= u8::from(is_huffman) << 7;
    [prefix, encoded].concat()
}

/// Returns the bytes that are released when the frames arrive in pieces.
fn released(frames: &[u8], piece_bytes: usize) -> Vec<u8> {
    let mut rewriter = Rewriter { checked_bytes: 0 };
    let mut buffer = BytesMut::new();
    let mut output = Vec::new();
    for piece in frames.chunks(piece_bytes) {
        buffer.extend_from_slice(piece);
        output.extend(rewriter.decode(&mut buffer).unwrap().unwrap_or_default());
    }
    assert_eq!(output.len() + buffer.len(), frames.len());
    output
}

proptest! {
    #![proptest_config(prefixd_test_seeds::proptest_config(256))]
    #[test]
    fn changes_only_the_authority(
        authority in "[a-z0-9.|-]{0,180}",
        representation in prop::sample::select(vec![0x00u8, 0x01, 0x10, 0x11, 0x40, 0x41]),
        is_huffman: bool,
        padding in prop::option::of(any::<u8>()),
        has_priority: bool,
        split: prop::sample::Index,
        piece_bytes in 1..500usize,
    ) {
        let requests = |authority: &str| {
            // A new size of the table, an indexed method, and a literal path.
            let mut block = vec![0x3f, 0xe1, 0x1f, 0x83, 0x44];
            block.extend(literal(b"/a|b", is_huffman));
            block.push(representation);
            if representation & 1 == 0 {
                block.extend(literal(AUTHORITY, is_huffman));
            }
            block.extend(literal(authority.as_bytes(), is_huffman));
            let (first, second) = block.split_at(split.index(block.len()));
            let mut payload = first.to_vec();
            let mut flags = 0;
            if has_priority {
                flags |= PRIORITY;
                payload = [vec![b'|'; PRIORITY_BYTES], payload].concat();
            }
            if let Some(padding) = padding {
                flags |= PADDED;
                payload = [vec![padding], payload, vec![0; padding.into()]].concat();
            }
            let body = frame(DATA, 0, &frame(HEADERS, END_HEADERS, b"\x41\x01|"));
            [frame(HEADERS, flags, &payload), frame(CONTINUATION, END_HEADERS, second), body].concat().repeat(2)
        };
        prop_assert_eq!(released(&requests(&authority), piece_bytes), requests(&authority.replace('|', "+")));
    }

    #[test]
    fn releases_malformed_frames(
        parts in vec((prop::sample::select(vec![HEADERS, CONTINUATION]), any::<u8>(), vec(any::<u8>(), 0..40)), 0..30),
        piece_bytes in 1..100usize,
    ) {
        let mut frames = Vec::new();
        for (kind, flags, payload) in parts {
            frames.extend(frame(kind, flags, &payload));
            if flags & END_HEADERS != 0 {
                let huffman_authority = [vec![0x41, 0x80 | payload.len() as u8], payload].concat();
                frames.extend(frame(HEADERS, END_HEADERS, &huffman_authority));
            }
        }
        frames.extend(frame(DATA, 0, &[]));
        prop_assert_eq!(released(&frames, piece_bytes).len(), frames.len());
    }
}

#[test]
fn does_not_hold_back_an_endless_header_block() {
    let many_frames = [frame(HEADERS, 0, &[]), frame(CONTINUATION, 0, &[]).repeat(MAX_BLOCK_FRAMES)].concat();
    assert_eq!(released(&many_frames, 1), many_frames);
    let large_frame = frame(HEADERS, END_HEADERS, &vec![0; MAX_BLOCK_BYTES]);
    assert_eq!(released(&large_frame[..100], 1), large_frame[..100]);
}

//! Decodes commands of the log from any bytes: directly, and as bodies of envelopes with a valid checksum. Checks that
//! decoded commands don't change when they are encoded and decoded again, and that two indexes apply them with the same
//! result.

use prefixd_index::Index;
use prefixd_index::command::StampedCommand;
use prefixd_raft::{decode_command, encode_command};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of commands in one input.
const MAX_COMMANDS: u64 = 16;

/// Returns a valid envelope with this body.
fn envelope(body: &[u8]) -> Vec<u8> {
    let mut bytes = b"PXCM".to_vec();
    bytes.extend_from_slice(&1u16.to_le_bytes());
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(body);
    let checksum = xxh3_64(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Tests one input, which contains bodies after their lengths.
pub fn run(mut data: &[u8]) {
    if let Err(error) = decode_command(data) {
        assert!(!error.to_string().is_empty());
    }
    let (mut one, mut other) = (Index::new(1), Index::new(2));
    for at in 1..=MAX_COMMANDS {
        let Some((length, rest)) = data.split_first_chunk::<2>() else { break };
        let (body, rest) = rest.split_at(usize::from(u16::from_be_bytes(*length)).min(rest.len()));
        data = rest;
        if let Ok(command) = decode_command(&envelope(body)) {
            apply(at, &command, &mut one, &mut other);
        }
    }
}

fn apply(at: u64, command: &StampedCommand, one: &mut Index, other: &mut Index) {
    // Compares bytes, because a command can contain NaN, which is not equal to itself.
    let encoded = encode_command(command).expect("a decoded command can be encoded");
    let again = decode_command(&encoded).expect("an encoded command can be decoded");
    assert_eq!(encode_command(&again).expect("a decoded command can be encoded"), encoded);
    assert_eq!(format!("{:?}", one.apply(at, command)), format!("{:?}", other.apply(at, command)));
    assert_eq!((one.digest(), one.totals()), (other.digest(), other.totals()));
}

//! Encoding of log entries and forwarded commands.
//!
//! The body of a log record is one *envelope* of [`codec`]: a value with a magic number, a version and a checksum. The
//! magic number distinguishes commands, memberships and blank entries.
//!
//! Functions that serve openraft's storage traits wrap their typed errors in the `io::Error` that the traits require.

mod stored_command;

use crate::types::{Entry, MemberNode, Membership, Payload, Proposal, log_id};
use openraft::error::NodeNotFound;
use prefixd_index::command::{Command, StampedCommand};
use prefixd_storage::codec::{self, CodecError};
use prefixd_storage::{LogPos, LogRecord};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use stored_command::StoredCommand;

/// Highest feature level (the cluster-wide version of the commands) that this release reads and writes. A new cluster
/// has level 1. Levels 2 and 3 occur in the data and the backups of earlier releases, and mean the same as level 1.
pub const FEATURE_MAX: u32 = 3;
const COMMAND_MAGIC: [u8; 4] = *b"PXCM";
/// Marks [`StoredMembers`] in the log, and [`ManifestMembers`] in a manifest. The location determines the layout.
const MEMBERSHIP_MAGIC: [u8; 4] = *b"PXMB";
const BLANK_MAGIC: [u8; 4] = *b"PXBL";
const FORWARD_MAGIC: [u8; 4] = *b"PXFW";
/// Version of all envelopes of this module.
const VERSION: u16 = 1;
const READABLE_VERSIONS: RangeInclusive<u16> = VERSION..=VERSION;
/// Maximum size of an encoded command: the largest message of the gRPC port, and what the log adds to it.
pub(crate) const MAX_COMMAND_BYTES: usize = 32 << 20;

#[derive(Debug, thiserror::Error)]
enum PayloadError {
    #[error("the magic number is not that of a command, a membership or a blank entry")]
    UnknownMagic,
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("a stored membership is invalid: {0}")]
    Membership(#[from] NodeNotFound<u64>),
}

#[derive(Debug, thiserror::Error)]
#[error("log record {} of term {}: {source}", pos.index, pos.term)]
struct InvalidRecord {
    pos: LogPos,
    source: PayloadError,
}

/// The stored form of a [`StampedCommand`].
#[derive(Serialize, Deserialize)]
struct StoredStampedCommand<'a> {
    stamp_us: u64,
    command: StoredCommand<'a>,
}

/// A membership as stored in the manifest of a snapshot.
#[derive(Serialize, Deserialize)]
struct ManifestMembers {
    /// The log entry that set the membership.
    at: Option<LogPos>,
    members: StoredMembers,
}

/// A membership as stored in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredMembers {
    /// Ids of the voters; two sets during a joint change.
    configs: Vec<BTreeSet<u64>>,
    /// All members, learners included.
    nodes: BTreeMap<u64, MemberNode>,
}

impl StoredMembers {
    fn new(membership: &Membership) -> Self {
        Self {
            configs: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        }
    }

    fn into_membership(self) -> Result<Membership, PayloadError> {
        Ok(Membership::new(self.configs, self.nodes)?)
    }
}

fn invalid_data(error: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Encodes a command for the log.
///
/// # Errors
/// The command is larger than 32 MiB.
pub fn encode_command(stamped: &StampedCommand) -> Result<Arc<[u8]>, CodecError> {
    let stored = StoredStampedCommand { stamp_us: stamped.stamp_us, command: StoredCommand::new(&stamped.command) };
    codec::encode_within(COMMAND_MAGIC, VERSION, &stored, MAX_COMMAND_BYTES).map(Into::into)
}

/// Decodes a command from the log. Accepts any bytes, and trusts no length in them.
///
/// # Errors
/// The bytes are damaged, are not a command, or have a later version.
pub fn decode_command(body: &[u8]) -> Result<StampedCommand, CodecError> {
    let StoredStampedCommand { stamp_us, command } =
        codec::decode_within(COMMAND_MAGIC, READABLE_VERSIONS, body, MAX_COMMAND_BYTES)?;
    Ok(StampedCommand { stamp_us, command: command.into_command()? })
}

/// Encodes a command that is forwarded to the leader, which adds the timestamp.
pub(crate) fn encode_forward(command: &Command) -> Result<Vec<u8>, CodecError> {
    codec::encode_within(FORWARD_MAGIC, VERSION, &StoredCommand::new(command), MAX_COMMAND_BYTES)
}

/// Decodes a forwarded command.
pub(crate) fn decode_forward(bytes: &[u8]) -> Result<Command, CodecError> {
    let stored: StoredCommand<'_> = codec::decode_within(FORWARD_MAGIC, READABLE_VERSIONS, bytes, MAX_COMMAND_BYTES)?;
    stored.into_command()
}

/// Encodes a membership for the manifest of a snapshot, with the position of its log entry.
pub(crate) fn encode_members(at: Option<LogPos>, membership: &Membership) -> Result<Vec<u8>, CodecError> {
    codec::encode(MEMBERSHIP_MAGIC, VERSION, &ManifestMembers { at, members: StoredMembers::new(membership) })
}

/// Decodes the result of [`encode_members`].
pub(crate) fn decode_members(bytes: &[u8]) -> io::Result<(Option<LogPos>, Membership)> {
    let ManifestMembers { at, members } =
        codec::decode(MEMBERSHIP_MAGIC, READABLE_VERSIONS, bytes).map_err(invalid_data)?;
    Ok((at, members.into_membership().map_err(invalid_data)?))
}

/// Encodes an entry as the body of its log record.
pub(crate) fn encode_payload(payload: &Payload) -> io::Result<Arc<[u8]>> {
    let encoded = match payload {
        Payload::Normal(proposal) => return Ok(proposal.0.clone()),
        Payload::Blank => codec::encode(BLANK_MAGIC, VERSION, &()),
        Payload::Membership(membership) => codec::encode(MEMBERSHIP_MAGIC, VERSION, &StoredMembers::new(membership)),
    };
    encoded.map(Into::into).map_err(invalid_data)
}

fn decode_payload(body: Arc<[u8]>) -> Result<Payload, PayloadError> {
    match body.first_chunk().copied() {
        Some(COMMAND_MAGIC) => Ok(Payload::Normal(Proposal(body))),
        Some(BLANK_MAGIC) => {
            codec::decode::<()>(BLANK_MAGIC, READABLE_VERSIONS, &body)?;
            Ok(Payload::Blank)
        }
        Some(MEMBERSHIP_MAGIC) => {
            let members: StoredMembers = codec::decode(MEMBERSHIP_MAGIC, READABLE_VERSIONS, &body)?;
            Ok(Payload::Membership(members.into_membership()?))
        }
        _ => Err(PayloadError::UnknownMagic),
    }
}

/// Decodes a log entry. Commands stay encoded, and unchecked, until they are applied.
pub(crate) fn decode_entry(pos: LogPos, body: Arc<[u8]>) -> io::Result<Entry> {
    let payload = decode_payload(body).map_err(|source| invalid_data(InvalidRecord { pos, source }))?;
    Ok(Entry { log_id: log_id(pos), payload })
}

/// Decodes the entry of a log record.
pub(crate) fn decode_record(record: LogRecord) -> io::Result<Entry> {
    decode_entry(record.pos, record.body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::command::Batch;

    fn stamped() -> StampedCommand {
        let batch = Batch { session: 7, sequence: 3, deltas: Vec::new() };
        StampedCommand { stamp_us: 1_000, command: Command::Deltas(vec![batch]) }
    }

    #[test]
    fn entries_round_trip() {
        let node = |name: &str| MemberNode { name: name.into(), addr: format!("{name}:9091") };
        let nodes = BTreeMap::from([(1, node("a")), (2, node("b")), (3, node("c"))]);
        let joint = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 3])];
        let payloads = [
            Payload::Blank,
            Payload::Normal(Proposal(encode_command(&stamped()).unwrap())),
            Payload::Membership(Membership::new(joint, nodes).unwrap()),
        ];
        for (index, payload) in (1..).zip(payloads) {
            let pos = LogPos { term: 4, index };
            let decoded = decode_record(LogRecord { pos, body: encode_payload(&payload).unwrap() }).unwrap();
            assert_eq!(decoded.payload, payload);
            assert_eq!(decoded.log_id.committed_leader_id().term, pos.term);
            assert_eq!(decoded.log_id.index(), pos.index);
        }
    }

    #[test]
    fn logged_and_forwarded_commands_round_trip_and_differ() {
        let logged = encode_command(&stamped()).unwrap();
        assert_eq!(decode_command(&logged).unwrap(), stamped());
        let forwarded = encode_forward(&stamped().command).unwrap();
        assert_eq!(decode_forward(&forwarded).unwrap(), stamped().command);
        assert!(decode_command(&forwarded).is_err());
        assert!(decode_forward(&logged).is_err());
    }

    #[test]
    fn rejects_a_later_version_and_names_both() {
        let later = codec::encode(COMMAND_MAGIC, 9, &stamped()).unwrap();
        let error = decode_command(&later).unwrap_err();
        assert!(matches!(error, CodecError::UnsupportedVersion { found: 9, oldest: 1, newest: 1 }), "{error}");
    }

    #[test]
    fn rejects_flipped_bits_and_truncation() {
        let whole = encode_command(&StampedCommand { stamp_us: 5, command: Command::Audit }).unwrap().to_vec();
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut bad = whole.clone();
                bad[at] ^= 1 << bit;
                assert!(decode_command(&bad).is_err(), "byte {at}, bit {bit}");
            }
            assert!(decode_command(&whole[..at]).is_err(), "cut to {at}");
        }
    }
}

//! Header of a backup file, an envelope of [`crate::codec`].

use serde::{Deserialize, Serialize};
use std::io::Read;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::backup::error::{BackupError, Damage};
use crate::backup::input::read_exact;
use crate::codec::{self, CodecError, HEADER_BYTES, Magic, OVERHEAD_BYTES};
use crate::log::LogPos;

/// Version of the format that this release writes.
pub const FORMAT_VERSION: u16 = 2;
/// Version 1 has the same layout.
const READABLE_VERSIONS: RangeInclusive<u16> = 1..=FORMAT_VERSION;
const MAGIC: Magic = *b"PFBK";
const BODY_LIMIT_BYTES: usize = 1 << 20;

/// Description of a backup. The order of the fields is part of the file format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Cluster of the backup.
    pub cluster_id: u128,
    /// Last log position whose effects it contains.
    pub last: LogPos,
    /// Encoded membership at that position.
    pub membership: Vec<u8>,
    /// Digest of the state.
    pub digest: u128,
    /// Cluster time of the state in microseconds.
    pub time_us: u64,
    /// Wall clock of the node that took the backup, in microseconds since the Unix epoch.
    pub taken_at_us: u64,
    /// Feature level of the cluster. Releases with a lower one can't restore the backup.
    pub feature_level: u32,
    /// Number of visible entries.
    pub entries: u64,
    /// Number of distinct prefixes.
    pub prefixes: u64,
    /// Number of entries of cleared replicas that are not purged yet.
    pub dead_entries: u64,
    /// Number of stats rows.
    pub stats_rows: u64,
    /// Number of ingest sessions.
    pub sessions: u64,
    /// Name of the node that took the backup.
    pub node_name: String,
    /// Release of that node.
    pub release: String,
}

impl BackupHeader {
    pub(super) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode_within(MAGIC, FORMAT_VERSION, self, BODY_LIMIT_BYTES)
    }

    /// Reads the header at the beginning of a file. Returns its bytes too, for the checksum of the file.
    pub(super) fn read(input: &mut impl Read, path: &Path) -> Result<(BackupHeader, Vec<u8>), BackupError> {
        let mut bytes = vec![0; HEADER_BYTES];
        read_exact(input, &mut bytes, path, 0)?;
        let to_backup_error = |source| match source {
            CodecError::WrongMagic { found, .. } => BackupError::NotABackup { path: path.to_owned(), found },
            CodecError::UnsupportedVersion { found, oldest, newest } => {
                BackupError::UnsupportedVersion { path: path.to_owned(), found, oldest, newest }
            }
            other => BackupError::damaged(path, 0, Damage::Header(other)),
        };
        let envelope_bytes = codec::check_header(MAGIC, &bytes).map_err(to_backup_error)?;
        let body_bytes = envelope_bytes - OVERHEAD_BYTES;
        if body_bytes > BODY_LIMIT_BYTES {
            return Err(BackupError::damaged(path, 0, Damage::HeaderTooLarge { bytes: body_bytes }));
        }
        bytes.resize(envelope_bytes, 0);
        read_exact(input, &mut bytes[HEADER_BYTES..], path, HEADER_BYTES as u64)?;
        let header =
            codec::decode_within(MAGIC, READABLE_VERSIONS, &bytes, BODY_LIMIT_BYTES).map_err(to_backup_error)?;
        Ok((header, bytes))
    }
}

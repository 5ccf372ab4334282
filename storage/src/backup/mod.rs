//! Backup files: a header, compressed chunks of records, and an end with counts and checksum.
//! `docs/contributing/formats.md` describes the format.
//!
//! Reader and writer hold one chunk in memory. The reader checks each length against a limit before it allocates, and
//! refuses a file that is incomplete, changed, or of another version. Records are sequences of bytes to this module.

mod chunk;
mod error;
mod header;
mod input;
mod reader;
mod writer;

#[cfg(test)]
mod tests;

pub use error::BackupError;
pub use header::{BackupHeader, FORMAT_VERSION};
pub use reader::BackupReader;
pub use writer::BackupWriter;

/// Largest record in bytes.
pub const MAX_RECORD_BYTES: usize = 1 << 20;

/// End of a backup file: counts and checksum of everything before it.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupEnd {
    /// Number of chunks.
    pub chunks: u64,
    /// Number of records.
    pub records: u64,
    /// Bytes of the records with their lengths, before compression.
    pub raw_bytes: u64,
    /// Bytes of the whole file.
    pub file_bytes: u64,
    /// xxh3_128 of all bytes before this end.
    pub checksum: u128,
}

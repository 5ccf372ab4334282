//! Fixed layouts of a backup file: the head of a chunk and the end of the file. Both consist of a magic, little-endian
//! numbers and a checksum.
//!
//! A *chunk* is a [`ChunkHead`], the compressed records, and a [`chunk_checksum`].

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::Xxh3;

use crate::backup::BackupEnd;
use crate::backup::error::Damage;
use crate::codec::{MAGIC_BYTES, Magic, verify_trailing_checksum, write_trailing_checksum};

/// A chunk is complete once its records and their lengths take this many bytes.
pub(super) const CHUNK_BYTES: usize = 512 << 10;
/// Largest chunk before compression: the last record may exceed [`CHUNK_BYTES`].
pub(super) const MAX_RAW_BYTES: usize = CHUNK_BYTES + super::MAX_RECORD_BYTES + LENGTH_BYTES;
/// Largest chunk after compression, which can make incompressible data slightly longer. The margin is well above
/// zstd's worst case of 1/256.
pub(super) const MAX_COMPRESSED_BYTES: usize = MAX_RAW_BYTES + MAX_RAW_BYTES / 64 + 1024;
/// Size of the length before each record.
pub(super) const LENGTH_BYTES: usize = 4;

pub(super) const CHUNK_MAGIC: Magic = *b"PFBC";
pub(super) const END_MAGIC: Magic = *b"PFBE";
/// Size of an encoded [`ChunkHead`].
pub(super) const HEAD_BYTES: usize = 32;
/// Size of an encoded [`BackupEnd`].
pub(super) const END_BYTES: usize = 60;

/// Head of a chunk.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct ChunkHead {
    /// Number of the chunk; the first is 0.
    pub number: u64,
    /// Number of records.
    pub records: u32,
    /// Bytes before compression.
    pub raw_bytes: u32,
    /// Bytes after compression.
    pub compressed_bytes: u32,
}

impl ChunkHead {
    pub fn encode(&self) -> [u8; HEAD_BYTES] {
        let mut out = [0; HEAD_BYTES];
        let mut fields = out.as_mut_slice();
        fields.put_slice(&CHUNK_MAGIC);
        fields.put_u64_le(self.number);
        fields.put_u32_le(self.records);
        fields.put_u32_le(self.raw_bytes);
        fields.put_u32_le(self.compressed_bytes);
        write_trailing_checksum(&mut out);
        out
    }

    /// Decodes a head whose magic the caller has checked.
    pub fn decode(bytes: &[u8; HEAD_BYTES]) -> Result<ChunkHead, Damage> {
        let mut fields = verify_trailing_checksum(bytes).map_err(Damage::HeadChecksum)?;
        fields.advance(MAGIC_BYTES);
        let head = ChunkHead {
            number: fields.get_u64_le(),
            records: fields.get_u32_le(),
            raw_bytes: fields.get_u32_le(),
            compressed_bytes: fields.get_u32_le(),
        };
        if head.raw_bytes as usize > MAX_RAW_BYTES || head.compressed_bytes as usize > MAX_COMPRESSED_BYTES {
            return Err(Damage::ChunkTooLarge { chunk: head.number });
        }
        Ok(head)
    }
}

/// Returns the checksum that follows a chunk. It covers the head and the compressed records.
pub(super) fn chunk_checksum(head: &[u8; HEAD_BYTES], compressed: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(head);
    hasher.update(compressed);
    hasher.digest()
}

impl BackupEnd {
    pub(super) fn encode(&self) -> [u8; END_BYTES] {
        let mut out = [0; END_BYTES];
        let mut fields = out.as_mut_slice();
        fields.put_slice(&END_MAGIC);
        fields.put_u64_le(self.chunks);
        fields.put_u64_le(self.records);
        fields.put_u64_le(self.raw_bytes);
        fields.put_u64_le(self.file_bytes);
        fields.put_u128_le(self.checksum);
        write_trailing_checksum(&mut out);
        out
    }

    /// Decodes an end whose magic the caller has checked.
    pub(super) fn decode(bytes: &[u8; END_BYTES]) -> Result<BackupEnd, Damage> {
        let mut fields = verify_trailing_checksum(bytes).map_err(Damage::EndChecksum)?;
        fields.advance(MAGIC_BYTES);
        Ok(BackupEnd {
            chunks: fields.get_u64_le(),
            records: fields.get_u64_le(),
            raw_bytes: fields.get_u64_le(),
            file_bytes: fields.get_u64_le(),
            checksum: fields.get_u128_le(),
        })
    }
}

//! Writer of backup files. The output can be a file or a stream; the caller syncs and names files.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::backup::chunk::{CHUNK_BYTES, ChunkHead, END_BYTES, MAX_COMPRESSED_BYTES, chunk_checksum};
use crate::backup::error::BackupError;
use crate::backup::{BackupEnd, BackupHeader, MAX_RECORD_BYTES};
use xxhash_rust::xxh3::Xxh3;
use zstd::bulk::Compressor;

/// Higher levels are slower and don't help, because a backup consists mostly of hashes.
const ZSTD_LEVEL: i32 = 3;

/// A backup that is being written. It is incomplete until [`BackupWriter::finish`].
pub struct BackupWriter<W> {
    out: W,
    path: PathBuf,
    file_hasher: Xxh3,
    compressor: Compressor<'static>,
    /// Records of the current chunk, each after its length.
    raw: Vec<u8>,
    /// Number of records in `raw`.
    chunk_record_count: u32,
    /// Counts of everything that was written so far. The checksum is set at the end.
    totals: BackupEnd,
}

impl<W: Write> BackupWriter<W> {
    /// Writes the header. Error messages contain `path`.
    ///
    /// # Errors
    /// The output can't be written.
    pub fn begin(out: W, path: &Path, header: &BackupHeader) -> Result<Self, BackupError> {
        let mut writer = Self {
            out,
            path: path.to_owned(),
            file_hasher: Xxh3::new(),
            compressor: Compressor::new(ZSTD_LEVEL).map_err(BackupError::io(path))?,
            raw: Vec::with_capacity(CHUNK_BYTES),
            chunk_record_count: 0,
            totals: BackupEnd::default(),
        };
        // Encoding fails only for an oversized header, which then counts as a failed write.
        let header = header.encode().map_err(io::Error::other).map_err(BackupError::io(path))?;
        writer.write(&header)?;
        Ok(writer)
    }

    /// Adds a record of at most [`MAX_RECORD_BYTES`].
    ///
    /// # Errors
    /// The record is too long, or the output can't be written.
    pub fn put(&mut self, record: &[u8]) -> Result<(), BackupError> {
        if record.len() > MAX_RECORD_BYTES {
            return Err(BackupError::TooLarge { bytes: record.len(), limit: MAX_RECORD_BYTES });
        }
        self.raw.extend_from_slice(&(record.len() as u32).to_le_bytes());
        self.raw.extend_from_slice(record);
        self.chunk_record_count += 1;
        if self.raw.len() >= CHUNK_BYTES { self.write_chunk() } else { Ok(()) }
    }

    /// Writes the end of the file and flushes the output. Returns the output and the end.
    ///
    /// # Errors
    /// The output can't be written.
    pub fn finish(mut self) -> Result<(W, BackupEnd), BackupError> {
        if self.chunk_record_count > 0 {
            self.write_chunk()?;
        }
        // The end counts towards the file's size but not its checksum, so it bypasses `Self::write`.
        self.totals.checksum = self.file_hasher.digest128();
        self.totals.file_bytes += END_BYTES as u64;
        let end = self.totals.encode();
        self.out.write_all(&end).and_then(|()| self.out.flush()).map_err(BackupError::io(&self.path))?;
        Ok((self.out, self.totals))
    }

    fn write_chunk(&mut self) -> Result<(), BackupError> {
        let compressed = self.compressor.compress(&self.raw).map_err(BackupError::io(&self.path))?;
        if compressed.len() > MAX_COMPRESSED_BYTES {
            return Err(BackupError::TooLarge { bytes: compressed.len(), limit: MAX_COMPRESSED_BYTES });
        }
        let head = ChunkHead {
            number: self.totals.chunks,
            records: self.chunk_record_count,
            raw_bytes: self.raw.len() as u32,
            compressed_bytes: compressed.len() as u32,
        }
        .encode();
        self.write(&head)?;
        self.write(&compressed)?;
        self.write(&chunk_checksum(&head, &compressed).to_le_bytes())?;
        self.totals.chunks += 1;
        self.totals.records += u64::from(self.chunk_record_count);
        self.totals.raw_bytes += self.raw.len() as u64;
        self.raw.clear();
        self.chunk_record_count = 0;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.out.write_all(bytes).map_err(BackupError::io(&self.path))?;
        self.file_hasher.update(bytes);
        self.totals.file_bytes += bytes.len() as u64;
        Ok(())
    }
}

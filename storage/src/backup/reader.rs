//! Reader of backup files.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use crate::backup::chunk::{
    self, CHECKSUM_BYTES, ChunkHead, END_BYTES, HEAD_BYTES, LENGTH_BYTES, MAGIC_BYTES, NextPart, chunk_checksum,
};
use crate::backup::error::BackupError;
use crate::backup::header::fill;
use crate::backup::{BackupEnd, BackupHeader};
use xxhash_rust::xxh3::Xxh3;
use zstd::bulk::Decompressor;

const READ_BYTES: usize = 256 << 10;

/// A backup file that is being read. Records are returned after the checksum of their chunk was checked. The file is
/// complete only after [`BackupReader::next_record`] has returned `None`.
pub struct BackupReader<R> {
    input: R,
    path: PathBuf,
    header: BackupHeader,
    whole: Xxh3,
    decompressor: Decompressor<'static>,
    /// Records of the current chunk, and the offset of the next one.
    raw: Vec<u8>,
    next: usize,
    /// Number of records of the current chunk that were not returned yet.
    remaining: u32,
    /// Counts of everything that was read so far.
    sums: BackupEnd,
    end: Option<BackupEnd>,
}

impl BackupReader<BufReader<File>> {
    /// Opens a file and reads its header.
    ///
    /// # Errors
    /// The file can't be read, or its header is invalid.
    pub fn open(path: &Path) -> Result<Self, BackupError> {
        let file = File::open(path).map_err(BackupError::io(path))?;
        Self::new(BufReader::with_capacity(READ_BYTES, file), path)
    }
}

impl<R: Read> BackupReader<R> {
    /// Reads the header. Error messages contain `path`.
    ///
    /// # Errors
    /// The input can't be read, or its header is invalid.
    pub fn new(mut input: R, path: &Path) -> Result<Self, BackupError> {
        let (header, bytes) = BackupHeader::read(&mut input, path)?;
        let mut whole = Xxh3::new();
        whole.update(&bytes);
        let file_bytes = bytes.len() as u64;
        let decompressor = Decompressor::new().map_err(BackupError::io(path))?;
        let sums = BackupEnd { chunks: 0, records: 0, raw_bytes: 0, file_bytes, checksum: 0 };
        let path = path.to_owned();
        Ok(Self { input, path, header, whole, decompressor, raw: Vec::new(), next: 0, remaining: 0, sums, end: None })
    }

    /// Returns the header.
    pub fn header(&self) -> &BackupHeader {
        &self.header
    }

    /// Returns the end of the file after it was read.
    pub fn end(&self) -> Option<BackupEnd> {
        self.end
    }

    /// Returns the next record; `None` at the end, if that matches everything that was read.
    ///
    /// # Errors
    /// The input can't be read, is damaged, or ends early.
    pub fn next_record(&mut self) -> Result<Option<&[u8]>, BackupError> {
        while self.remaining == 0 {
            if self.end.is_some() || !self.next_chunk()? {
                return Ok(None);
            }
        }
        let begin = self.next + LENGTH_BYTES;
        let length = chunk::u32_at(&self.raw, self.next) as usize;
        let (at, number) = (self.sums.file_bytes, self.sums.chunks);
        let Some(record) = self.raw.get(begin..begin.saturating_add(length)) else {
            return Err(BackupError::damaged(&self.path, at, format!("a record exceeds the end of chunk {number}")));
        };
        self.next = begin + length;
        self.remaining -= 1;
        if self.remaining == 0 && self.next != self.raw.len() {
            return Err(BackupError::damaged(
                &self.path,
                at,
                format!("chunk {number} has more bytes than its records"),
            ));
        }
        Ok(Some(record))
    }

    /// Reads the next chunk, or the end, and returns true for a chunk.
    fn next_chunk(&mut self) -> Result<bool, BackupError> {
        let at = self.sums.file_bytes;
        let mut magic = [0; MAGIC_BYTES];
        self.fill(&mut magic, at)?;
        match chunk::next_part(magic) {
            Some(NextPart::Chunk) => self.read_chunk(at, magic).map(|()| true),
            Some(NextPart::End) => self.read_end(at, magic).map(|()| false),
            None => Err(BackupError::damaged(&self.path, at, "this is neither a chunk nor the end")),
        }
    }

    fn read_chunk(&mut self, at: u64, magic: [u8; MAGIC_BYTES]) -> Result<(), BackupError> {
        let path = self.path.clone();
        let damaged = |what: String| BackupError::damaged(&path, at, what);
        let mut head_bytes = [0; HEAD_BYTES];
        head_bytes[..MAGIC_BYTES].copy_from_slice(&magic);
        self.fill(&mut head_bytes[MAGIC_BYTES..], at + MAGIC_BYTES as u64)?;
        let head = ChunkHead::decode(&head_bytes).map_err(damaged)?;
        let damaged = |what: String| BackupError::damaged(&path, at, format!("chunk {}: {what}", head.number));
        if head.number != self.sums.chunks {
            return Err(damaged(format!("expected chunk {}", self.sums.chunks)));
        }
        let mut stored = vec![0; head.stored_bytes as usize + CHECKSUM_BYTES];
        self.fill(&mut stored, at + HEAD_BYTES as u64)?;
        self.whole.update(&head_bytes);
        self.whole.update(&stored);
        self.sums.file_bytes += (HEAD_BYTES + stored.len()) as u64;
        let (body, checksum) = stored.split_last_chunk::<CHECKSUM_BYTES>().unwrap_or((&[], &[0; CHECKSUM_BYTES]));
        let (computed, expected) = (chunk_checksum(&head_bytes, body), u64::from_le_bytes(*checksum));
        if computed != expected {
            return Err(damaged(format!("checksum mismatch: computed {computed:016x}, stored {expected:016x}")));
        }
        let unpacked = self.decompressor.decompress(body, head.raw_bytes as usize);
        self.raw = unpacked.map_err(|error| damaged(format!("can't be decompressed: {error}")))?;
        if self.raw.len() != head.raw_bytes as usize || (head.records == 0) != self.raw.is_empty() {
            return Err(damaged(format!("{} bytes, expected {}", self.raw.len(), head.raw_bytes)));
        }
        (self.next, self.remaining) = (0, head.records);
        self.sums.chunks += 1;
        self.sums.records += u64::from(head.records);
        self.sums.raw_bytes += self.raw.len() as u64;
        Ok(())
    }

    fn read_end(&mut self, at: u64, magic: [u8; MAGIC_BYTES]) -> Result<(), BackupError> {
        let mut bytes = [0; END_BYTES];
        bytes[..MAGIC_BYTES].copy_from_slice(&magic);
        self.fill(&mut bytes[MAGIC_BYTES..], at + MAGIC_BYTES as u64)?;
        let end = BackupEnd::decode(&bytes).map_err(|what| BackupError::damaged(&self.path, at, what))?;
        self.sums.file_bytes += END_BYTES as u64;
        self.sums.checksum = self.whole.digest128();
        if end != self.sums {
            let what = format!("the end has {end:?}, but the file has {:?}", self.sums);
            return Err(BackupError::damaged(&self.path, at, what));
        }
        if self.has_more()? {
            let what = "there are bytes after the end of the backup";
            return Err(BackupError::damaged(&self.path, self.sums.file_bytes, what));
        }
        self.end = Some(end);
        Ok(())
    }

    fn has_more(&mut self) -> Result<bool, BackupError> {
        let mut one = [0];
        loop {
            match self.input.read(&mut one) {
                Ok(read) => return Ok(read > 0),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(BackupError::io(&self.path)(error)),
            }
        }
    }

    fn fill(&mut self, buffer: &mut [u8], at: u64) -> Result<(), BackupError> {
        fill(&mut self.input, buffer, &self.path, at)
    }
}

//! Reader of backup files. A file has a header, compressed *chunks* of records, and an *end* with the totals. Each
//! chunk begins with a *head*, which has its number and sizes.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Buf;
use xxhash_rust::xxh3::Xxh3;
use zstd::bulk::Decompressor;

use crate::backup::chunk::{CHUNK_MAGIC, ChunkHead, END_BYTES, END_MAGIC, HEAD_BYTES, LENGTH_BYTES, chunk_checksum};
use crate::backup::error::{BackupError, Damage};
use crate::backup::input::read_exact;
use crate::backup::{BackupEnd, BackupHeader};
use crate::codec::{CHECKSUM_BYTES, MAGIC_BYTES, Magic, verify_checksum};

const READ_BUFFER_BYTES: usize = 256 << 10;

/// A backup file that is being read. Records are returned after the checksum of their chunk was checked. The file is
/// complete only after [`BackupReader::next_record`] has returned `None`.
pub struct BackupReader<R> {
    input: R,
    path: PathBuf,
    header: BackupHeader,
    file_hasher: Xxh3,
    decompressor: Decompressor<'static>,
    /// Decompressed records of the current chunk, each after its length.
    raw: Vec<u8>,
    /// Offset of the next record in `raw`.
    raw_offset: usize,
    /// Number of records of the current chunk that were not returned yet.
    records_left: u32,
    /// Counts of everything that was read so far, including the current chunk. The checksum is set at the end.
    totals: BackupEnd,
    /// True once the end was read and agrees with `totals`.
    is_verified: bool,
}

impl BackupReader<BufReader<File>> {
    /// Opens a file and reads its header.
    ///
    /// # Errors
    /// The file can't be read, or its header is invalid.
    pub fn open(path: &Path) -> Result<Self, BackupError> {
        let file = File::open(path).map_err(BackupError::io(path))?;
        Self::new(BufReader::with_capacity(READ_BUFFER_BYTES, file), path)
    }
}

impl<R: Read> BackupReader<R> {
    /// Reads the header. Error messages contain `path`.
    ///
    /// # Errors
    /// The input can't be read, or its header is invalid.
    pub fn new(mut input: R, path: &Path) -> Result<Self, BackupError> {
        let (header, bytes) = BackupHeader::read(&mut input, path)?;
        let mut file_hasher = Xxh3::new();
        file_hasher.update(&bytes);
        let decompressor = Decompressor::new().map_err(BackupError::io(path))?;
        let totals = BackupEnd { file_bytes: bytes.len() as u64, ..BackupEnd::default() };
        let path = path.to_owned();
        Ok(Self {
            input,
            path,
            header,
            file_hasher,
            decompressor,
            raw: Vec::new(),
            raw_offset: 0,
            records_left: 0,
            totals,
            is_verified: false,
        })
    }

    /// Returns the header.
    pub fn header(&self) -> &BackupHeader {
        &self.header
    }

    /// Returns the counts and the checksum that end the file; `None` until the whole file is verified.
    pub fn end(&self) -> Option<BackupEnd> {
        self.is_verified.then_some(self.totals)
    }

    /// Returns the next record; `None` once the end of the file has been read and verified.
    ///
    /// # Errors
    /// The input can't be read, is damaged, or ends early.
    pub fn next_record(&mut self) -> Result<Option<&[u8]>, BackupError> {
        while self.records_left == 0 {
            if self.is_verified {
                return Ok(None);
            }
            self.read_chunk_or_end()?;
        }
        let after_chunk = self.totals.file_bytes;
        let chunk = self.totals.chunks - 1;
        let Some(record) = first_record(&self.raw[self.raw_offset..]) else {
            return Err(self.damaged(after_chunk, Damage::RecordBeyondChunk { chunk }));
        };
        self.raw_offset += LENGTH_BYTES + record.len();
        self.records_left -= 1;
        if self.records_left == 0 && self.raw_offset != self.raw.len() {
            return Err(self.damaged(after_chunk, Damage::BytesAfterRecords { chunk }));
        }
        Ok(Some(record))
    }

    fn read_chunk_or_end(&mut self) -> Result<(), BackupError> {
        let at = self.totals.file_bytes;
        let mut magic = [0; MAGIC_BYTES];
        self.read_exact(&mut magic, at)?;
        match magic {
            CHUNK_MAGIC => self.read_chunk(at),
            END_MAGIC => self.read_end(at),
            _ => Err(self.damaged(at, Damage::UnknownMagic)),
        }
    }

    /// Reads the chunk at file offset `at`, whose magic was just read.
    fn read_chunk(&mut self, at: u64) -> Result<(), BackupError> {
        let head_bytes = self.read_after_magic(CHUNK_MAGIC, at)?;
        let head = ChunkHead::decode(&head_bytes).map_err(|damage| self.damaged(at, damage))?;
        let chunk = head.number;
        if chunk != self.totals.chunks {
            return Err(self.damaged(at, Damage::ChunkOutOfOrder { chunk, expected: self.totals.chunks }));
        }

        let mut after_head = vec![0; head.compressed_bytes as usize + CHECKSUM_BYTES];
        self.read_exact(&mut after_head, at + HEAD_BYTES as u64)?;
        self.file_hasher.update(&head_bytes);
        self.file_hasher.update(&after_head);
        self.totals.file_bytes += (HEAD_BYTES + after_head.len()) as u64;
        let (compressed, mut checksum) = after_head.split_at(head.compressed_bytes as usize);
        verify_checksum(chunk_checksum(&head_bytes, compressed), checksum.get_u64_le())
            .map_err(|source| self.damaged(at, Damage::ChunkChecksum { chunk, source }))?;

        self.raw = self.decompress(head, compressed).map_err(|damage| self.damaged(at, damage))?;
        self.raw_offset = 0;
        self.records_left = head.records;
        self.totals.chunks += 1;
        self.totals.records += u64::from(head.records);
        self.totals.raw_bytes += self.raw.len() as u64;
        Ok(())
    }

    fn decompress(&mut self, head: ChunkHead, compressed: &[u8]) -> Result<Vec<u8>, Damage> {
        let chunk = head.number;
        let expected = head.raw_bytes as usize;
        let raw = self
            .decompressor
            .decompress(compressed, expected)
            .map_err(|source| Damage::Decompression { chunk, source })?;
        // `next_record` skips a chunk that claims to have no records, so it wouldn't notice bytes in such a chunk.
        let claims_no_records = head.records == 0;
        if raw.len() != expected || raw.is_empty() != claims_no_records {
            return Err(Damage::ChunkLength { chunk, found: raw.len(), expected });
        }
        Ok(raw)
    }

    /// Reads the end at file offset `at`, whose magic was just read, and compares it with everything before it.
    fn read_end(&mut self, at: u64) -> Result<(), BackupError> {
        let bytes = self.read_after_magic(END_MAGIC, at)?;
        let end = BackupEnd::decode(&bytes).map_err(|damage| self.damaged(at, damage))?;
        self.totals.file_bytes += END_BYTES as u64;
        self.totals.checksum = self.file_hasher.digest128();
        if end != self.totals {
            let damage = Damage::WrongTotals { stored: Box::new(end), computed: Box::new(self.totals) };
            return Err(self.damaged(at, damage));
        }
        if self.has_trailing_bytes()? {
            return Err(self.damaged(self.totals.file_bytes, Damage::BytesAfterEnd));
        }
        self.is_verified = true;
        Ok(())
    }

    /// Returns the `N` bytes at file offset `at`, of which the leading `magic` was just read.
    fn read_after_magic<const N: usize>(&mut self, magic: Magic, at: u64) -> Result<[u8; N], BackupError> {
        let mut bytes = [0; N];
        bytes[..MAGIC_BYTES].copy_from_slice(&magic);
        self.read_exact(&mut bytes[MAGIC_BYTES..], at + MAGIC_BYTES as u64)?;
        Ok(bytes)
    }

    /// Returns true if the input has another byte, which it consumes.
    fn has_trailing_bytes(&mut self) -> Result<bool, BackupError> {
        match self.input.read_exact(&mut [0]) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(source) => Err(BackupError::Io { path: self.path.clone(), source }),
        }
    }

    fn damaged(&self, at: u64, damage: Damage) -> BackupError {
        BackupError::damaged(&self.path, at, damage)
    }

    fn read_exact(&mut self, buffer: &mut [u8], at: u64) -> Result<(), BackupError> {
        read_exact(&mut self.input, buffer, &self.path, at)
    }
}

/// Returns the length-prefixed record at the start of `raw`; `None` if `raw` ends within it.
fn first_record(raw: &[u8]) -> Option<&[u8]> {
    let (length, rest) = raw.split_first_chunk::<LENGTH_BYTES>()?;
    rest.get(..u32::from_le_bytes(*length) as usize)
}

//! Layout of records in the database of a snapshot.
//!
//! A *frame* is a length (u32), a checksum (u64) and a record. The checksum is the xxh3_64 of the record's number
//! (u64), length and content. These numbers are little-endian.
//!
//! The frames of all records form one *stream*, which is split into *chunks* of 4096 bytes. Chunk n is the
//! value of key n (u64, big-endian). Chunks must not be larger: sled writes up to 17 values as one item, and items
//! above 128 KiB to files that it never syncs.

use bytes::Buf;
use xxhash_rust::xxh3::Xxh3;

use crate::codec::verify_checksum;
use crate::snapshot::error::{Damage, StreamTotals};

/// Largest record in bytes.
pub const MAX_RECORD_BYTES: usize = 1 << 20;
/// Size of all chunks except the last.
pub(super) const CHUNK_BYTES: usize = 4096;
/// Size of the length and the checksum of a frame.
const HEADER_BYTES: usize = 12;

/// Converts records to chunks.
#[derive(Default)]
pub(super) struct FrameWriter {
    buffer: Vec<u8>,
    hasher: Xxh3,
    /// Number of added records.
    records: u64,
    /// Size of the emitted chunks.
    bytes: u64,
}

impl FrameWriter {
    /// Adds a record of at most [`MAX_RECORD_BYTES`], and calls `emit` with each chunk that is full. After an
    /// error the writer must be discarded.
    pub fn put<E>(&mut self, record: &[u8], mut emit: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        let length = record.len() as u32;
        self.buffer.extend_from_slice(&length.to_le_bytes());
        self.buffer.extend_from_slice(&checksum(self.records, record).to_le_bytes());
        self.buffer.extend_from_slice(record);
        self.records += 1;
        let full_bytes = self.buffer.len() / CHUNK_BYTES * CHUNK_BYTES;
        for chunk in self.buffer.as_chunks::<CHUNK_BYTES>().0 {
            self.hasher.update(chunk);
            self.bytes += CHUNK_BYTES as u64;
            emit(chunk)?;
        }
        self.buffer.drain(..full_bytes);
        Ok(())
    }

    /// Returns the number of added records.
    pub fn record_count(&self) -> u64 {
        self.records
    }

    /// Calls `emit` with the last chunk, and returns the totals of the stream.
    pub fn finish<E>(&mut self, emit: impl FnOnce(&[u8]) -> Result<(), E>) -> Result<StreamTotals, E> {
        if !self.buffer.is_empty() {
            self.hasher.update(&self.buffer);
            self.bytes += self.buffer.len() as u64;
            emit(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(StreamTotals { records: self.records, bytes: self.bytes, checksum: self.hasher.digest128() })
    }
}

/// Converts chunks to records.
#[derive(Default)]
pub(super) struct FrameReader {
    buffer: Vec<u8>,
    /// Start of the next frame in `buffer`.
    offset: usize,
    hasher: Xxh3,
    records: u64,
    bytes: u64,
}

impl FrameReader {
    /// Adds the next chunk.
    pub fn feed(&mut self, chunk: &[u8]) {
        if self.offset > 0 {
            self.buffer.drain(..self.offset);
            self.offset = 0;
        }
        self.buffer.extend_from_slice(chunk);
        self.hasher.update(chunk);
        self.bytes += chunk.len() as u64;
    }

    /// Returns the next record; `None` if it needs another chunk.
    pub fn next_record(&mut self) -> Result<Option<Vec<u8>>, Damage> {
        let rest = &self.buffer[self.offset..];
        let Some((header, rest)) = rest.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let mut fields = header.as_slice();
        let length = fields.get_u32_le() as usize;
        let stored_checksum = fields.get_u64_le();
        let number = self.records;
        if length > MAX_RECORD_BYTES {
            return Err(Damage::RecordLength { number, bytes: length });
        }
        let Some(record) = rest.get(..length) else { return Ok(None) };
        verify_checksum(checksum(number, record), stored_checksum)
            .map_err(|source| Damage::RecordChecksum { number, source })?;
        let record = record.to_vec();
        self.records += 1;
        self.offset += HEADER_BYTES + length;
        Ok(Some(record))
    }

    /// Returns the number of buffered bytes after the last record that was returned.
    pub fn unread_bytes(&self) -> usize {
        self.buffer.len() - self.offset
    }

    /// Returns the number of returned records, with the size and checksum of all chunks.
    pub fn totals(&self) -> StreamTotals {
        StreamTotals { records: self.records, bytes: self.bytes, checksum: self.hasher.digest128() }
    }
}

fn checksum(number: u64, record: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(&(record.len() as u32).to_le_bytes());
    hasher.update(record);
    hasher.digest()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns the chunks for `records`, and the checksum of their stream.
    fn chunks_of(records: &[Vec<u8>]) -> (Vec<Vec<u8>>, u128) {
        let mut chunks = Vec::new();
        let mut writer = FrameWriter::default();
        let mut emit = |chunk: &[u8]| {
            chunks.push(chunk.to_vec());
            Ok::<_, ()>(())
        };
        records.iter().for_each(|record| writer.put(record, &mut emit).unwrap());
        let checksum = writer.finish(&mut emit).unwrap().checksum;
        (chunks, checksum)
    }

    proptest! {
        #![proptest_config(prefixd_test_seeds::proptest_config(64))]
        #[test]
        fn returns_the_records_that_were_added(lengths in proptest::collection::vec(0usize..20_000, 0..12)) {
            let records: Vec<Vec<u8>> = lengths.iter().map(|length| vec![*length as u8; *length]).collect();
            let (chunks, checksum) = chunks_of(&records);
            let mut reader = FrameReader::default();
            let mut read_back = Vec::new();
            for chunk in &chunks {
                prop_assert!(chunk.len() <= CHUNK_BYTES);
                reader.feed(chunk);
                while let Some(record) = reader.next_record().unwrap() {
                    read_back.push(record);
                }
            }
            prop_assert_eq!(read_back, records);
            prop_assert_eq!(reader.unread_bytes(), 0);
            prop_assert_eq!(reader.totals().checksum, checksum);
        }
    }

    #[test]
    fn detects_a_flipped_bit_in_every_byte() {
        let (chunks, checksum) = chunks_of(&[vec![1; 300], vec![2; 5000], vec![]]);
        let stream = chunks.concat();
        for at in 0..stream.len() {
            let mut damaged = stream.clone();
            damaged[at] ^= 4;
            let mut reader = FrameReader::default();
            reader.feed(&damaged);
            let records: Result<Vec<_>, _> = std::iter::from_fn(|| reader.next_record().transpose()).collect();
            let has_all_records = records.is_ok_and(|records| records.len() == 3);
            let looks_intact = has_all_records && reader.unread_bytes() == 0;
            assert!(!looks_intact, "byte {at}");
            assert_ne!(reader.totals().checksum, checksum);
        }
    }
}

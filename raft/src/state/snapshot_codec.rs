//! Converts snapshots between the index, the disk and the network. On disk, a snapshot is a *generation* of the storage
//! crate: the encoded records of the index, and a manifest with the log position and the membership. On the network,
//! it is a stream of *chunks*, of which the first has only the *head*, with the manifest.
//!
//! An invalid generation is *set aside*: it is renamed, so that it is no longer loaded or sent.

use crate::entry_codec;
use crate::environment::{self, blocking, blocking_write};
use crate::state::apply_thread::SnapshotPoint;
use crate::transport::limits::transfer_time;
use crate::types::{SnapshotMeta, StoredMembership, log_id};
use futures::{Stream, StreamExt};
use prefixd_index::{Index, RecordDigest, SnapshotLoader, SnapshotRecord};
use prefixd_proto::node as wire;
use prefixd_storage::codec;
use prefixd_storage::{Generation, SetAsideGeneration, SnapshotError, SnapshotManifest, SnapshotStore, SnapshotWriter};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

const RECORD_MAGIC: [u8; 4] = *b"PXSR";
const MANIFEST_MAGIC: [u8; 4] = *b"PXSM";
const RECORD_VERSION: u16 = 1;
const MANIFEST_VERSION: u16 = 2;
/// Largest encoded record.
const MAX_RECORD_BYTES: usize = 1 << 20;
/// Target size of a chunk on the network.
const CHUNK_BYTES: usize = 256 << 10;
/// Time limit for the next chunk of a snapshot, which is enough for the largest one.
const CHUNK_TIMEOUT: Duration = transfer_time((CHUNK_BYTES + MAX_RECORD_BYTES) as u64);
/// Chunks that are read ahead.
const CHUNKS_AHEAD: usize = 4;

type BoxError = Box<dyn Error + Send + Sync>;

/// A snapshot is readable, but isn't the expected snapshot.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("the snapshot has digest {found:032x}, expected {expected:032x}")]
    Digest { found: u128, expected: u128 },
    #[error("the snapshot belongs to cluster {found:032x}")]
    Cluster { found: u128 },
    #[error("the snapshot ended after {found} of {expected} records")]
    Records { found: u64, expected: u64 },
}

/// Wraps any failure to read, write or verify a snapshot, because openraft's storage traits require an [`io::Error`].
fn invalid_data(error: impl Into<BoxError>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Snapshot on disk. It isn't deleted while a handle exists.
#[derive(Clone)]
pub(crate) struct SnapshotFile(pub(crate) Arc<Generation>);

impl SnapshotFile {
    /// Total size of the records.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.record_bytes()
    }

    /// Manifest, encoded for the network.
    pub(crate) fn wire_manifest(&self) -> io::Result<Vec<u8>> {
        encode_manifest(self.0.manifest())
    }

    /// Metadata for openraft.
    pub(crate) fn meta(&self) -> io::Result<SnapshotMeta> {
        meta(self.0.manifest())
    }

    /// Streams the whole snapshot in chunks. A blocking thread reads a few chunks ahead. If the snapshot is
    /// damaged, it is set aside in `store`, so that the next request gets another snapshot.
    pub(crate) fn chunks(
        &self,
        head: wire::SnapshotHead,
        store: Arc<SnapshotStore>,
    ) -> impl Stream<Item = wire::SnapshotChunk> + use<> {
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let generation = self.0.clone();
        environment::spawn_blocking(move || {
            if let Err(error) = send_chunks(&generation, head, &sender) {
                handle_unreadable(&store, &generation, &error);
            }
        });
        ReceiverStream::new(receiver)
    }

    /// Copies the snapshot into a store. Blocking.
    pub(crate) fn copy_to(&self, store: &SnapshotStore) -> io::Result<SnapshotFile> {
        let mut writer = store.begin().map_err(invalid_data)?;
        for record in self.0.records().map_err(invalid_data)? {
            writer.put(&record.map_err(invalid_data)?).map_err(invalid_data)?;
        }
        publish(writer, self.0.manifest().clone())
    }

    /// Builds the index from the snapshot. Blocking.
    pub(crate) fn load(&self, hash_seed: u64) -> io::Result<Index> {
        load(self.0.records().map_err(invalid_data)?, self.0.manifest(), hash_seed)
    }
}

/// Sends the head and then all records of a snapshot. Stops early if the receiver is gone. Blocking.
fn send_chunks(
    generation: &Arc<Generation>,
    head: wire::SnapshotHead,
    sender: &mpsc::Sender<wire::SnapshotChunk>,
) -> Result<(), SnapshotError> {
    if sender.blocking_send(wire::SnapshotChunk { head: Some(head), records: Vec::new() }).is_err() {
        return Ok(());
    }
    let mut chunk = wire::SnapshotChunk::default();
    let mut bytes = 0;
    for record in generation.records()? {
        let record = record?;
        bytes += record.len();
        chunk.records.push(record.into());
        if bytes >= CHUNK_BYTES {
            bytes = 0;
            if sender.blocking_send(std::mem::take(&mut chunk)).is_err() {
                return Ok(());
            }
        }
    }
    _ = sender.blocking_send(chunk);
    Ok(())
}

/// Handles a snapshot that became unreadable while it was sent. The stream then has fewer records than the manifest
/// says, so the receiver refuses it.
fn handle_unreadable(store: &SnapshotStore, generation: &Arc<Generation>, error: &SnapshotError) {
    tracing::error!(%error, "snapshot became unreadable while it was sent");
    if generation.is_damaged(error)
        && let Err(error) = set_aside(store, generation, &error.to_string())
    {
        tracing::error!(%error, "could not set the unreadable snapshot aside");
    }
}

/// Sets aside `generation`, and then older generations until the latest is intact. Returns their number. Blocking.
pub(crate) fn set_aside(
    store: &SnapshotStore,
    generation: &Arc<Generation>,
    reason: &str,
) -> Result<u64, SnapshotError> {
    let bad = store.set_aside(generation, reason)?;
    log_set_aside(&bad);
    Ok(bad.len() as u64)
}

/// Logs which generations were set aside, and why.
pub(crate) fn log_set_aside(generations: &[SetAsideGeneration]) {
    for bad in generations {
        tracing::error!(snapshot = %bad.path.display(), reason = bad.reason, "set an invalid snapshot aside");
    }
}

/// Metadata for openraft, from a manifest.
pub(crate) fn meta(manifest: &SnapshotManifest) -> io::Result<SnapshotMeta> {
    let (membership_at, membership) = entry_codec::decode_members(&manifest.membership)?;
    Ok(SnapshotMeta {
        last_log_id: manifest.last.map(log_id),
        last_membership: StoredMembership::new(membership_at.map(log_id), membership),
    })
}

/// Builds the index from records. Returns an error if its digest isn't that of the manifest.
pub(crate) fn load<E: Into<BoxError>>(
    records: impl IntoIterator<Item = Result<Vec<u8>, E>>,
    manifest: &SnapshotManifest,
    hash_seed: u64,
) -> io::Result<Index> {
    let mut loader = SnapshotLoader::new(hash_seed);
    for record in decode_records(records) {
        loader.push(record?).map_err(invalid_data)?;
    }
    loader.finish(manifest.last.map_or(0, |pos| pos.index), manifest.digest).map_err(invalid_data)
}

/// Returns an error if the digest of the records isn't the expected one.
pub(crate) fn verify_digest<E: Into<BoxError>>(
    records: impl IntoIterator<Item = Result<Vec<u8>, E>>,
    expected: u128,
) -> io::Result<()> {
    let mut digest = RecordDigest::default();
    for record in decode_records(records) {
        digest.push(&record?).map_err(invalid_data)?;
    }
    let found = digest.finish();
    if found != expected {
        return Err(invalid_data(Mismatch::Digest { found, expected }));
    }
    Ok(())
}

/// Encodes a manifest for the network.
pub(crate) fn encode_manifest(manifest: &SnapshotManifest) -> io::Result<Vec<u8>> {
    codec::encode(MANIFEST_MAGIC, MANIFEST_VERSION, manifest).map_err(invalid_data)
}

/// Decodes a manifest from the network.
pub(crate) fn decode_manifest(bytes: &[u8]) -> io::Result<SnapshotManifest> {
    codec::decode(MANIFEST_MAGIC, MANIFEST_VERSION..=MANIFEST_VERSION, bytes).map_err(invalid_data)
}

/// Encodes a record of the index.
pub(crate) fn encode_record(record: &SnapshotRecord) -> io::Result<Vec<u8>> {
    codec::encode_within(RECORD_MAGIC, RECORD_VERSION, record, MAX_RECORD_BYTES).map_err(invalid_data)
}

/// Decodes a record of a generation or a backup.
pub(crate) fn decode_record(bytes: &[u8]) -> io::Result<SnapshotRecord> {
    codec::decode_within(RECORD_MAGIC, RECORD_VERSION..=RECORD_VERSION, bytes, MAX_RECORD_BYTES).map_err(invalid_data)
}

fn decode_records<E: Into<BoxError>>(
    records: impl IntoIterator<Item = Result<Vec<u8>, E>>,
) -> impl Iterator<Item = io::Result<SnapshotRecord>> {
    records.into_iter().map(|record| decode_record(&record.map_err(invalid_data)?))
}

/// Makes a written snapshot the latest generation, if its digest is that of the manifest. Blocking.
pub(crate) fn publish(writer: SnapshotWriter, manifest: SnapshotManifest) -> io::Result<SnapshotFile> {
    let expected = manifest.digest;
    let sealed = writer.seal(manifest).map_err(invalid_data)?;
    verify_digest(sealed.records().map_err(invalid_data)?, expected)?;
    sealed.publish().map(SnapshotFile).map_err(invalid_data)
}

/// Creates the manifest of a snapshot that was begun at `point`.
pub(crate) fn manifest(cluster_id: u128, point: &SnapshotPoint, record_count: u64) -> io::Result<SnapshotManifest> {
    let membership = entry_codec::encode_members(point.membership_at, &point.membership).map_err(invalid_data)?;
    Ok(SnapshotManifest {
        cluster_id,
        last: point.at,
        membership,
        records: record_count,
        digest: point.digest,
        time_us: point.time_us,
    })
}

/// Receives the chunks after the first, which had the manifest, and stores them as a generation.
///
/// # Errors
/// The cluster, the number of records, a checksum or the digest is wrong; the stream fails or stalls for
/// [`CHUNK_TIMEOUT`]; or the disk fails.
pub(crate) async fn receive<E: Into<BoxError>>(
    store: Arc<SnapshotStore>,
    cluster_id: u128,
    wire_manifest: &[u8],
    mut chunks: impl Stream<Item = Result<wire::SnapshotChunk, E>> + Unpin,
) -> io::Result<SnapshotFile> {
    let manifest = decode_manifest(wire_manifest)?;
    if manifest.cluster_id != cluster_id {
        return Err(invalid_data(Mismatch::Cluster { found: manifest.cluster_id }));
    }
    let mut writer = blocking(move || store.begin().map_err(invalid_data)).await?;
    let mut record_count = 0u64;
    let stalled = |_| io::Error::new(io::ErrorKind::TimedOut, "the peer stopped sending the snapshot");
    while let Some(chunk) = tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await.map_err(stalled)? {
        let chunk = chunk.map_err(invalid_data)?;
        record_count += chunk.records.len() as u64;
        writer = blocking(move || put_all(writer, &chunk.records)).await?;
    }
    if record_count != manifest.records {
        return Err(invalid_data(Mismatch::Records { found: record_count, expected: manifest.records }));
    }
    blocking_write(move || publish(writer, manifest)).await
}

fn put_all(mut writer: SnapshotWriter, records: &[bytes::Bytes]) -> io::Result<SnapshotWriter> {
    for record in records {
        writer.put(record).map_err(invalid_data)?;
    }
    Ok(writer)
}

#[cfg(test)]
mod tests;

//! Saves session affinity in the data directory, so that conversations keep their engines when all nodes restart.
//!
//! The file is a sequence of envelopes, each with one [`Chunk`], so a node never holds the whole file in memory. The file
//! is only a hint. It isn't synced, and reading stops at an envelope that is damaged or of another version.

use prefixd_net::failures::Operation;
use prefixd_raft::Node;
use prefixd_routing::live::AffinityRevision;
use prefixd_routing::router::Router;
use prefixd_storage::codec::{self, Magic};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

const FILE_NAME: &str = "affinity";
const MAGIC: Magic = *b"PFAF";
const VERSION: u16 = 1;
/// Minimum time between two saves.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// A large file is saved less often, to stay within this rate.
const MAX_BYTES_PER_SECOND: usize = 256 << 10;

/// The body of an envelope.
#[derive(Serialize, Deserialize)]
struct Chunk {
    saved_at: SystemTime,
    #[serde(with = "serde_bytes")]
    updates: Vec<u8>,
}

/// The file of a router.
#[derive(Clone)]
pub(crate) struct AffinityFile {
    path: PathBuf,
    router: Arc<Router>,
}

/// Outcome of the latest save.
#[derive(Copy, Clone, Default)]
struct Saved {
    revision: AffinityRevision,
    bytes: usize,
}

impl AffinityFile {
    pub(crate) fn new(data_dir: &Path, router: Arc<Router>) -> Self {
        Self { path: data_dir.join(FILE_NAME), router }
    }

    /// Adds the content of the file to the router.
    pub(crate) async fn restore(self) {
        let restore = move || {
            let restored = read_chunks(&self.path, |Chunk { saved_at, updates }| {
                self.router.live().restore_affinity(&updates, saved_at.elapsed().unwrap_or_default());
            });
            if let Err(error) = restored
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(path = %self.path.display(), %error, "ignoring unreadable session affinity");
            }
        };
        _ = spawn_blocking(restore).await;
    }

    /// Saves periodically, and a last time when `stop` is cancelled.
    pub(crate) async fn keep_saving(self, node: Node, stop: CancellationToken) {
        // The file must not be replaced before it was restored.
        if stop.run_until_cancelled(self.router.live().synced().cancelled()).await.is_none() {
            return;
        }
        let mut saved = Saved::default();
        let saving = node.failures().operation("save the session affinity");
        let mut is_last = false;
        while !is_last {
            let interval = MIN_INTERVAL.max(Duration::from_secs((saved.bytes / MAX_BYTES_PER_SECOND) as u64));
            is_last = tokio::time::timeout(interval, stop.cancelled()).await.is_ok();
            if !node.has_disk_problem() {
                let file = self.clone();
                let saving = saving.clone();
                saved = spawn_blocking(move || file.save_if_changed(saved, &saving)).await.unwrap_or(saved);
            }
        }
    }

    fn save_if_changed(&self, last: Saved, saving: &Operation) -> Saved {
        let revision = self.router.live().affinity_revision();
        if revision == last.revision && !saving.has_failed() {
            return last;
        }
        let saved_at = SystemTime::now();
        let mut bytes = 0;
        let written = replace_file(&self.path, |file| {
            self.router.live().export_affinity(|updates| {
                bytes += updates.len();
                write_chunk(file, &Chunk { saved_at, updates })
            })
        });
        saving.record(&written);
        if written.is_err() {
            bytes = bytes.max(last.bytes);
        }
        Saved { revision, bytes }
    }
}

/// Visits the chunks of a file, up to the first error.
fn read_chunks(path: &Path, mut visit: impl FnMut(Chunk)) -> io::Result<()> {
    let mut file = BufReader::new(File::open(path)?);
    while !file.fill_buf()?.is_empty() {
        let mut header = [0; codec::HEADER_BYTES];
        file.read_exact(&mut header)?;
        let envelope_bytes = codec::envelope_bytes(&header).min(codec::SMALL_BODY_LIMIT_BYTES + codec::OVERHEAD_BYTES);
        let mut envelope = Vec::new();
        header.chain(&mut file).take(envelope_bytes as u64).read_to_end(&mut envelope)?;
        visit(codec::decode(MAGIC, VERSION..=VERSION, &envelope).map_err(io::Error::other)?);
    }
    Ok(())
}

fn write_chunk(file: &mut File, chunk: &Chunk) -> io::Result<()> {
    let envelope = codec::encode(MAGIC, VERSION, chunk).map_err(io::Error::other)?;
    file.write_all(&envelope)
}

/// Replaces a file with the output of `write`. The file remains unchanged if `write` fails.
fn replace_file(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    if let Err(error) = write(&mut file) {
        _ = fs::remove_file(&temporary);
        return Err(error);
    }
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_routing_protocols::live::Update;
    use prefixd_routing_protocols::live::update::Kind;
    use prefixd_test_support::fixtures::stored_formats;
    use prost::Message;

    #[test]
    fn reads_the_chunks_that_precede_any_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        let mut file = File::create(&path).unwrap();
        let numbers = [1, 2, 3];
        for number in numbers {
            write_chunk(&mut file, &Chunk { saved_at: SystemTime::now(), updates: vec![number] }).unwrap();
        }
        let intact = fs::read(&path).unwrap();
        let read = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            let mut found = Vec::new();
            let is_ok = read_chunks(&path, |chunk| found.extend(chunk.updates)).is_ok();
            (found, is_ok)
        };
        assert_eq!(read(&intact), (numbers.to_vec(), true));

        let envelope_bytes = intact.len() / numbers.len();
        for offset in 0..intact.len() {
            let preceding = &numbers[..offset / envelope_bytes];
            let is_boundary = offset % envelope_bytes == 0;
            assert_eq!(read(&intact[..offset]), (preceding.to_vec(), is_boundary), "truncated at {offset}");
            let mut damaged = intact.clone();
            damaged[offset] ^= 0xff;
            assert_eq!(read(&damaged), (preceding.to_vec(), false), "damaged at {offset}");
        }
    }

    #[test]
    fn reads_the_files_of_released_versions() {
        for release in stored_formats() {
            let mut content = Vec::new();
            read_chunks(&release.join("data").join(FILE_NAME), |chunk| content.extend(chunk.updates)).unwrap();
            let mut updates = content.as_slice();
            let mut placements = Vec::new();
            while !updates.is_empty() {
                if let Some(Kind::Placements(message)) = Update::decode_length_delimited(&mut updates).unwrap().kind {
                    placements.extend(message.placements);
                }
            }
            assert_eq!(placements.len(), 3);
            assert!(placements.iter().all(|placement| placement.replica.starts_with("127.255.255.1:")));
        }
    }
}

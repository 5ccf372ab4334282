//! Saves session affinity in the data directory, so that conversations keep their engines when all nodes restart.
//!
//! The file is only a hint. It isn't synced, and a file that is missing, damaged or of another version is ignored.

use prefixd_raft::Node;
use prefixd_routing::router::Router;
use prefixd_storage::codec::{self, Magic};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

const FILE_NAME: &str = "affinity";
const MAGIC: Magic = *b"PFAF";
const VERSION: u16 = 1;
const MAX_BYTES: usize = 256 << 20;
/// Minimum time between two saves.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// A large file is saved less often, to stay within this rate.
const MAX_BYTES_PER_SECOND: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
struct Content {
    saved_at: SystemTime,
    #[serde(with = "serde_bytes")]
    updates: Vec<u8>,
}

/// The file of a router.
#[derive(Clone)]
pub(super) struct AffinityFile {
    path: PathBuf,
    router: Arc<Router>,
}

/// Outcome of the latest save.
#[derive(Copy, Clone, Default)]
struct Saved {
    revision: (u64, usize),
    bytes: usize,
    has_failed: bool,
}

impl AffinityFile {
    pub(super) fn new(data_dir: &Path, router: Arc<Router>) -> Self {
        Self { path: data_dir.join(FILE_NAME), router }
    }

    /// Adds the content of the file to the router.
    pub(super) async fn restore(self) {
        let restore = move || match read(&self.path) {
            Ok(Content { saved_at, updates }) => {
                self.router.live().restore_affinity(&updates, saved_at.elapsed().unwrap_or_default());
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(path = %self.path.display(), %error, "ignoring the saved session affinity"),
        };
        _ = spawn_blocking(restore).await;
    }

    /// Saves periodically, and a last time when `stop` is cancelled.
    pub(super) async fn keep_saving(self, node: Node, stop: CancellationToken) {
        // The file must not be replaced before it was restored.
        if stop.run_until_cancelled(self.router.live().synced().cancelled()).await.is_none() {
            return;
        }
        let mut saved = Saved::default();
        let mut is_last = false;
        while !is_last {
            let interval = MIN_INTERVAL.max(Duration::from_secs((saved.bytes / MAX_BYTES_PER_SECOND) as u64));
            is_last = tokio::time::timeout(interval, stop.cancelled()).await.is_ok();
            if !node.has_disk_problem() {
                let file = self.clone();
                saved = spawn_blocking(move || file.save_if_changed(saved)).await.unwrap_or(saved);
            }
        }
    }

    fn save_if_changed(&self, last: Saved) -> Saved {
        let affinity = self.router.live().affinity();
        if affinity.revision == last.revision && !last.has_failed {
            return last;
        }
        let content = Content { saved_at: SystemTime::now(), updates: affinity.updates };
        let written = write(&self.path, &content);
        if let Err(error) = &written
            && !last.has_failed
        {
            tracing::warn!(path = %self.path.display(), %error, "can't save the session affinity");
        }
        Saved { revision: affinity.revision, bytes: content.updates.len(), has_failed: written.is_err() }
    }
}

fn read(path: &Path) -> io::Result<Content> {
    let mut bytes = Vec::new();
    File::open(path)?.take((MAX_BYTES + codec::OVERHEAD_BYTES) as u64).read_to_end(&mut bytes)?;
    codec::decode_within(MAGIC, VERSION..=VERSION, &bytes, MAX_BYTES).map_err(io::Error::other)
}

fn write(path: &Path, content: &Content) -> io::Result<()> {
    let bytes = codec::encode_within(MAGIC, VERSION, content, MAX_BYTES).map_err(io::Error::other)?;
    let temporary = path.with_extension("tmp");
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    if let Err(error) = file.write_all(&bytes) {
        _ = fs::remove_file(&temporary);
        return Err(error);
    }
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_proto::live::Update;
    use prefixd_proto::live::update::Kind;
    use prefixd_test_support::fixtures::releases;
    use prost::Message;

    #[test]
    fn reads_the_files_of_released_versions() {
        for release in releases() {
            let content = read(&release.join("data").join(FILE_NAME)).unwrap();
            let mut updates = content.updates.as_slice();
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

//! Calls from a subscriber to its peers, for saved blocks. `subscribe.proto` defines the messages.

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use prefixd_net::links::Frames;
use prefixd_raft::Node;
use prefixd_routing::router::Router;
use prefixd_routing_protocols::subscribe::call::Kind;
use prefixd_routing_protocols::subscribe::{Call, FetchBlocks, FileChunk};
use prefixd_sidecar::state_file::{saved_files, store_copy, trim_folder};
use prost::Message;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Maximum wait for the next frame of an answer.
const TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 1 << 20;
const MAX_CONCURRENT_READS: usize = 16;

/// Limits the reads for peers. On a stalled disk, a read keeps its thread after the peer has timed out and called again.
static READS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_READS);

/// Makes and answers the calls.
pub(super) struct PeerCalls {
    node: Node,
    router: Arc<Router>,
    dir: PathBuf,
    /// Largest size of an engine's files.
    max_bytes: usize,
}

impl PeerCalls {
    /// Answers the calls of other nodes from now on, until it is dropped.
    pub(super) fn start(node: Node, router: Arc<Router>, dir: PathBuf, max_bytes: usize) -> Arc<Self> {
        // A failure is reported when the first subscription starts.
        let created = dir.clone();
        spawn_blocking(move || std::fs::create_dir(created));
        let calls = Arc::new(Self { node, router, dir, max_bytes });
        let weak = Arc::downgrade(&calls);
        calls.node.add_call_handler(move |message| {
            let Kind::FetchBlocks(request) = Call::decode(message).ok()?.kind? else { return None };
            Some(weak.upgrade()?.answer(request))
        });
        calls
    }

    /// Folder with the saved blocks of all engines.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Folder with the saved blocks of the engine at a URL.
    pub(super) fn dir_of(&self, engine: &str) -> PathBuf {
        let hash = Sha256::digest(engine).first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
        self.dir.join(format!("{hash:016x}"))
    }

    /// Copies the blocks of an engine from the nodes that have saved them later than this one.
    pub(super) async fn fetch_blocks(&self, engine: &str) {
        for peer in self.router.live().peers() {
            self.fetch_from(peer, engine).await;
        }
    }

    async fn fetch_from(&self, peer: u64, engine: &str) -> Option<()> {
        let dir = self.dir_of(engine);
        let listed = dir.clone();
        let saved_us = spawn_blocking(move || saved_files(&listed)).await.ok()?;
        let mut frames =
            self.call(peer, Kind::FetchBlocks(FetchBlocks { engine: engine.to_owned(), saved_us })).await?;
        let mut content = Vec::new();
        while content.len() <= self.max_bytes {
            let FileChunk { name, saved_us, data, last } =
                FileChunk::decode(timeout(TIMEOUT, frames.next()).await.ok()??).ok()?;
            content.extend_from_slice(&data);
            if last {
                let (dir, content) = (dir.clone(), std::mem::take(&mut content));
                let max_bytes = self.max_bytes;
                let store = move || store_copy(&dir, &name, saved_us, &content).map(|()| trim_folder(&dir, max_bytes));
                let stored = spawn_blocking(store).await.ok()?;
                stored
                    .inspect_err(|error| tracing::debug!(engine, %error, "can't store the blocks of an engine"))
                    .ok()?;
            }
        }
        None
    }

    async fn call(&self, peer: u64, kind: Kind) -> Option<Frames> {
        let answer =
            timeout(TIMEOUT, self.node.call(peer, Call { kind: Some(kind) }.encode_to_vec().into())).await.ok()?;
        answer.inspect_err(|why| tracing::debug!(peer, %why, "a call to a peer for an engine's blocks failed")).ok()
    }

    fn answer(&self, request: FetchBlocks) -> Frames {
        let dir = self.dir_of(&request.engine);
        let chunks = read_for_peer(move || newer_files(&dir, &request.saved_us));
        chunks.into_stream().flat_map(stream::iter).map(|chunk| chunk.encode_to_vec().into()).boxed()
    }
}

/// Runs a blocking read within the limit of [`READS`]. A read that panics yields no chunks.
async fn read_for_peer(read: impl FnOnce() -> Vec<FileChunk> + Send + 'static) -> Vec<FileChunk> {
    let permit = READS.acquire().await;
    let task = spawn_blocking(move || {
        let _permit = permit;
        read()
    });
    task.await.unwrap_or_default()
}

/// The files of a folder that were saved later than those of the caller. It blocks.
fn newer_files(dir: &Path, known: &HashMap<String, u64>) -> Vec<FileChunk> {
    let mut chunks = Vec::new();
    for (name, saved_us) in saved_files(dir).into_iter().filter(|(name, at)| known.get(name) < Some(at)) {
        let mut rest = Bytes::from(std::fs::read(dir.join(&name)).unwrap_or_default());
        while !rest.is_empty() {
            let data = rest.split_to(rest.len().min(CHUNK_BYTES));
            chunks.push(FileChunk { name: name.clone(), saved_us, data, last: rest.is_empty() });
        }
    }
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn abandoned_reads_of_a_stalled_disk_keep_a_limited_number_of_threads() {
        let mut stalled_reads = Vec::new();
        for _ in 0..2 * MAX_CONCURRENT_READS {
            let (disk, chunks) = mpsc::channel();
            let call = read_for_peer(move || chunks.recv().unwrap_or_default());
            assert!(call.now_or_never().is_none());
            stalled_reads.push(disk);
        }

        // A read that never started has dropped its receiver.
        let started = stalled_reads.iter().filter(|disk| disk.send(Vec::new()).is_ok()).count();
        assert_eq!(started, MAX_CONCURRENT_READS);

        let chunks = read_for_peer(|| vec![FileChunk::default()]).await;
        assert_eq!(chunks.len(), 1);
    }
}

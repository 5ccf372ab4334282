//! Records the requests of all nodes as a trace for `prefixd replay`: times, lengths and keyed hashes, never text or
//! tokens.

use crate::pick::Claim;
use prefixd_net::environment;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Bytes of text between two hashed prefixes of an outline.
pub const OUTLINE_BYTES: usize = 2 << 10;
/// Capacity of the write queue. Further requests are dropped from the trace.
const MAX_QUEUED: usize = 4_096;
/// Size of the file at which the recording ends.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// A trace that is being recorded, by a thread of its own.
#[derive(Clone, Debug)]
pub struct TraceRecorder(SyncSender<(u64, Claim)>);

impl TraceRecorder {
    /// Starts to append to a file.
    ///
    /// # Errors
    /// The file can't be opened.
    pub fn start(path: &Path) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        let (sender, requests) = sync_channel(MAX_QUEUED);
        std::thread::Builder::new().name("trace".into()).spawn(move || {
            if let Err(error) = write(file, &requests) {
                tracing::warn!(%error, "stopped recording the trace");
            }
        })?;
        Ok(Self(sender))
    }

    /// Records a request that an engine got at a time, without blocking.
    pub(crate) fn record(&self, now_us: u64, claim: &Claim) {
        if claim.tokens > 0 {
            _ = self.0.try_send((now_us.saturating_sub(claim.waited_us), claim.clone()));
        }
    }
}

fn write(mut file: File, requests: &Receiver<(u64, Claim)>) -> io::Result<()> {
    // The key is never stored, so nobody can test whether the trace has a given text.
    let key = environment::random();
    let mut bytes = file.metadata()?.len();
    for (arrived_us, claim) in requests {
        // JSON has integers of 53 bits.
        let ids = claim.outline.iter().map(|prefix| xxh3_64_with_seed(&prefix.hash.to_le_bytes(), key) >> 11);
        let line = serde_json::json!({
            "timestamp": arrived_us / 1_000,
            "input_length": claim.tokens,
            "block_bytes": OUTLINE_BYTES,
            "hash_ids": ids.collect::<Vec<_>>(),
        });
        let line = format!("{line}\n");
        bytes += line.len() as u64;
        if bytes > MAX_FILE_BYTES {
            return Err(io::Error::other("the file has reached 1 GiB"));
        }
        file.write_all(line.as_bytes())?;
    }
    Ok(())
}

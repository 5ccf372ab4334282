//! Live state that outlasts a process: a successor subscribes to its predecessor, and session affinity can be saved.

use crate::live::Live;
use bytes::Bytes;
use futures::StreamExt;
use prefixd_net::links::{Frames, SharedState};
use prefixd_routing_protocols::live::Update;
use prefixd_routing_protocols::live::update::Kind;
use prost::Message;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often a node announces that its predecessor still runs, and for how long an announcement holds.
const PREDECESSOR_INTERVAL: Duration = Duration::from_millis(500);
const PREDECESSOR_LIMIT: Duration = Duration::from_secs(5);
/// Size at which a chunk of exported session affinity is complete.
const CHUNK_BYTES: usize = 64 << 10;

/// A value that changes when this node routes a request, or when the number of session affinity entries changes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct AffinityRevision {
    requests: u64,
    entries: usize,
}

impl Live {
    /// Returns the revision of the session affinity. Blocks while it counts the entries.
    pub fn affinity_revision(&self) -> AffinityRevision {
        let requests = self.requests.load(Ordering::Relaxed);
        let mut entries = 0;
        self.state.for_each_affinity(|_, kind| {
            entries += if let Kind::Placements(message) = &kind { message.placements.len() } else { 1 };
        });
        AffinityRevision { requests, entries }
    }

    /// Passes the engines of conversations and the clients of stored responses to `write`, in chunks of about 64 KiB.
    /// A chunk consists of length-delimited `Update` messages, and contains no prompt text. Blocks until the last chunk
    /// is written, but holds no lock while `write` runs.
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn export_affinity(&self, mut write: impl FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        let mut chunk = Vec::new();
        let mut written = Ok(());
        self.state.for_each_affinity(|tenant, kind| {
            if written.is_err() {
                return;
            }
            let update = Update { tenant: tenant.to_owned(), kind: Some(kind) };
            chunk.extend(update.encode_length_delimited_to_vec());
            if chunk.len() >= CHUNK_BYTES {
                written = write(std::mem::take(&mut chunk));
            }
        });
        written?;
        write(chunk)
    }

    /// Adds a chunk that [`Live::export_affinity`] produced `age` ago. Blocks while it fills the tables.
    pub fn restore_affinity(&self, mut updates: &[u8], age: Duration) {
        let age_us = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        while let Ok(Update { tenant, kind }) = Update::decode_length_delimited(&mut updates) {
            if let Some(mut kind) = kind {
                add_age(&mut kind, age_us);
                self.state.apply(&tenant, kind);
            }
        }
    }

    /// Returns the state of this process and all its later updates, for the [`Live::inherit`] of its successor.
    pub fn updates_for_successor(&self) -> Frames {
        // The successor learns the requests of other nodes from them. By then, these may have ended.
        let own = self.state.origin;
        let is_needed = move |frame: &Bytes| open_request_origin(frame).is_none_or(|origin| origin == own);
        self.serve(futures::stream::pending().boxed()).filter(move |frame| std::future::ready(is_needed(frame))).boxed()
    }

    /// Applies the updates of this node's previous process until they end. Cancels `synced` once its state has arrived.
    pub async fn inherit(&self, frames: Frames, synced: &CancellationToken) {
        let announce = async {
            loop {
                self.state.apply("", Kind::PredecessorRuns(true));
                self.state.outbox.publish("", || Kind::PredecessorRuns(true));
                tokio::time::sleep(PREDECESSOR_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = announce => {}
            () = self.apply_inherited(frames, synced) => {}
        }
    }

    /// True if the previous process of any node still serves connections. It learns of no change to the engines.
    pub(crate) fn has_predecessor(&self) -> bool {
        self.state.predecessor_at.lock().is_some_and(|at| at.elapsed() < PREDECESSOR_LIMIT)
    }

    async fn apply_inherited(&self, mut frames: Frames, synced: &CancellationToken) {
        let mut origin = None;
        while let Some(frame) = frames.next().await {
            let Ok(Update { tenant, kind: Some(kind) }) = Update::decode(frame) else { continue };
            match &kind {
                Kind::Synced(message) => {
                    origin = Some(message.origin);
                    synced.cancel();
                }
                // The other nodes no longer subscribe to the previous process.
                Kind::Placements(_) | Kind::StoredResponse(_) | Kind::ResponseOwner(_) | Kind::Progress(_) => {
                    self.state.outbox.publish(&tenant, || kind.clone())
                }
                _ => {}
            }
            self.state.apply(&tenant, kind);
            tokio::task::coop::consume_budget().await;
        }
        synced.cancel();
        if let Some(origin) = origin {
            self.state.lose_origin(origin);
        }
    }
}

/// The process that serves a request in flight; `None` for other updates.
fn open_request_origin(frame: &[u8]) -> Option<u64> {
    let Kind::Open(open) = Update::decode(frame).ok()?.kind? else { return None };
    Some(open.assignment?.request?.id?.origin)
}

fn add_age(kind: &mut Kind, age_us: u64) {
    match kind {
        Kind::Placements(message) => {
            for placement in &mut message.placements {
                placement.age_us = placement.age_us.saturating_add(age_us);
            }
        }
        Kind::Reservation(reservation) => {
            reservation.age_us = reservation.age_us.saturating_add(age_us);
            reservation.idle_us = reservation.idle_us.saturating_add(age_us);
        }
        _ => {}
    }
}

//! Reports the cache changes of the simulated engines to prefixd, with one task per engine that keeps their order. Changes
//! that wait in its queue are sent together, unless they contradict each other. The replay can wait until all changes of
//! given blocks are acknowledged.

use bytes::Bytes;
use futures::StreamExt;
use prefixd_client::Client;
use prefixd_proto::inferencecache as pb;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum number of changes in the queue of an engine.
const QUEUED_CHANGES_MAX: usize = 64;
/// Maximum number of changes that are sent together.
const BATCH_CHANGES_MAX: usize = 32;
/// Maximum number of events in flight per engine. Each event needs a call of its own.
const EVENTS_IN_FLIGHT_MAX: usize = 32;
/// Number of attempts for a report or an event, in addition to the client's own retries.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Tenant, model and hash scheme of the reports.
#[derive(Debug, Clone)]
pub struct Scope {
    /// The tenant; each replay has its own.
    pub tenant_id: String,
    /// The model.
    pub model_id: String,
    /// The hash scheme.
    pub hash_scheme: String,
}

impl Scope {
    /// Returns a lookup for a chain of blocks.
    pub fn lookup(&self, blocks: &[u64], token_counts: Vec<i32>) -> pb::LookupRouteRequest {
        pb::LookupRouteRequest {
            model_id: self.model_id.clone(),
            tenant_id: self.tenant_id.clone(),
            hash_scheme: self.hash_scheme.clone(),
            block_hashes: blocks.iter().map(|&id| block_hash(id)).collect(),
            block_token_counts: token_counts,
            ..Default::default()
        }
    }
}

/// Change of an engine's cache by one request.
#[derive(Debug, Default)]
pub struct CacheChange {
    /// Leading blocks of the prompt that are cached now. Includes those that were cached before, because a report needs
    /// complete prefixes; it also refreshes them.
    pub chain: Vec<u64>,
    /// Number of tokens in each block.
    pub token_counts: Vec<i32>,
    /// Number of leading blocks that were cached before.
    pub hit_blocks: usize,
    /// Evicted blocks.
    pub evicted: Vec<u64>,
}

/// Reporting tasks of all engines.
pub struct Sidecars {
    queues: Vec<mpsc::Sender<CacheChange>>,
    acks: mpsc::Receiver<Ack>,
    /// Blocks with unacknowledged changes, and the number of these changes.
    pending: HashMap<u64, usize>,
    errors: u64,
}

/// Message that a batch of changes was acknowledged or has failed.
struct Ack {
    changed: Vec<u64>,
    errors: u64,
}

impl CacheChange {
    /// Returns the blocks that were added or evicted.
    fn changed_blocks(&self) -> Vec<u64> {
        self.chain[self.hit_blocks..].iter().chain(&self.evicted).copied().collect()
    }
}

/// Returns the replica id of an engine.
pub fn replica_id(engine: usize) -> String {
    format!("engine-{engine}")
}

/// Returns the engine with this replica id.
pub fn engine_of(replica_id: &str) -> Option<usize> {
    replica_id.strip_prefix("engine-")?.parse().ok()
}

/// Returns the hash of a block.
pub fn block_hash(id: u64) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

impl Sidecars {
    /// Starts a task for each engine.
    pub fn start(client: &Client, scope: &Scope, engines: usize) -> Self {
        let (ack_sender, acks) = mpsc::channel(engines * BATCH_CHANGES_MAX);
        let queues = (0..engines)
            .map(|engine| {
                let (sender, queue) = mpsc::channel(QUEUED_CHANGES_MAX);
                let sidecar = Sidecar { client: client.clone(), scope: scope.clone(), replica_id: replica_id(engine) };
                tokio::spawn(sidecar.run(queue, ack_sender.clone()));
                sender
            })
            .collect();
        Self { queues, acks, pending: HashMap::new(), errors: 0 }
    }

    /// Queues a change; waits while the queue is full. Cancel-safe: a dropped call has queued nothing.
    pub async fn submit(&mut self, engine: usize, change: CacheChange) {
        let changed = change.changed_blocks();
        if changed.is_empty() {
            return;
        }
        let queue = self.queues[engine].clone();
        loop {
            tokio::select! {
                permit = queue.reserve() => {
                    let Ok(permit) = permit else {
                        self.errors += 1; // the task has panicked
                        return;
                    };
                    permit.send(change);
                    for id in changed {
                        *self.pending.entry(id).or_default() += 1;
                    }
                    return;
                }
                Some(ack) = self.acks.recv() => self.record(ack),
            }
        }
    }

    /// Waits until all changes of these blocks are acknowledged.
    pub async fn wait_for_blocks(&mut self, blocks: &[u64]) {
        while blocks.iter().any(|id| self.pending.contains_key(id)) && self.wait_for_ack().await {}
    }

    /// Waits until all changes are acknowledged or have failed. Returns the number of failed reports and events.
    pub async fn finish(mut self) -> u64 {
        // Each task ends after its last change, and the channel of acknowledgements closes with the last task.
        self.queues.clear();
        while self.wait_for_ack().await {}
        self.errors
    }

    async fn wait_for_ack(&mut self) -> bool {
        let Some(ack) = self.acks.recv().await else { return false };
        self.record(ack);
        true
    }

    fn record(&mut self, ack: Ack) {
        self.errors += ack.errors;
        for id in ack.changed {
            if let Some(count) = self.pending.get_mut(&id) {
                *count -= 1;
                if *count == 0 {
                    self.pending.remove(&id);
                }
            }
        }
    }
}

/// Removes the reported data: reports an empty cache for every engine.
pub async fn clear(client: &Client, scope: &Scope, engines: usize) {
    let failed = futures::stream::iter(0..engines)
        .map(|engine| async move {
            let event = pb::CacheEvent {
                r#type: pb::cache_event::Type::AllCleared as i32,
                replica_id: replica_id(engine),
                model_id: scope.model_id.clone(),
                tenant_id: scope.tenant_id.clone(),
                ..Default::default()
            };
            client.publish(event).await.err()
        })
        .buffer_unordered(16)
        .filter_map(std::future::ready)
        .collect::<Vec<_>>()
        .await;
    if let Some(error) = failed.first() {
        tracing::warn!(tenant = scope.tenant_id, %error, "could not remove the data of the replay");
    }
}

struct Sidecar {
    client: Client,
    scope: Scope,
    replica_id: String,
}

impl Sidecar {
    async fn run(self, mut queue: mpsc::Receiver<CacheChange>, acks: mpsc::Sender<Ack>) {
        let mut next: Option<CacheChange> = None;
        loop {
            if next.is_none() {
                next = queue.recv().await;
            }
            let Some(first) = next else { return };
            let batch;
            (batch, next) = take_batch(first, &mut queue);
            let errors = self.send(&batch).await;
            let changed = batch.iter().flat_map(CacheChange::changed_blocks).collect();
            if acks.send(Ack { changed, errors }).await.is_err() {
                return;
            }
        }
    }

    /// Sends a batch and waits for the acknowledgements. Returns the number of failed reports and events.
    async fn send(&self, batch: &[CacheChange]) -> u64 {
        let updates: Vec<_> = batch
            .iter()
            .filter(|change| change.chain.len() > change.hit_blocks)
            .map(|change| self.update(change))
            .collect();
        let report = async {
            let has_updates = !updates.is_empty();
            u64::from(has_updates && !retry(|| self.client.report(updates.clone())).await)
        };
        let evicted: Vec<u64> = batch.iter().flat_map(|change| change.evicted.iter().copied()).collect();
        let events = futures::stream::iter(evicted)
            .map(|id| async move {
                let event = self.eviction(id);
                u64::from(!retry(|| self.client.publish(event.clone())).await)
            })
            .buffer_unordered(EVENTS_IN_FLIGHT_MAX)
            .fold(0, |sum, errors| async move { sum + errors });
        let (failed_reports, failed_events) = tokio::join!(report, events);
        failed_reports + failed_events
    }

    fn update(&self, change: &CacheChange) -> pb::CacheStateUpdate {
        let entry = pb::PrefixEntry {
            block_hashes: change.chain.iter().map(|&id| block_hash(id)).collect(),
            block_token_counts: change.token_counts.clone(),
            tier: pb::CacheTier::T1 as i32,
            ..Default::default()
        };
        pb::CacheStateUpdate {
            replica_id: self.replica_id.clone(),
            model_id: self.scope.model_id.clone(),
            tenant_id: self.scope.tenant_id.clone(),
            hash_scheme: self.scope.hash_scheme.clone(),
            prefixes: vec![entry],
            ..Default::default()
        }
    }

    fn eviction(&self, id: u64) -> pb::CacheEvent {
        pb::CacheEvent {
            r#type: pb::cache_event::Type::PrefixEvicted as i32,
            replica_id: self.replica_id.clone(),
            model_id: self.scope.model_id.clone(),
            tenant_id: self.scope.tenant_id.clone(),
            prefix_hash: block_hash(id),
            ..Default::default()
        }
    }
}

/// Retries a call until it succeeds or there are no attempts left. A failed call may have been applied; repeating it is
/// safe, because later changes of the same engine are sent afterwards.
async fn retry<T, Fut>(attempt: impl Fn() -> Fut) -> bool
where
    Fut: Future<Output = Result<T, prefixd_client::Error>>,
{
    for attempts_left in (0..ATTEMPTS_MAX).rev() {
        match attempt().await {
            Ok(_) => return true,
            Err(error) if attempts_left == 0 || !error.is_transient() => {
                tracing::warn!(%error, "a report of the replay failed");
                return false;
            }
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
    false
}

/// Takes changes from the queue that can be sent together, in any order. Also returns the first one that can't.
fn take_batch(first: CacheChange, queue: &mut mpsc::Receiver<CacheChange>) -> (Vec<CacheChange>, Option<CacheChange>) {
    let mut cached: HashSet<u64> = first.chain.iter().copied().collect();
    let mut evicted: HashSet<u64> = first.evicted.iter().copied().collect();
    let mut batch = vec![first];
    while batch.len() < BATCH_CHANGES_MAX {
        let Ok(change) = queue.try_recv() else { break };
        if change.chain.iter().any(|id| evicted.contains(id)) || change.evicted.iter().any(|id| cached.contains(id)) {
            return (batch, Some(change));
        }
        cached.extend(&change.chain);
        evicted.extend(&change.evicted);
        batch.push(change);
    }
    (batch, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(chain: &[u64], hit_blocks: usize, evicted: &[u64]) -> CacheChange {
        let token_counts = vec![512; chain.len()];
        CacheChange { chain: chain.to_vec(), token_counts, hit_blocks, evicted: evicted.to_vec() }
    }

    #[test]
    fn batch_ends_before_a_contradicting_change() {
        let (sender, mut queue) = mpsc::channel(8);
        for queued in [change(&[1, 3], 1, &[7]), change(&[1, 4], 1, &[3]), change(&[5], 0, &[])] {
            sender.try_send(queued).unwrap();
        }
        let (batch, next) = take_batch(change(&[1, 2], 0, &[8]), &mut queue);
        assert_eq!(batch.len(), 2, "the third change evicts a block of the second");
        let (batch, next) = take_batch(next.unwrap(), &mut queue);
        assert_eq!((batch.len(), next.is_none()), (2, true));
    }

    #[test]
    fn caching_a_block_again_waits_for_its_eviction() {
        let (sender, mut queue) = mpsc::channel(8);
        sender.try_send(change(&[1, 9], 1, &[])).unwrap();
        let (batch, next) = take_batch(change(&[1, 2], 0, &[9]), &mut queue);
        assert_eq!((batch.len(), next.is_some()), (1, true));
    }

    #[test]
    fn converts_replica_ids() {
        assert_eq!(engine_of(&replica_id(12)), Some(12));
        assert_eq!(engine_of("engine-x"), None);
        assert_eq!(engine_of("other"), None);
    }

    #[test]
    fn changed_blocks_are_added_or_evicted() {
        assert_eq!(change(&[1, 2, 3], 2, &[8]).changed_blocks(), [3, 8]);
    }
}

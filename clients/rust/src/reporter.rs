//! Reports what an engine has cached, from a background task. [`cached_blocks`] decides what to send.

mod cached_blocks;

use crate::{Client, ClientResponse, Error};
use cached_blocks::CachedBlocks;
use prefixd_api::MAX_HASH_BYTES;
use prefixd_api::engine::ReportRequest;
use prefixd_api::engine::report_response::Result as ReportResult;
use prefixd_api::inferencecache as pb;
use prefixd_fingerprint as fingerprint;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Pause before a failed call is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Timeout of the last report.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Options of [`EngineReporter::add_tokens`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PromptOptions<'a> {
    /// Adapter (LoRA) of the request; empty for the base model.
    pub adapter: &'a str,
    /// Cache salt of the request; empty if it has none.
    pub cache_salt: &'a str,
    /// Storage that has the blocks.
    pub tier: pb::CacheTier,
}

/// Options of [`EngineReporter::add`]. By default, the blocks begin a prompt of the base model.
#[derive(Clone, Copy, Debug, Default)]
pub struct BlockOptions<'a> {
    /// Adapter (LoRA) of the blocks; empty for the base model.
    pub adapter: &'a str,
    /// Storage that has the blocks. To report a move, add them again.
    pub tier: pb::CacheTier,
    /// Number of tokens of the prompt before the first block.
    pub start_tokens: u32,
    /// Hash of the block that ends at `start_tokens`. Without it, the reporter must resend the whole cache when the
    /// index drops entries.
    pub parent: Option<&'a [u8]>,
}

/// Error of an [`EngineReporter`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReporterError {
    /// A hash has this invalid length.
    #[error("a hash has {0} bytes, but it must have 1 to {MAX_HASH_BYTES}")]
    InvalidHash(usize),
    /// Another producer has registered the replica. The reporter has stopped.
    #[error("another process has registered this replica: give each engine its own replica id")]
    Replaced,
    /// A node has rejected the last call. The reporter keeps trying.
    #[error(transparent)]
    Refused(Arc<Error>),
    /// The changes weren't committed in time. The reporter keeps trying.
    #[error("the cluster has not accepted all changes in time")]
    TimedOut,
}

/// Reports the cache of one engine. Only [`flush`](Self::flush) and [`close`](Self::close) wait for the cluster.
///
/// A background task registers the engine, batches the changes, sends heartbeats, retries, and resends what the index
/// has lost. Dropping the reporter closes it without waiting.
pub struct EngineReporter {
    state: watch::Sender<State>,
    block_tokens: usize,
    /// The task ends when this is dropped.
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

struct State {
    blocks: CachedBlocks,
    /// Error that makes a flush fail at once.
    error: Option<ReporterError>,
}

impl Client {
    /// Starts to report the cache of an engine. `replica` needs `replica_id`, `hash_scheme` and `block_tokens`.
    ///
    /// # Panics
    /// If it is called outside a tokio runtime.
    pub fn report_engine(&self, tenant: &str, model: &str, replica: pb::RegisteredReplica) -> EngineReporter {
        let block_tokens = replica.block_tokens as usize;
        let replica_id = replica.replica_id.clone();
        let blocks = CachedBlocks::new(tenant.to_owned(), model.to_owned(), replica);
        let state = watch::Sender::new(State { blocks, error: None });
        let (stop, stopped) = oneshot::channel();
        let task = ReportTask { client: self.clone(), replica_id, state: state.clone() };
        EngineReporter { state, block_tokens, stop, task: tokio::spawn(task.run(stopped)) }
    }
}

impl EngineReporter {
    /// Records that the engine has cached all full blocks of a prompt, and returns their hashes.
    pub fn add_tokens(&self, tokens: &[u32], options: PromptOptions<'_>) -> Vec<[u8; 8]> {
        let PromptOptions { adapter, cache_salt, tier } = options;
        let root = if cache_salt.is_empty() { None } else { Some(fingerprint::salt_root(cache_salt)) };
        let chain = fingerprint::chain_from(root, tokens, self.block_tokens);
        let hashes: Vec<[u8; 8]> = chain.map(fingerprint::to_bytes).collect();
        self.state.send_modify(|state| state.blocks.add(&hashes, BlockOptions { adapter, tier, ..Default::default() }));
        hashes
    }

    /// Records that the engine has cached consecutive blocks. Each hash covers its block and all blocks before it.
    ///
    /// # Errors
    /// [`ReporterError::InvalidHash`]. No block was added.
    pub fn add(&self, hashes: &[impl AsRef<[u8]>], options: BlockOptions<'_>) -> Result<(), ReporterError> {
        for hash in hashes {
            let length = hash.as_ref().len();
            if !(1..=MAX_HASH_BYTES).contains(&length) {
                return Err(ReporterError::InvalidHash(length));
            }
        }
        self.state.send_modify(|state| state.blocks.add(hashes, options));
        Ok(())
    }

    /// Records that the engine has evicted blocks. `adapter` is empty for the base model.
    pub fn remove(&self, hashes: &[impl AsRef<[u8]>], adapter: &str) {
        self.state.send_modify(|state| state.blocks.remove(hashes, adapter));
    }

    /// Records that the engine's cache is empty.
    pub fn clear(&self) {
        self.state.send_modify(|state| state.blocks.clear());
    }

    /// Sets the engine's current statistics. Call it about once a second.
    pub fn set_stats(&self, stats: pb::ReplicaStats) {
        self.state.send_modify(|state| state.blocks.set_stats(stats));
    }

    /// Waits until the cluster has committed all earlier changes.
    ///
    /// # Errors
    /// [`ReporterError::Replaced`], [`ReporterError::Refused`] and [`ReporterError::TimedOut`].
    pub async fn flush(&self, timeout: Duration) -> Result<(), ReporterError> {
        let mut states = self.state.subscribe();
        let last_change = states.borrow().blocks.last_change;
        let settled = states.wait_for(|state| state.blocks.committed_change >= last_change || state.error.is_some());
        let Ok(Ok(state)) = tokio::time::timeout(timeout, settled).await else {
            return Err(ReporterError::TimedOut);
        };
        match &state.error {
            Some(error) if state.blocks.committed_change < last_change => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Reports that the engine stops, so that lookups omit it. Waits for at most 3 s.
    pub async fn close(self) {
        drop(self.stop);
        if let Err(error) = self.task.await {
            tracing::error!(%error, "the task of a reporter failed");
        }
    }
}

/// The background task of an [`EngineReporter`].
struct ReportTask {
    client: Client,
    replica_id: String,
    state: watch::Sender<State>,
}

impl ReportTask {
    async fn run(self, stopped: oneshot::Receiver<()>) {
        tokio::select! {
            () = self.report_until_replaced() => {
                tracing::error!(replica = self.replica_id, "stopped reporting: {}", ReporterError::Replaced);
                self.state.send_modify(|state| state.error = Some(ReporterError::Replaced));
            }
            _ = stopped => self.leave().await,
        }
    }

    async fn report_until_replaced(&self) {
        let mut states = self.state.subscribe();
        loop {
            if !self.state.borrow().blocks.is_registered() {
                self.register().await;
            }
            let wait = states.borrow_and_update().blocks.time_until_report(Instant::now().into_std());
            if !wait.is_zero() {
                let _ = tokio::time::timeout(wait, states.changed()).await;
                continue;
            }
            let request = self.next_report();
            let response = self.retry(|| self.client.report_changes(request.clone())).await;
            let now = Instant::now().into_std();
            match response.result() {
                ReportResult::Accepted => self.state.send_modify(|state| state.blocks.accepted(&response, now)),
                ReportResult::Replaced => return,
                _ => self.state.send_modify(|state| state.blocks.unregistered()),
            }
        }
    }

    async fn register(&self) {
        let request = self.state.borrow().blocks.registration(rand::random_range(1..=u64::MAX));
        let response = self.retry(|| self.client.register(request.clone())).await;
        if !response.conflict.is_empty() {
            tracing::error!(replica = self.replica_id, "the engine contradicts other engines: {}", response.conflict);
        }
        self.state.send_modify(|state| state.blocks.registered(&response));
    }

    fn next_report(&self) -> ReportRequest {
        let mut request = ReportRequest::default();
        self.state.send_modify(|state| request = state.blocks.report(Instant::now().into_std()));
        request
    }

    /// Repeats a call until it is answered.
    async fn retry<T, F: Future<Output = Result<ClientResponse<T>, Error>>>(&self, call: impl Fn() -> F) -> T {
        let mut is_logged = false;
        loop {
            let error = match call().await {
                Ok(response) => {
                    self.state.send_modify(|state| state.error = None);
                    return response.message;
                }
                Err(error) => error,
            };
            if !is_logged {
                tracing::warn!(replica = self.replica_id, %error, "can't report, trying again until it works");
                is_logged = true;
            }
            let refusal = if error.is_transient() { None } else { Some(ReporterError::Refused(Arc::new(error))) };
            self.state.send_modify(|state| state.error = refusal);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends a last report, which says that the engine stops.
    async fn leave(&self) {
        if !self.state.borrow().blocks.is_registered() {
            return;
        }
        let request = ReportRequest { leaving: true, ..self.next_report() };
        let outcome = tokio::time::timeout(LEAVE_TIMEOUT, self.client.report_changes(request)).await;
        if !matches!(outcome, Ok(Ok(_))) {
            tracing::warn!(replica = self.replica_id, "could not report that the engine stops");
        }
    }
}

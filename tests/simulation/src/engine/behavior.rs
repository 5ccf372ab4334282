//! Limits and faults that tests give an engine, and what the engine counts for them.

use axum::http::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;

/// Properties that an engine has from its start. The default engine publishes events and has no limits.
#[derive(Clone, Debug)]
pub struct Behavior {
    /// Whether the engine publishes KV cache events.
    pub has_events: bool,
    /// Whether `/health` and `/metrics` wait for the current prefill, as in a server that computes on its only thread.
    pub has_blocking_prefill: bool,
    /// Tokens in each event of a stream after the first event: `--stream-interval`. At least 1.
    pub stream_interval: u64,
    /// Tokens of reasoning that a stream omits after its first event. The last token of an answer is always visible.
    pub hidden_tokens: usize,
    /// Whether the engine has the pages of Ollama, so that a node must guess its number of slots.
    pub is_ollama: bool,
    /// Limit on the tokens of a prompt and its answer. It is listed as `max_model_len`, and longer requests get 400.
    pub context_tokens: Option<usize>,
    /// Names of the LoRA adapters that the engine serves beside its model.
    pub adapters: Vec<String>,
    /// A word that crashes the engine when it computes a prompt with it.
    pub fatal_word: Option<String>,
    /// A word for which a request gets 500, as after an exception in a chat template.
    pub failing_word: Option<String>,
    /// How the engine exchanges blocks with other engines.
    pub connector: Option<Connector>,
    /// Port of the connector's side channel; 0 stands for any free port.
    pub side_channel_port: u16,
}

/// A way to exchange blocks: one of vLLM's KV connectors, or one of SGLang's modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connector {
    /// `NixlConnector`, for separate prefill and decode.
    Nixl,
    /// `OffloadingConnector` with the tier `p2p`. The host tier is at least as large as the KV cache.
    PeerTier,
    /// SGLang with `--disaggregation-mode prefill`.
    SglangPrefill,
    /// SGLang with `--disaggregation-mode decode`.
    SglangDecode,
}

impl Default for Behavior {
    fn default() -> Self {
        Self {
            has_events: true,
            has_blocking_prefill: false,
            stream_interval: 1,
            hidden_tokens: 0,
            is_ollama: false,
            context_tokens: None,
            adapters: Vec::new(),
            fatal_word: None,
            failing_word: None,
            connector: None,
            side_channel_port: 0,
        }
    }
}

/// A fault of a running engine.
///
/// `/health`, `/metrics` and `/tokenize` keep answering, unless the engine is frozen or a blocking prefill stalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The engine accepts requests, but computes nothing.
    Stall,
    /// The engine accepts connections, but neither computes nor responds, as after SIGSTOP.
    Frozen,
    /// Generations are refused with this status. As with a wrong API key, 401 also applies to `/v1/models`.
    Status(StatusCode),
    /// Streams get the status 200 and an error as their first event. Other generations get 503.
    ErrorEvent,
    /// The adapters are no longer listed, and their requests get 404.
    AdapterUnloaded,
    /// The side channel doesn't reply. The transfers of peers that have used it before hang without a timeout.
    SilentSideChannel,
    /// The engine crashes once, when a peer next asks for blocks.
    CrashInTransfer,
    /// `/metrics` takes longer than a node waits for it.
    LateMetrics,
}

impl Fault {
    /// True if the engine makes no steps.
    pub fn stops_work(self) -> bool {
        matches!(self, Self::Stall | Self::Frozen)
    }
}

/// What became of an engine's requests. Requests for a single token are left out, because routers probe with them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Requests that were answered to the end.
    pub answered: usize,
    /// Requests that got an error instead of an answer.
    pub refused: usize,
    /// Requests whose client went away before the end of the answer, except during a transfer that hangs.
    pub cancelled: usize,
    /// Prompt and answer tokens that were computed for cancelled requests.
    pub cancelled_tokens: usize,
    /// Requests that crashed the engine.
    pub crashes: usize,
    /// Requests that asked another engine for blocks.
    pub transfers_begun: usize,
    /// Requests that received blocks which the engine lacked.
    pub transfers_completed: usize,
    /// Pulls of other engines that arrived while this engine was stalled or frozen.
    pub pulls_while_stopped: usize,
    /// Prefills whose blocks no decode engine has read or freed, even if they were for a single token.
    pub open_leases: usize,
}

/// Sets the fault of an engine and reads its counters. It can be passed on to the engine's next start.
#[derive(Debug, Default)]
pub struct Control {
    fault: Mutex<Option<Fault>>,
    /// Unlike a watch channel, it wakes its waiters in a reproducible order.
    changed: Notify,
    counters: Mutex<Counters>,
    has_gap: AtomicBool,
    busy_time: Mutex<Duration>,
}

impl Control {
    /// Replaces the current fault. With `None` the engine works again.
    pub fn set_fault(&self, fault: Option<Fault>) {
        *self.fault.lock() = fault;
        self.changed.notify_waiters();
    }

    /// Returns the current fault.
    pub fn fault(&self) -> Option<Fault> {
        *self.fault.lock()
    }

    /// Returns the current counters.
    pub fn counters(&self) -> Counters {
        *self.counters.lock()
    }

    /// Loses the engine's next events beyond any replay, so that its subscriber forgets all its blocks. Only for an
    /// engine of a simulated cluster.
    pub fn lose_events(&self) {
        self.has_gap.store(true, Relaxed);
    }

    /// Returns true once after [`Control::lose_events`].
    pub(crate) fn take_gap(&self) -> bool {
        self.has_gap.swap(false, Relaxed)
    }

    /// Returns the time of all steps so far, each multiplied by the engine's utilization in that step.
    pub(crate) fn busy_time(&self) -> Duration {
        *self.busy_time.lock()
    }

    pub(super) fn add_busy_time(&self, time: Duration) {
        *self.busy_time.lock() += time;
    }

    /// Locks the counters for a change.
    pub(super) fn count(&self) -> MutexGuard<'_, Counters> {
        self.counters.lock()
    }

    /// Waits until the engine doesn't have a fault.
    pub(super) async fn wait_for_end_of(&self, fault: Fault) {
        loop {
            let changed = self.changed.notified();
            if self.fault() != Some(fault) {
                return;
            }
            changed.await;
        }
    }
}

//! The router of a node without any of its settings. It starts when a gateway first calls Choose on any node, and has no
//! thread, timer or table before that. It contacts no engine, and answers nothing but Choose.
//!
//! A router announces Choose in its live state, so peers and successors start theirs (`live`). After all nodes have
//! restarted, the next Choose starts the routers, which then read their affinity files.

mod live;

use crate::affinity_file::AffinityFile;
use crate::{choose, metrics};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prefixd_index::engine::ReplicaId;
use prefixd_net::links::{Frames, SharedState};
use prefixd_net::port_runtime::PortRuntime;
use prefixd_proto::gateway::{ChooseRequest, ReportProgressRequest};
use prefixd_raft::Node;
use prefixd_routing::ReadIndex;
use prefixd_routing::api::choose::ChooseApi;
use prefixd_routing::router::{Router, RouterConfig};
use prefixd_server::extension::{Choice, Chooser};
use prefixd_server::health::MAX_START_DELAY;
use prefixd_server::live::Restore;
use prefixd_server::recent_lookups::RecentPrompt;
use prefixd_server::startup::host::Host;
use prefixd_tokenizer::Tokenizers;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::registry::Registry;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Maximum time for which a call waits for the affinity file.
const RESTORE_WAIT: Duration = Duration::from_millis(250);

/// A router that may not have started. Clones share it.
#[derive(Clone)]
pub(crate) struct OnDemandRouter(Arc<Shared>);

struct Shared {
    index: ReadIndex,
    tokenizers: Arc<Tokenizers>,
    config: RouterConfig,
    data_dir: PathBuf,
    /// See [`Restore::caught_up`].
    caught_up: CancellationToken,
    /// Cancelled when the node has the live state of its peers.
    synced: CancellationToken,
    /// Locked while the router starts.
    starting: Mutex<()>,
    running: SetOnce<Running>,
}

struct Running {
    router: Arc<Router>,
    api: ChooseApi,
    /// Cancelled when the affinity file has been read.
    restored: CancellationToken,
    _thread: PortRuntime,
}

impl OnDemandRouter {
    /// Prepares the router, and spawns the tasks that wait for its start.
    pub(crate) fn new(index: ReadIndex, config: RouterConfig, host: Host<'_>) -> Self {
        let Restore { caught_up, predecessor, restored } = host.restore;
        let this = Self(Arc::new(Shared {
            index,
            tokenizers: Arc::clone(&host.index.tokenizers),
            config,
            data_dir: host.config.settings.data_dir.clone(),
            caught_up,
            synced: CancellationToken::new(),
            starting: Mutex::default(),
            running: SetOnce::new(),
        }));
        let stop = host.lifecycle.writers_stopping.clone();
        host.tasks.writers.spawn(this.clone().keep_saving(host.index.node.clone(), stop));
        match predecessor {
            Some(frames) => {
                let inheriting = this.clone().inherit(frames, restored);
                tokio::spawn(host.lifecycle.closing.clone().run_until_cancelled_owned(inheriting));
            }
            None => restored.cancel(),
        }
        this
    }

    /// Returns the router, and starts it if it doesn't run.
    ///
    /// # Errors
    /// Its thread can't be created.
    fn start(&self) -> io::Result<&Running> {
        let shared = &self.0;
        if let Some(running) = shared.running.get() {
            return Ok(running);
        }
        let _starting = shared.starting.lock();
        if !shared.running.initialized() {
            let thread = PortRuntime::start("engines")?;
            let index = Arc::clone(&shared.index);
            let router =
                Router::new(index, Arc::clone(&shared.tokenizers), shared.config.clone(), thread.handle().clone());
            let restored = CancellationToken::new();
            let file = AffinityFile::new(&shared.data_dir, Arc::clone(&router));
            let restoring = restore(file, shared.caught_up.clone(), restored.clone());
            let synced = shared.synced.clone();
            let live = Arc::clone(router.live());
            thread.handle().spawn(async move {
                restoring.await;
                synced.cancelled().await;
                live.mark_synced();
            });
            let api = ChooseApi::new(Arc::clone(&router));
            // The lock keeps other callers from setting the value.
            _ = shared.running.set(Running { router, api, restored, _thread: thread });
            tracing::info!("started the router, because a gateway has called Choose");
        }
        shared.running.get().ok_or_else(|| io::Error::other("the router hasn't started"))
    }

    /// Saves the session affinity from the start of the router until `stop` is cancelled.
    async fn keep_saving(self, node: Node, stop: CancellationToken) {
        let Some(running) = stop.run_until_cancelled(self.0.running.wait()).await else { return };
        AffinityFile::new(&self.0.data_dir, Arc::clone(&running.router)).keep_saving(node, stop).await;
    }
}

/// Reads the affinity file once the cluster time is current. Without a quorum, it is also read before that.
async fn restore(file: AffinityFile, caught_up: CancellationToken, restored: CancellationToken) {
    if tokio::time::timeout(MAX_START_DELAY / 2, caught_up.cancelled()).await.is_err() {
        file.clone().restore().await;
        restored.cancel();
        caught_up.cancelled().await;
    }
    file.restore().await;
    restored.cancel();
}

impl Chooser for OnDemandRouter {
    fn choose(&self, request: ChooseRequest, is_dry_run: bool) -> BoxFuture<'_, Result<Choice, Status>> {
        Box::pin(async move {
            let running =
                self.start().map_err(|error| Status::unavailable(format!("can't start the router: {error}")))?;
            if !running.restored.is_cancelled() {
                _ = tokio::time::timeout(RESTORE_WAIT, running.restored.cancelled()).await;
            }
            choose::answer(&running.api, request, is_dry_run).await
        })
    }

    fn report_progress(&self, request: &ReportProgressRequest) {
        if let Some(running) = self.0.running.get() {
            running.api.report_progress(request);
        }
    }

    fn register_metrics(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.clone()));
    }

    fn recent_prompts(&self, replica: &ReplicaId) -> Vec<RecentPrompt> {
        self.0.running.get().map(|running| choose::recent_prompts(&running.router, replica)).unwrap_or_default()
    }

    fn replicas_without_sidecars(&self) -> Vec<ReplicaId> {
        self.0.running.get().map(|running| running.router.replicas_without_sidecars()).unwrap_or_default()
    }

    fn shared_state(self: Arc<Self>) -> Arc<dyn SharedState> {
        self
    }

    fn updates_for_successor(&self) -> Frames {
        self.frames_for_successor()
    }
}

impl fmt::Debug for OnDemandRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDemandRouter").finish_non_exhaustive()
    }
}

impl Collector for OnDemandRouter {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.running.get().map_or(Ok(()), |running| metrics::encode(&mut encoder, &running.router))
    }
}

//! Start of a node: opens the disk, serves the *node port* for peers and operators, and starts the background tasks.
//! Joining a cluster and catching up happen in the background.

use crate::config::{BootstrapMode, NodeConfig};
use crate::consensus::log_store::{CurrentLog, RaftLog};
use crate::context::fatal_error::FatalError;
use crate::context::{Context, ContextParts};
use crate::disk::deferred_open::log_or_placeholder;
use crate::disk::error::OpenDiskError;
use crate::disk::log_callbacks::LogCallbacks;
use crate::disk::open::{OpenedDisk, open_unless_damaged};
use crate::disk::storage::{Gauge, Latch, Storage};
use crate::disk::{space_monitor, standalone};
use crate::environment;
use crate::health::state::Health;
use crate::membership::state::MembershipState;
use crate::node::{Inner, Node, admin_server, background, join_cluster, peer_server};
use crate::recovery::backup::online::Restores;
use crate::recovery::backup::take::Backups;
use crate::state::apply_thread::ApplyHandle;
use crate::transport::limits::{BULK_STALL_TIMEOUT, KEEPALIVE_TIMEOUT, limit_stalls};
use crate::write::path::WritePath;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use prefixd_net::environment::random;
use prefixd_net::listener::AcceptPeriod;
use prefixd_net::tls::{self, ConnectionLimiter};
use prefixd_storage::{PeerDisks, peer_disks_path};
use socket2::SockRef;
use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// Maximum number of connections on the node port, for peers and operators.
const MAX_CONNECTIONS: usize = 256;
/// HTTP/2 flow control window of a stream.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// HTTP/2 flow control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Interval of the HTTP/2 pings that the node port sends.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Error of a node's start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Two peers have the same name.
    #[error("--peers names a node twice")]
    DuplicatePeer,
    /// The bootstrap mode needs peers.
    #[error("without --peers a node can only be started with --bootstrap=solo")]
    NoPeers,
    /// The data directory can't be used.
    #[error(transparent)]
    Disk(#[from] OpenDiskError),
    /// The thread that owns the index can't be started.
    #[error("could not start the index thread: {0}")]
    ApplyThread(#[source] io::Error),
    /// The node port can't be served.
    #[error("node port: {0}")]
    Port(#[source] io::Error),
}

impl Node {
    /// Starts a node and serves the node port. [`Node::is_ready`] tells when it has joined a cluster and caught up.
    /// Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The disk can't be used; the port can't be served; the configuration contradicts itself.
    #[inline(never)]
    pub fn start(config: NodeConfig, listener: TcpListener) -> BoxFuture<'static, Result<Node, StartError>> {
        // Without the box, every crate that starts a node would compile openraft's generic code again.
        Box::pin(async move {
            let bound_addr = listener.local_addr().map_err(StartError::Port)?;
            Self::open_and_start(config, bound_addr, |node| serve(node, listener)).await
        })
    }

    /// Starts a node whose port has the address `bound_addr`. `serve` must serve that port.
    pub(crate) async fn open_and_start(
        config: NodeConfig,
        bound_addr: SocketAddr,
        serve: impl FnOnce(&Node) -> Result<(), StartError>,
    ) -> Result<Node, StartError> {
        check_peers(&config)?;
        let hash_seed = random();
        let callbacks = LogCallbacks::new();
        let opened = open_data_dir(&config, &callbacks, hash_seed).await?;
        let inner = assemble(config, opened, bound_addr.to_string(), hash_seed, callbacks)?;
        let node = Node { inner: Arc::new(inner) };
        // The periodic measurement reports errors.
        _ = space_monitor::update(&node.inner.storage).await;
        if let Err(error) = serve(&node) {
            // Ends the tasks of the write path.
            node.inner.context.stopped.cancel();
            return Err(error);
        }
        background::start(&node.inner);
        background::spawn_essential(node.inner.context.clone(), Box::pin(join_cluster::run(node.inner.clone())));
        Ok(node)
    }
}

async fn open_data_dir(
    config: &NodeConfig,
    callbacks: &LogCallbacks,
    hash_seed: u64,
) -> Result<OpenedDisk, OpenDiskError> {
    if config.standalone {
        return standalone::open(config, callbacks, hash_seed).await;
    }
    let config = config.clone();
    let callbacks = callbacks.clone();
    environment::spawn_blocking(move || open_unless_damaged(&config, &callbacks, hash_seed)).await?
}

fn check_peers(config: &NodeConfig) -> Result<(), StartError> {
    let names: BTreeSet<&str> = config.peers.iter().map(|peer| peer.name.as_str()).collect();
    if names.len() != config.peers.len() {
        return Err(StartError::DuplicatePeer);
    }
    if names.is_empty() && config.bootstrap != BootstrapMode::Solo {
        return Err(StartError::NoPeers);
    }
    Ok(())
}

/// Creates the components of a node, and starts the apply thread and the write path.
fn assemble(
    config: NodeConfig,
    opened: OpenedDisk,
    bound_addr: String,
    hash_seed: u64,
    log_callbacks: LogCallbacks,
) -> Result<Inner, StartError> {
    let OpenedDisk { identity, bootstrap_state, log, snapshots, loaded, damage } = opened;
    let disk_space = log_callbacks.disk_space.clone();
    let fatal_error = log_callbacks.fatal_error.clone();
    let log = log_or_placeholder(log, &disk_space);
    let log_opened = Latch::default();
    if !disk_space.is_reopening() && !disk_space.has_failed() {
        log_opened.set();
    }
    let panic_sender = fatal_error.clone();
    let on_panic = move |why: String| _ = panic_sender.set(FatalError::Other(why));
    let state = ApplyHandle::start(loaded.state, &config.limits, on_panic).map_err(StartError::ApplyThread)?;
    let advertise_addr = config.advertise_addr.clone().unwrap_or(bound_addr);
    let context = Arc::new(Context::new(ContextParts { config, advertise_addr, state, disk_space, fatal_error }));
    if let Some(damage) = damage {
        context.stop_using_disk(damage);
    }
    load_disk_history(&context, bootstrap_state.state().cluster_id);
    let membership = Arc::new(MembershipState::new(context.clone(), bootstrap_state));
    let write = Arc::new(WritePath::start(context.clone()));
    let storage = Arc::new(Storage {
        context: context.clone(),
        incarnation: AtomicU64::new(identity.incarnation),
        store_uuid: identity.store_uuid,
        log: CurrentLog::new(RaftLog::new(log)),
        log_callbacks,
        log_opened,
        snapshots: Arc::new(snapshots),
        snapshots_set_aside: loaded.set_aside_count,
        receive_lock: tokio::sync::Mutex::default(),
        receiving: context.failures.operation("receive a snapshot from the leader"),
        hash_seed,
        highest_committed: AtomicU64::default(),
        has_moved_files: AtomicBool::default(),
        log_growth: Gauge::default(),
    });
    let health = Arc::new(Health::new(membership.clone(), write.clone(), storage.clone()));
    let backups = Backups::new(context.clone());
    let restores = Restores::new(write.clone());
    Ok(Inner {
        context,
        membership,
        write,
        backups,
        restores,
        storage,
        health,
        leadership: watch::Sender::new(false),
        recovery_request: watch::Sender::new(None),
        finding_source: OnceLock::new(),
        admin_extension: OnceLock::new(),
        subscription_handler: OnceLock::new(),
        call_handlers: parking_lot::Mutex::default(),
        activity_handler: OnceLock::new(),
        next_page_at: tokio::sync::Mutex::new(tokio::time::Instant::now()),
    })
}

/// Loads the stored history of the peers' disks. It detects an outdated copy that was restored while all nodes were
/// stopped.
fn load_disk_history(context: &Context, cluster_id: Option<u128>) {
    if context.disk_space.has_failed() {
        return;
    }
    match PeerDisks::read(&peer_disks_path(&context.config.data_dir)) {
        Ok(Some(history)) if Some(history.cluster_id) == cluster_id => context.disk_history.load(history.disks),
        // The history of another cluster is left over from before a recovery.
        Ok(Some(_) | None) => {}
        Err(error) => tracing::warn!(%error, "the record of the peers' disks can't be read and is replaced"),
    }
}

/// Serves the node port until the node has stopped.
fn serve(node: &Node, listener: TcpListener) -> Result<(), StartError> {
    let context = node.inner.context.clone();
    let tls = context.config.tls.as_ref().map(|tls| tls.port.clone());
    limit_stalls(&SockRef::from(&listener), BULK_STALL_TIMEOUT);
    let listener = AcceptPeriod::begun().until(&context.stopped).listener(listener);
    let limiter = ConnectionLimiter::evicting_largest_caller(MAX_CONNECTIONS);
    let incoming = tls::incoming(listener, tls, limiter).map_err(StartError::Port)?.map_ok(|connection| {
        // The handshake has checked the certificate, so this connection takes priority over unfinished handshakes.
        connection.slot().authorize();
        connection.closing_when_evicted()
    });
    let server = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .add_service(peer_server::server(node.inner.clone()))
        .add_service(admin_server::server(node.clone()));
    environment::spawn(async move {
        let stopped = context.stopped.clone();
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, stopped.cancelled_owned()).await {
            context.fail(FatalError::Other(format!("the node port failed: {error}")));
        }
    });
    Ok(())
}

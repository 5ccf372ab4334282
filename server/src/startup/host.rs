//! What a starting node gives to its [extension](crate::extension): the running index service, the phases of the node's life, and the
//! owner of its tasks.

use crate::config::Config;
use crate::config::credentials::Credentials;
use crate::extension::Started;
use crate::grpc::engine_reports::EngineReporting;
use crate::health::HealthSampler;
use crate::live::Restore;
use crate::startup::listeners::ExtensionListener;
use futures::future::BoxFuture;
use prefixd_net::listener::AcceptPeriod;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_raft::Node;
use prefixd_tokenizer::Tokenizers;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Starts an extension. A process calls it again if it takes its node back after a failed upgrade.
pub type StartExtension = fn(Host<'_>) -> BoxFuture<'_, anyhow::Result<Started>>;

/// A node that has loaded its state, and doesn't serve its gRPC port yet.
pub struct Host<'a> {
    /// The configuration, which includes the settings of the extension.
    pub config: &'a Config,
    /// The running parts of the index service.
    pub index: &'a IndexService,
    /// The phases of the node's start and stop.
    pub lifecycle: &'a Lifecycle,
    /// The extension adds its tasks and threads here, so that they end with the node.
    pub tasks: &'a mut Tasks,
    /// The ports that the extension has asked for, in the same order.
    pub listeners: Vec<ExtensionListener>,
    /// The addresses of all ports of the node.
    pub own_ports: Vec<SocketAddr>,
    /// The routes for health checks and metrics, which the extension may also serve on its own ports.
    pub pages: axum::Router,
    /// The live state of the previous process.
    pub restore: Restore,
    /// The extension drops this guard after its last response. A stopping node waits for the drop.
    pub responding: DropGuard,
}

/// The parts of the index service that its ports and an extension share.
pub struct IndexService {
    /// The Raft node, with the index.
    pub node: Node,
    /// Readiness and staleness of the node.
    pub health: Arc<HealthSampler>,
    /// Certificates, tokens and keys.
    pub credentials: Arc<Credentials>,
    /// The node's own tokenizers.
    pub tokenizers: Arc<Tokenizers>,
    /// Accepts the registrations and reports of engines.
    pub reporting: Arc<EngineReporting>,
}

/// The phases of a node's start and stop. The tokens are cancelled in the order of the fields.
#[derive(Clone, Default)]
pub struct Lifecycle {
    /// The time during which all ports but the one between nodes accept connections.
    pub accepting: AcceptPeriod,
    /// The node becomes unready.
    pub stopping: CancellationToken,
    /// Leadership has been transferred. Clients are asked to reconnect, and calls in progress continue.
    pub draining: CancellationToken,
    /// The [`Tasks::writers`] save their state and end.
    pub writers_stopping: CancellationToken,
    /// The node accepts no more reports.
    pub ingest_ended: CancellationToken,
    /// The node has stopped: the servers end.
    pub closing: CancellationToken,
}

/// The tasks and threads of a node. Dropping this value ends them.
#[derive(Default)]
pub struct Tasks {
    /// The servers of the ports. The node fails if one ends before the node stops.
    pub servers: JoinSet<anyhow::Result<()>>,
    /// Tasks that write to the data directory. The node waits for them before it releases the directory.
    pub writers: JoinSet<()>,
    /// Threads on which tasks run.
    pub threads: Vec<PortRuntime>,
}

impl Tasks {
    /// Waits until all servers have ended, and ignores their results: the node is stopping anyway.
    pub(super) async fn join_servers(&mut self) {
        while self.servers.join_next().await.is_some() {}
    }

    /// Waits until all writers have ended. The panic hook logs a writer that panics.
    pub(super) async fn join_writers(&mut self) {
        while self.writers.join_next().await.is_some() {}
    }
}

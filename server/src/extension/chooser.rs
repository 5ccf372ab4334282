//! The part of an extension that runs without any of its settings: it answers the service `prefixd.gateway.v1.Gateway`,
//! and the commands for engines, and adds the requests to the overview.

use crate::metrics::Metrics;
use crate::metrics::traffic::LastHour;
use crate::overview::activity::NodeActivity;
use crate::overview::{Overview, Window};
use crate::recent_lookups::RecentPrompt;
use futures::future::BoxFuture;
use prefixd_index::engine::ReplicaId;
use prefixd_net::links::{Frames, SharedState};
use prefixd_proto::finding::Finding;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, ReportProgressRequest};
use prefixd_raft::{AdminExtension, Node};
use prefixd_tokenizer::LocalModels;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::Status;

/// Chooses engines for gateways, together with the choosers of the other nodes. The gRPC port has authorized and
/// validated each request. [`AdminExtension`] has the calls on the node port.
pub trait Chooser: AdminExtension {
    /// Answers Choose, which fails at `deadline`. A dry run is neither counted nor remembered.
    ///
    /// # Errors
    /// Another node should answer.
    fn choose(
        &self,
        request: ChooseRequest,
        is_dry_run: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Choice, Status>>;

    /// Answers ReportProgress.
    fn report_progress(&self, request: &ReportProgressRequest);

    /// Adds the metrics of the extension to a registry.
    fn register_metrics(&self, registry: &mut Registry);

    /// Returns the prompts that the extension has recently sent to a replica, for FindAncestors.
    fn recent_prompts(&self, replica: &ReplicaId) -> Vec<RecentPrompt>;

    /// Returns the replicas that have recently served requests, although their sidecars have stopped.
    fn replicas_without_sidecars(&self) -> Vec<ReplicaId>;

    /// Returns the current problems of the extension.
    fn findings(&self) -> Vec<Finding>;

    /// Returns the extension's traffic on this node, which overviews add to the lookups. Blocking.
    fn last_hour(&self) -> LastHour;

    /// Adds the extension's part to an overview, and encodes the whole as JSON. Blocking.
    ///
    /// # Errors
    /// The document can't be encoded.
    fn encode_overview(&self, overview: Overview, window: Window) -> serde_json::Result<Vec<u8>>;

    /// Returns a script or an HTML file of the extension's part of the overview page. The page loads `page.js`.
    fn page_file(&self, name: &str) -> Option<&'static str>;

    /// Returns true if gateways have asked for engines.
    fn has_gateways(&self) -> bool;

    /// Writes buffered output, after all servers have ended. Blocking.
    fn flush(&self);

    /// Returns the state that the extension shares with other nodes. The initial state that it sends to a peer
    /// must end with a `Synced` frame.
    fn shared_state(self: Arc<Self>) -> Arc<dyn SharedState>;

    /// Returns the shared state of this process and all its later updates, for its successor.
    fn updates_for_successor(&self) -> Frames;
}

/// Reads the activity of this node, with the traffic of its extension. Blocking.
pub(crate) fn read_activity(
    node: &Node,
    metrics: &Metrics,
    models: &LocalModels,
    chooser: Option<&dyn Chooser>,
) -> NodeActivity {
    let mut activity = NodeActivity::read(node, metrics, models);
    if let Some(chooser) = chooser {
        activity.add_traffic(&chooser.last_hour(), chooser.has_gateways());
    }
    activity
}

/// The result of Choose.
#[derive(Debug)]
pub struct Choice {
    /// The answer.
    pub response: ChooseResponse,
    /// `None` if the call isn't counted: it is a dry run, repeats another call, or has to wait.
    pub lookup: Option<ChoiceLookup>,
}

/// The lookup in the index behind a choice, for the hit rates and the findings about the traffic.
#[derive(Debug, Default)]
pub struct ChoiceLookup {
    /// The model in the index; that of the request if no engine was found.
    pub model: String,
    /// Hash scheme of the model's engines; empty if the index wasn't searched.
    pub scheme: Arc<str>,
    /// Adapter; empty for the base model.
    pub adapter: Arc<str>,
    /// Prefix hash of each block; empty unless the tokens are exact.
    pub hashes: Arc<[u64]>,
    /// Tokens of a block.
    pub block_tokens: u32,
    /// True if the body has a prompt, whose length is known or estimated.
    pub has_prompt: bool,
    /// True if the engines report their caches, but the prompt couldn't be tokenized.
    pub lacks_tokens: bool,
}

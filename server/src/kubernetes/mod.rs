//! The Kubernetes integration: watches the pods of pools (`pods`), and reconciles the contract's custom resources
//! (`controller`).
//!
//! It uses the service account of its pod, or else the kubeconfig. While a watch fails, its last result stays in use.

mod controller;
mod pods;
mod resources;
mod watch;

use crate::config::Config;
pub(crate) use pods::PodWatches;
use prefixd_proto::policy::PolicySource;
use prefixd_raft::Node;
use prefixd_routing::engines::pods::FoundPods;
use std::sync::Arc;
use tokio::runtime::Handle;
use watch::Failures;

/// What the tasks that use the API server have found.
#[derive(Clone, Default)]
pub(crate) struct Kubernetes {
    pub(crate) pods: Arc<FoundPods>,
    failures: Failures,
}

impl Kubernetes {
    /// Starts the tasks that the settings call for on `runtime`, and waits a few seconds at most for the pods. The
    /// second result changes which pods are watched.
    ///
    /// # Errors
    /// The settings need an API server, and none is configured.
    pub(crate) async fn start(config: &Config, node: &Node, runtime: &Handle) -> Result<(Self, PodWatches), String> {
        let found = Self::default();
        let mut client = None;
        if config.policy_source() == PolicySource::Kubernetes {
            let client = client.insert(watch::connect("--policy-source").await?).clone();
            runtime.spawn(controller::run(client, node.clone(), config.node_name.clone(), found.failures.clone()));
        }
        let watches = PodWatches::start(client, &config.settings, found.clone(), runtime.clone()).await?;
        Ok((found, watches))
    }

    /// Warnings for the node's status: calls that fail, and pools without engines.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let pods = self.pods.load();
        let empty = pods.iter().filter(|(_, engines)| engines.is_empty()).map(|(source, _)| {
            format!("{source} has no ready pod: check the pods, and the pool's selector or InferencePool")
        });
        self.failures.warnings().into_iter().chain(empty).collect()
    }
}

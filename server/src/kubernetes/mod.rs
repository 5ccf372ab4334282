//! What a node reads from the API server of Kubernetes and writes to it: the pods of its pools (`pods`), and the
//! resources of the contract (`controller`).
//!
//! It uses the service account of its pod, or else the kubeconfig. While a watch fails, its last result stays in use.

mod controller;
mod pods;
mod resources;
mod watch;

use crate::config::Config;
use prefixd_proto::policy::PolicySource;
use prefixd_raft::Node;
use prefixd_routing::engines::pods::FoundPods;
use std::sync::Arc;
use tokio::runtime::Handle;
use watch::Failures;

/// What the tasks that use the API server have found.
#[derive(Default)]
pub(crate) struct Kubernetes {
    pub(crate) pods: Arc<FoundPods>,
    failures: Failures,
}

impl Kubernetes {
    /// Starts the tasks that the settings call for on `runtime`, and waits a few seconds at most for the pods.
    ///
    /// # Errors
    /// The settings need an API server, and none is configured.
    pub(crate) async fn start(config: &Config, node: &Node, runtime: &Handle) -> Result<Self, String> {
        let (found, settings) = (Self::default(), &config.settings);
        let is_controller = config.policy_source() == PolicySource::Kubernetes;
        if !is_controller && settings.engines.pod_sources().next().is_none() {
            return Ok(found);
        }
        let flag = if is_controller { "--policy-source" } else { "--engines" };
        let client = kube::Client::try_default().await;
        let client = client.map_err(|error| format!("{flag} needs access to Kubernetes: {error}"))?;
        if is_controller {
            let (name, failures) = (config.node_name.clone(), found.failures.clone());
            runtime.spawn(controller::run(client.clone(), node.clone(), name, failures));
        }
        pods::start(&client, settings, &found, runtime).await;
        Ok(found)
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

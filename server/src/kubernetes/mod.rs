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
use prefixd_proto::finding::{Finding, Severity};
use prefixd_proto::policy::PolicySource;
use prefixd_raft::Node;
use prefixd_routing::engines::pods::FoundPods;
use prefixd_routing::finding_codes::NO_READY_PODS;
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

    /// Findings about calls that fail, and about pools without engines.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.failures.findings();
        for (source, engines) in self.pods.load().iter() {
            if engines.is_empty() {
                let problem = format!("{source} has no ready pod");
                let fix = "check the pods, and the pool's selector or InferencePool";
                findings.push(Finding::new(Severity::Degraded, NO_READY_PODS, problem, fix));
            }
        }
        findings
    }
}

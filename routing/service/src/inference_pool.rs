//! The resource InferencePool of the Kubernetes Gateway API, which selects the pods of a pool.

use kube::api::{ApiResource, GroupVersionKind};
use prefixd_routing::engines::pods::PodSelector;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The kind InferencePool.
pub(crate) fn inference_pool() -> ApiResource {
    let kind = GroupVersionKind::gvk("inference.networking.k8s.io", "v1", "InferencePool");
    ApiResource::from_gvk_with_plural(&kind, "inferencepools")
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct InferencePoolSpec {
    selector: Labels,
    target_ports: Vec<Port>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Labels {
    match_labels: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Port {
    number: u16,
}

impl InferencePoolSpec {
    /// `None` without labels, which would select all pods.
    pub(crate) fn selector(self) -> Option<PodSelector> {
        let labels: Vec<_> = self.selector.match_labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let ports = self.target_ports.iter().map(|port| port.number).collect();
        (!labels.is_empty()).then(|| PodSelector { labels: labels.join(","), ports })
    }
}

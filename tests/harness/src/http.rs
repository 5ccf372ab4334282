//! HTTP ports of a node: pushes of policy sets, and values on the metrics page.

use crate::cluster::Node;
use prefixd_proto::inferencecache::LookupRouteRequest;
use serde_json::{Value, json};
use std::time::Duration;

/// Longer than a node takes to give up.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Pushes a policy set to the internal port. `Ok` means that it was answered with 204; after any other outcome the set
/// may or may not be in force.
pub async fn push_policies(host: &str, document: &Value) -> Result<(), String> {
    let (url, body) = (format!("http://{host}:8081/policy"), document.to_string());
    let request = move || {
        let config = ureq::Agent::config_builder().http_status_as_error(false).timeout_global(Some(ANSWER_TIMEOUT));
        let mut answer = config.build().new_agent().post(&url).send(body).map_err(|error| error.to_string())?;
        match answer.status().as_u16() {
            204 => Ok(()),
            status => Err(format!("{status} {}", answer.body_mut().read_to_string().unwrap_or_default().trim())),
        }
    };
    tokio::task::spawn_blocking(request).await.unwrap()
}

/// A policy set that a lookup can recognize: only this tenant has a policy, which requires a chain.
pub fn policies_for(tenant: &str) -> Value {
    json!({"version": 7, "policies": [{"namespace": tenant, "strategy": {"requireChain": true}}]})
}

/// True if the set of [`policies_for`] this tenant is in force on a node.
pub async fn has_policies_for(node: &Node, tenant: &str) -> bool {
    let request = LookupRouteRequest {
        model_id: "model".into(),
        tenant_id: tenant.into(),
        hash_scheme: "vllm".into(),
        prefix_hash: b"hash".as_slice().into(),
        ..Default::default()
    };
    let answer = node.client().lookup_route(request).await.unwrap().into_inner();
    answer.reason_code == "POLICY_REQUIRES_CHAIN"
}

/// Value of a series on the metrics page, named with all its labels; 0 if the page doesn't have it.
pub async fn metric(node: &Node, series: &str) -> f64 {
    let url = format!("http://{}:8080/metrics", node.host);
    let request = move || ureq::get(&url).call().unwrap().body_mut().read_to_string().unwrap();
    let page = tokio::task::spawn_blocking(request).await.unwrap();
    let line = page.lines().find(|line| line.strip_prefix(series).is_some_and(|rest| rest.starts_with(' ')));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(0.0)
}

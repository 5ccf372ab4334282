//! The endpoints of the picker's Service, in a file that Envoy watches (EDS). As in Kubernetes, the list contains the
//! ready nodes, and changes slightly late.

use crate::engine::get;
use prefixd_harness::cluster::Cluster;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::JoinSet;

/// Time from the readiness probes to the update of the file. The next probes follow at once.
const PROPAGATION_DELAY: Duration = Duration::from_millis(200);

/// Keeps the file current until the value is dropped.
pub struct Endpoints {
    pub path: PathBuf,
    _task: JoinSet<()>,
}

impl Endpoints {
    /// Begins with all nodes, which must be ready.
    pub fn publish(cluster: &Cluster, port: u16) -> Self {
        let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.host.clone()).collect();
        let path = cluster.root().join("endpoints.json");
        write(&path, &hosts, port);
        let mut task = JoinSet::new();
        task.spawn(follow_readiness(path.clone(), hosts, port));
        Self { path, _task: task }
    }
}

/// True if the node at this host passes its readiness probe.
pub async fn is_ready(host: &str) -> bool {
    get(format!("http://{host}:8080/readyz")).await.is_some()
}

async fn follow_readiness(path: PathBuf, hosts: Vec<String>, port: u16) {
    let mut published = hosts.clone();
    loop {
        let mut ready = Vec::new();
        for host in &hosts {
            if is_ready(host).await {
                ready.push(host.clone());
            }
        }
        tokio::time::sleep(PROPAGATION_DELAY).await;
        if ready != published {
            write(&path, &ready, port);
            published = ready;
        }
    }
}

fn write(path: &Path, hosts: &[String], port: u16) {
    let endpoint = |host| json!({"endpoint": {"address": {"socket_address": {"address": host, "port_value": port}}}});
    let resource = json!({
        "@type": "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
        "cluster_name": "picker",
        "endpoints": [{"lb_endpoints": hosts.iter().map(endpoint).collect::<Vec<_>>()}],
    });
    // Envoy only notices a rename.
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, json!({"resources": [resource]}).to_string()).unwrap();
    std::fs::rename(temporary, path).unwrap();
}

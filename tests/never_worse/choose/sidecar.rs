//! A process of `prefixd sidecar`.

use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use tokio::process::{Child, Command};

/// The sidecar of some engines, running or not. It is killed when the value is dropped.
pub struct Sidecar {
    command: Command,
    process: Child,
    log_path: PathBuf,
}

impl Sidecar {
    /// Starts a sidecar. As on Kubernetes, each engine's replica id is its `HOST:PORT`.
    pub fn start(cluster: &Cluster, tenant: &str, engines: &[SocketAddr]) -> Self {
        let urls: Vec<String> = engines.iter().map(|addr| format!("http://{addr}")).collect();
        let log_path = cluster.root().join("sidecars.log");
        let log = File::options().create(true).append(true).open(&log_path).unwrap();
        let mut command = Command::new(prefixd_harness::binary());
        command.args(["sidecar", "--tenant", tenant, "--server", &endpoints(cluster).join(",")]);
        command.args(urls.iter().map(|url| format!("--engine={url}"))).args(["--address", &urls.join(",")]);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).kill_on_drop(true);
        Self { process: command.spawn().unwrap(), command, log_path }
    }

    /// Sends a signal, and waits until the process has ended.
    pub async fn stop(&mut self, signal: Signal) {
        assert!(self.process.try_wait().unwrap().is_none(), "a sidecar has ended by itself:\n{}", self.log());
        let id = self.process.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        kill_process(id.unwrap(), signal).unwrap();
        tokio::time::timeout(WAIT_LIMIT, self.process.wait()).await.expect("the sidecar ends").unwrap();
    }

    /// Starts a stopped sidecar again.
    pub fn restart(&mut self) {
        self.process = self.command.spawn().unwrap();
    }

    /// Returns what all sidecars of the cluster have printed.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log_path).unwrap()
    }
}

/// Returns the gRPC addresses of the nodes.
pub fn endpoints(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(|node| format!("{}:9090", node.host)).collect()
}

//! Envoy as a process, with the configuration of `examples/envoy` or with the settings of Istio.

use crate::endpoints::Endpoints;
use crate::engine::last_lines;
use crate::ports::reserve_addr;
use prefixd_harness::cluster::Cluster;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Port of the endpoint picker on the address of each node.
pub const PICKER_PORT: u16 = 9002;
/// Response header with the address of the engine that answered, as the proxy of a node names it.
pub const ENGINE_HEADER: &str = "x-prefixd-engine";

/// A running Envoy. It is killed when the value is dropped.
pub struct Envoy {
    port: u16,
    log: PathBuf,
    process: Child,
}

fn program() -> PathBuf {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/gateways/envoy");
    assert!(program.exists(), "run tests/engines/install-envoy.sh first");
    program
}

/// The configuration of `examples/envoy`.
pub fn example() -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/envoy/envoy.yaml")).unwrap()
}

/// The configuration that Istio would give Envoy.
pub fn like_istio(endpoints: &Endpoints) -> String {
    include_str!("istio.yaml").replace("ENDPOINTS_FILE", endpoints.path.to_str().unwrap())
}

impl Envoy {
    /// Starts Envoy in front of the engines at these ports, and waits until it takes requests.
    pub async fn with_picker(config: String, cluster: &Cluster, engines: &[u16]) -> Self {
        Self::start("envoy", config, cluster, engines).await
    }

    /// Starts the same without the filter that asks prefixd.
    pub async fn without_picker(mut config: String, cluster: &Cluster, engines: &[u16]) -> Self {
        let filter = |name| config.find(&format!("- name: envoy.filters.http.{name}")).unwrap();
        config.replace_range(filter("ext_proc")..filter("router"), "");
        Self::start("envoy-alone", config, cluster, engines).await
    }

    async fn start(name: &str, config: String, cluster: &Cluster, engines: &[u16]) -> Self {
        let [port, admin_port] = std::array::from_fn(|_| reserve_addr().port());
        let endpoint = |host: &str, port: u16| {
            format!("{{ endpoint: {{ address: {{ socket_address: {{ address: {host}, port_value: {port} }} }} }} }}")
        };
        let engines: Vec<String> = engines.iter().map(|port| endpoint("127.0.0.1", *port)).collect();
        let pickers: Vec<String> = cluster.nodes.iter().map(|node| endpoint(&node.host, PICKER_PORT)).collect();
        let engine_header = format!(
            "response_headers_to_add: [{{ header: {{ key: {ENGINE_HEADER}, value: '%UPSTREAM_REMOTE_ADDRESS%' }} }}]"
        );
        let config = config
            .replace("virtual_hosts:", &format!("{engine_header}\n            virtual_hosts:"))
            .replace("LISTENER_PORT", &port.to_string())
            .replace("ADMIN_PORT", &admin_port.to_string())
            .replace("ENGINES", &engines.join(", "))
            .replace("PICKERS", &pickers.join(", "));
        let (path, log) = (cluster.root().join(format!("{name}.yaml")), cluster.root().join(format!("{name}.log")));
        std::fs::write(&path, config).unwrap();
        let output = File::create(&log).unwrap();
        let process = Command::new(program())
            .args(["--use-dynamic-base-id", "--concurrency", "1", "--log-level", "warning", "--config-path"])
            .arg(&path)
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .spawn()
            .unwrap();
        let envoy = Self { port, log, process };
        let attempt = async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await.map_err(|_| envoy.log_tail());
        cluster.wait("Envoy", attempt).await;
        envoy
    }

    /// URL that clients use instead of that of an engine.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        last_lines("Envoy", &self.log)
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        // Fails only if the process has ended.
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

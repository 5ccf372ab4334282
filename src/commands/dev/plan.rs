//! Decides the name, ports, data directory and flags of each node of a local cluster.

use crate::table;
use anyhow::{Context, Result, bail};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Distance between the ports of two nodes.
pub const PORT_STEP: u16 = 10;

// Offsets of a node's other ports from its gRPC port.
const HTTP_OFFSET: u16 = 1;
const INTERNAL_OFFSET: u16 = 2;
const NODE_OFFSET: u16 = 3;
const ROUTE_OFFSET: u16 = 4;
const PICKER_OFFSET: u16 = 5;
const PROXY_OFFSET: u16 = 6;

/// A planned node.
#[derive(Debug, Clone)]
pub struct Node {
    /// Name: n0, n1, …
    pub name: String,
    /// gRPC address for gateways and producers.
    pub grpc: SocketAddr,
    /// HTTP address of /readyz and /metrics.
    pub http: SocketAddr,
    /// HTTP address for the controller.
    pub internal: SocketAddr,
    /// Address of the node port.
    pub node: SocketAddr,
    /// Data directory.
    pub data_dir: PathBuf,
    /// Arguments of the executable.
    pub arguments: Vec<String>,
}

impl Node {
    /// Address for the node's proxy.
    pub fn proxy(&self) -> SocketAddr {
        SocketAddr::new(self.grpc.ip(), self.grpc.port().saturating_add(PROXY_OFFSET))
    }
}

/// A planned simulated engine.
#[derive(Debug, Clone)]
pub struct Engine {
    /// Name: engine-0, engine-1, …
    pub name: String,
    /// Address of its HTTP API.
    pub http: SocketAddr,
    /// Arguments of the executable.
    pub arguments: Vec<String>,
}

/// Plans `count` simulated engines, whose ports follow those of the nodes, and lets the nodes route requests to them.
///
/// # Errors
/// Ports that are too high.
pub fn engines(count: u16, nodes: &mut [Node]) -> Result<Vec<Engine>> {
    let servers: Vec<String> = nodes.iter().map(|node| node.grpc.to_string()).collect();
    let last = nodes.last().map_or(0, |node| node.grpc.port());
    if count > 0 {
        for node in nodes {
            let port = node.grpc.port();
            node.arguments.insert(1, format!("--route-addr=127.0.0.1:{}", port + ROUTE_OFFSET));
            node.arguments.insert(2, format!("--endpoint-picker-addr=127.0.0.1:{}", port + PICKER_OFFSET));
            node.arguments.insert(3, format!("--proxy-addr={}", node.proxy()));
        }
    }
    let engine = |number: u16| {
        let port = (number + 1).checked_mul(PORT_STEP).and_then(|offset| last.checked_add(offset));
        let port = port.context("the ports of the engines are out of range; use another --base-port")?;
        let http = SocketAddr::from(([127, 0, 0, 1], port));
        let arguments =
            ["simulated-engine".to_owned(), format!("--addr={http}"), format!("--server={}", servers.join(","))].into();
        Ok(Engine { name: format!("engine-{number}"), http, arguments })
    };
    (0..count).map(engine).collect()
}

/// Plans `count` nodes.
///
/// # Errors
/// A base port that is too high, and a data directory whose name is not UTF-8.
pub fn nodes(count: u16, base_port: u16, data_dir: &Path, serve_flags: &[String]) -> Result<Vec<Node>> {
    let highest = u32::from(base_port) + u32::from(count.saturating_sub(1) * PORT_STEP) + u32::from(NODE_OFFSET);
    if base_port == 0 || highest > u32::from(u16::MAX) {
        bail!("ports {base_port} to {highest} are out of range; use another --base-port");
    }
    let data_dir = data_dir.to_str().context("the data directory's name is not UTF-8")?;
    let loopback = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let mut nodes: Vec<Node> = (0..count)
        .map(|i| {
            let port = base_port + i * PORT_STEP;
            Node {
                name: format!("n{i}"),
                grpc: loopback(port),
                http: loopback(port + HTTP_OFFSET),
                internal: loopback(port + INTERNAL_OFFSET),
                node: loopback(port + NODE_OFFSET),
                data_dir: Path::new(data_dir).join(format!("n{i}")),
                arguments: Vec::new(),
            }
        })
        .collect();
    let peers: Vec<String> = nodes.iter().map(|node| format!("{}={}", node.name, node.node)).collect();
    for node in &mut nodes {
        node.arguments = arguments(node, &peers.join(","));
        node.arguments.extend_from_slice(serve_flags);
    }
    Ok(nodes)
}

fn arguments(node: &Node, peers: &str) -> Vec<String> {
    let flags: [(&str, String); 7] = [
        ("--node-name", node.name.clone()),
        ("--data-dir", node.data_dir.to_string_lossy().into_owned()),
        ("--grpc-addr", node.grpc.to_string()),
        ("--http-addr", node.http.to_string()),
        ("--internal-addr", node.internal.to_string()),
        ("--node-addr", node.node.to_string()),
        ("--peers", peers.to_owned()),
    ];
    let mut arguments = vec!["serve".to_owned()];
    arguments.extend(flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
    arguments
}

/// Formats the addresses of all nodes as a table.
pub fn table(nodes: &[Node]) -> String {
    let mut rows = vec![["node", "gRPC", "HTTP", "internal", "node port", "data"].map(str::to_owned)];
    rows.extend(nodes.iter().map(|node| {
        [
            node.name.clone(),
            node.grpc.to_string(),
            node.http.to_string(),
            node.internal.to_string(),
            node.node.to_string(),
            node.data_dir.display().to_string(),
        ]
    }));
    table::render(&rows)
}

/// Returns the message that tells the user how to reach the cluster once it is ready.
pub fn hint(nodes: &[Node], engines: &[Engine]) -> String {
    let servers: Vec<String> = nodes.iter().map(|node| node.grpc.to_string()).collect();
    let overview = nodes.first().map(|node| node.internal.to_string()).unwrap_or_default();
    let mut hint = format!(
        "all {} nodes are ready\n  for commands:   export PREFIXD_SERVER={}\n  in a browser:   http://{overview}/",
        nodes.len(),
        servers.join(",")
    );
    if !engines.is_empty()
        && let Some(first) = nodes.first()
    {
        let route = SocketAddr::new(first.grpc.ip(), first.grpc.port() + ROUTE_OFFSET);
        hint += &format!(
            "\n  for gateways:   curl http://{route}/v1/route -d '{{\"model\": \"simulated\", \"prompt\": \"Once upon a time\"}}'\n  \
             proxy:          http://{}/v1",
            first.proxy()
        );
    }
    hint
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_peers_follow_the_base_port() {
        let nodes = nodes(3, 19000, Path::new("/d"), &["--log-level".into(), "debug".into()]).unwrap();
        assert_eq!(nodes[2].grpc.to_string(), "127.0.0.1:19020");
        assert_eq!(
            nodes[1].arguments.join(" "),
            "serve --node-name n1 --data-dir /d/n1 --grpc-addr 127.0.0.1:19010 --http-addr 127.0.0.1:19011 \
             --internal-addr 127.0.0.1:19012 --node-addr 127.0.0.1:19013 \
             --peers n0=127.0.0.1:19003,n1=127.0.0.1:19013,n2=127.0.0.1:19023 --log-level debug"
        );
    }

    #[test]
    fn engines_follow_the_nodes() {
        let mut nodes = nodes(2, 19000, Path::new("/d"), &[]).unwrap();
        let engines = engines(2, &mut nodes).unwrap();
        assert_eq!(
            engines[1].arguments.join(" "),
            "simulated-engine --addr=127.0.0.1:19030 --server=127.0.0.1:19000,127.0.0.1:19010"
        );
        assert_eq!(
            nodes[1].arguments[1..3],
            ["--route-addr=127.0.0.1:19014", "--endpoint-picker-addr=127.0.0.1:19015"]
        );
        assert!(hint(&nodes, &engines).contains("http://127.0.0.1:19004/v1/route"));
    }

    #[test]
    fn rejects_ports_out_of_range() {
        assert!(nodes(3, 0, Path::new("d"), &[]).is_err());
        assert!(nodes(3, 65_512, Path::new("d"), &[]).is_ok());
        assert!(nodes(3, 65_513, Path::new("d"), &[]).is_err());
    }
}

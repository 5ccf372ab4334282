//! A network that loses packets: each node in a network namespace of its own, between one bridge for peers and one for
//! clients. A link is cut by sending its frames to an address that doesn't exist, as behind a broken switch. No end is
//! told, and TCP retransmits after its own timeouts, where the proxy would deliver at once what it held.
//!
//! This needs no root where users may create namespaces. The test's clients must be inside too, so the test runs itself
//! again in a new namespace.

use crate::cluster::Cluster;
use crate::network::Network;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

const NODES: usize = 3;
/// Set in the environment of the test that runs inside.
const INSIDE: &str = "PREFIXD_CHAOS_INSIDE";
/// Frames to this address are lost, and counted.
const LOST_ADDRESS: &str = "02:00:00:00:00:ff";
const BRIDGES: &str = "
    ip link set lo up
    ip link add clients type bridge
    ip link add peers type bridge
    ip address add 10.76.0.254/24 dev clients
    ip link set clients up
    ip link set peers up
    ip link add lost type veth peer name lost-end
    ip link set lost master peers up
    ip link set lost-end up
    ip link set lost type bridge_slave flood off mcast_flood off bcast_flood off
";

/// Runs the named test again in new user and network namespaces. Returns true in the inner run, which must
/// then do the work.
pub fn enter_namespaces(test: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "--net", "--"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(INSIDE, "1")
        .output()
        .expect("unshare (package util-linux) runs");
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{stdout}{stderr}");
    assert!(!stderr.starts_with("unshare:"), "this test needs permission to create user and network namespaces");
    assert!(output.status.success() && stdout.contains("1 passed"), "the test failed in its namespace");
    false
}

fn client_ip(node: usize) -> String {
    format!("10.76.0.{}", node + 1)
}

fn peer_ip(node: usize) -> String {
    format!("10.77.0.{}", node + 1)
}

fn peer_mac(node: usize) -> String {
    format!("02:00:00:00:00:0{}", node + 1)
}

/// Runs a shell script, in the network namespace of a process if one is given.
fn shell(script: &str, process: Option<u32>) -> Result<(), String> {
    let mut command = match process {
        None => Command::new("sh"),
        Some(process) => {
            let mut command = Command::new("nsenter");
            command.arg(format!("--target={process}")).args(["--net", "--", "sh"]);
            command
        }
    };
    let output = command.args(["-ec", script]).output().map_err(|error| error.to_string())?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("{}: {script}", stderr.trim())) }
}

/// The bridges, and a namespace for each node, held open by a process that ends with this value.
pub struct NamespaceNetwork {
    holders: Vec<Child>,
}

impl NamespaceNetwork {
    /// Builds the network. Must be called in the inner run of [`enter_namespaces`].
    ///
    /// # Errors
    /// The kernel or iproute2 refuses it.
    pub fn build() -> Result<Self, String> {
        shell(BRIDGES, None)?;
        shell(&format!("bridge fdb add {LOST_ADDRESS} dev lost master static"), None)?;
        let mut network = Self { holders: Vec::new() };
        for node in 0..NODES {
            network.add_node(node)?;
        }
        network.heal();
        Ok(network)
    }

    fn add_node(&mut self, node: usize) -> Result<(), String> {
        // The holder ends when its standard input is closed.
        let mut holder = Command::new("unshare")
            .args(["--net", "sh", "-c", "echo created; exec cat >/dev/null"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| error.to_string())?;
        let mut line = String::new();
        BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).map_err(|error| error.to_string())?;
        let process = holder.id();
        self.holders.push(holder);
        if line != "created\n" {
            return Err("no network namespace can be created".into());
        }
        let link = |end: &str, bridge: &str| {
            format!(
                "ip link add {end}{node} type veth peer name {bridge} netns {process}
                 ip link set {end}{node} master {bridge} up\n"
            )
        };
        shell(&(link("c", "clients") + &link("p", "peers")), None)?;
        let (client, peer, mac) = (client_ip(node), peer_ip(node), peer_mac(node));
        let script = format!(
            "ip link set lo up; ip address add {client}/24 dev clients; ip link set clients up
             ip link set peers address {mac}; ip address add {peer}/24 dev peers; ip link set peers up"
        );
        shell(&script, Some(process))
    }

    /// Makes one node send the frames for another to this address.
    fn set_mac(&self, from: usize, to: usize, mac: &str) {
        let script = format!("ip neighbour replace {} lladdr {mac} dev peers nud permanent", peer_ip(to));
        shell(&script, Some(self.holders[from].id())).unwrap();
    }

    /// Three nodes, one in each namespace. None is started.
    pub fn cluster(&self) -> Cluster {
        let mut cluster = Cluster::new(NODES as u32, &[]);
        for (i, node) in cluster.nodes.iter_mut().enumerate() {
            node.host = client_ip(i);
            node.bind_host = Some("0.0.0.0".into());
            let target = format!("--target={}", self.holders[i].id());
            node.launcher = ["nsenter", &target, "--net", "--"].map(String::from).to_vec();
            node.peers = (0..NODES).map(|j| format!("n{j}={}:9091", peer_ip(j))).collect();
            node.flags.push(format!("--node-advertise-addr={}:9091", peer_ip(i)));
            // Only the test can reach these networks.
            node.flags.push("--insecure-disable-auth".into());
        }
        cluster
    }
}

/// Column of received bytes in /proc/net/dev.
const RECEIVED_BYTES: usize = 0;
/// Column of sent packets in /proc/net/dev.
const SENT_PACKETS: usize = 9;

/// A counter of a network interface.
fn interface_counter(interface: &str, column: usize) -> u64 {
    let counters = std::fs::read_to_string("/proc/self/net/dev").unwrap();
    let line = counters.lines().find_map(|line| line.trim().strip_prefix(interface)?.strip_prefix(':'));
    line.and_then(|fields| fields.split_whitespace().nth(column)?.parse().ok()).expect("a counter of the interface")
}

impl Network for NamespaceNetwork {
    fn size(&self) -> usize {
        NODES
    }

    fn cut(&self, from: usize, to: usize) {
        self.set_mac(from, to, LOST_ADDRESS);
    }

    fn heal(&self) {
        for from in 0..NODES {
            (0..NODES).filter(|to| *to != from).for_each(|to| self.set_mac(from, to, &peer_mac(to)));
        }
    }

    fn carried_bytes(&self) -> u64 {
        (0..NODES).map(|node| interface_counter(&format!("p{node}"), RECEIVED_BYTES)).sum()
    }

    fn affected(&self) -> u64 {
        interface_counter("lost", SENT_PACKETS)
    }
}

impl Drop for NamespaceNetwork {
    fn drop(&mut self) {
        for holder in &mut self.holders {
            drop(holder.stdin.take());
            let _ = holder.wait();
        }
    }
}

//! Copies of volumes beside their cluster, and the way back after a copy has won.

use prefixd_harness::cluster::{Cluster, Node, copy_dir};
use prefixd_harness::command_line::{ctl_ok, prefixd};
use prefixd_harness::producer::Producer;
use rustix::process::Signal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};

/// Time for several polls between a copy and the cluster.
const CONTACT: Duration = Duration::from_secs(5);

async fn snapshot_volume(node: &Node, copy: &Path) {
    node.pause().await;
    copy_dir(&node.data_dir, copy);
    node.signal(Signal::CONT);
}

/// Recovers the disk of a stopped n0, whose peers seem to be lost.
async fn recover_in_isolation(node: &Node) {
    let peers = format!("--peers=n1={0}:1,n2={0}:2", node.host);
    let data_dir = node.data_dir.to_str().unwrap();
    prefixd(&["recover", "--data-dir", data_dir, &peers, "--lost=n1,n2", "--yes", "--json"]).await.json();
}

/// Passes a listener's connections on to `target`, from the listener's IP address. All other connections on loopback come
/// from 127.0.0.1. Returns the listener's address.
fn relay(listener: TcpListener, target: &str) -> SocketAddr {
    let addr = listener.local_addr().unwrap();
    let local = SocketAddr::new(addr.ip(), 0);
    let target = target.parse().unwrap();
    tokio::spawn(async move {
        while let Ok((mut incoming, _)) = listener.accept().await {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(local).unwrap();
            let Ok(mut outgoing) = socket.connect(target).await else { continue };
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut incoming, &mut outgoing).await });
        }
    });
    addr
}

/// Lets the other nodes list n0 by a host name. A node takes this spelling of an IP address for a name, which the C library
/// resolves without DNS.
fn list_n0_by_name(cluster: &mut Cluster) {
    let host_name = format!("{:#x}", cluster.nodes[0].host.parse::<Ipv4Addr>().unwrap().to_bits());
    for node in &mut cluster.nodes[1..] {
        node.peers[0] = format!("n0={host_name}:9091");
    }
}

/// Returns `--peers` entries with which the calls to `nodes` come from `host`.
async fn peers_through_relays(host: &str, nodes: &[Node]) -> Vec<String> {
    let mut peers = Vec::new();
    for node in nodes {
        let listener = TcpListener::bind((host, 0)).await.unwrap();
        peers.push(format!("{}={}", node.name, relay(listener, &node.node_addr())));
    }
    peers
}

async fn assert_unharmed(cluster: &mut Cluster, producer: &Producer) {
    assert!(cluster.nodes.iter().all(|node| !node.log().contains("rejoins empty")), "{}", cluster.logs());
    cluster.start().await;
    cluster.assert_digests_equal().await;
    producer.assert_all_found(cluster).await;
    assert!(cluster.nodes.iter().all(|node| !node.data_dir.join("damaged-1").exists()), "{}", cluster.logs());
}

/// Stops all nodes, runs the commands of the operator's guide in their data directories, and starts them.
fn move_files_back(cluster: &mut Cluster) {
    let (_, section) = include_str!("../../docs/operate-a-cluster.md").split_once("### Move the files back").unwrap();
    let commands = section.split("```").nth(1).unwrap();
    cluster.kill_all();
    for node in &cluster.nodes {
        Command::new("sh").args(["-c", commands]).current_dir(&node.data_dir).output().unwrap();
    }
    cluster.start_all();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_clone_at_an_unlisted_address_is_ignored() {
    let mut cluster = Cluster::new(3, &[]);
    list_n0_by_name(&mut cluster);
    cluster.start().await;
    let mut drill = Cluster::new(1, &[]);
    let clone = &mut drill.nodes[0];
    snapshot_volume(&cluster.nodes[0], &clone.data_dir).await;
    recover_in_isolation(clone).await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..20).await;

    clone.peers = peers_through_relays(&clone.host, &cluster.nodes[1..]).await;
    // A clone that finds the real n0 at its own address refuses to start.
    clone.peers.push(format!("n0={}", clone.node_addr()));
    drill.start().await;
    cluster.nodes[0].stop_cleanly().await;
    tokio::time::sleep(CONTACT).await;
    assert_unharmed(&mut cluster, &producer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_starts_first_at_a_new_address_is_not_taken_for_a_clone() {
    let mut cluster = Cluster::new(3, &[]);
    list_n0_by_name(&mut cluster);
    cluster.start().await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..20).await;
    for node in &cluster.nodes[1..] {
        cluster.wait("the stored history", async || std::fs::metadata(node.data_dir.join("peer_disks"))).await;
    }
    cluster.kill_all();

    // The name keeps its old address.
    let new_host = cluster.addresses.host(3);
    cluster.nodes[0].peers = peers_through_relays(&new_host, &cluster.nodes[1..]).await;
    cluster.nodes[0].host = new_host;
    cluster.nodes[0].start();
    cluster.wait_status(0, "a start without peers", |status| status.ready).await;
    assert_unharmed(&mut cluster, &producer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_a_staging_copy_at_the_address_of_another_member_is_ignored() {
    let mut cluster = Cluster::new(3, &[]);
    let mut staging = Cluster::new(3, &[]);
    cluster.start().await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..20).await;
    for (node, copy) in cluster.nodes.iter().zip(&staging.nodes) {
        snapshot_volume(node, &copy.data_dir).await;
    }
    cluster.nodes[2].kill();
    staging.nodes[1].host = cluster.nodes[2].host.clone();
    for node in &mut staging.nodes {
        node.peers[1] = format!("n1={}", cluster.nodes[2].node_addr());
    }
    staging.start().await;
    tokio::time::sleep(CONTACT).await;
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_ready().await;
    staging.kill_all();
    assert_unharmed(&mut cluster, &producer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_of_a_staging_copy_is_ignored() {
    let mut cluster = Cluster::new(3, &[]);
    let mut staging = Cluster::new(3, &[]);
    cluster.start().await;
    for (node, copy) in cluster.nodes.iter().zip(&staging.nodes) {
        snapshot_volume(node, &copy.data_dir).await;
    }
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..50).await;
    staging.start().await;
    let follower = (staging.leader().await + 1) % 3;
    staging.nodes[follower].kill();
    let listener = TcpListener::bind(staging.nodes[follower].node_addr()).await.unwrap();
    relay(listener, &cluster.nodes[follower].node_addr());
    tokio::time::sleep(CONTACT).await;
    staging.kill_all();
    assert_unharmed(&mut cluster, &producer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_intact_disk_keeps_its_writes_when_two_old_copies_win() {
    let mut cluster = Cluster::new(3, &[]);
    let old_id = cluster.start().await[0].node_id;
    for node in &cluster.nodes[1..] {
        snapshot_volume(node, &node.data_dir.with_extension("copy")).await;
    }
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..50).await;
    let last_term = cluster.wait_voter(0).await.term;
    cluster.kill_all();
    for node in &mut cluster.nodes[1..] {
        node.data_dir.set_extension("copy");
    }
    // The old copies win only in a later term.
    loop {
        cluster.nodes[1..].iter_mut().for_each(Node::start);
        if cluster.wait_ready().await[0].term > last_term {
            break;
        }
        cluster.kill_all();
    }
    cluster.nodes[0].start();
    cluster.wait_rejoined(0, old_id).await;
    cluster.assert_digests_equal().await;

    move_files_back(&mut cluster);
    cluster.wait_voter(0).await;
    ctl_ok(&cluster, 0, &["recover", "--yes"]).await;
    cluster.assert_digests_equal().await;
    producer.assert_all_found(&cluster).await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moving_the_files_back_undoes_a_mistaken_recovery() {
    let mut cluster = Cluster::new(3, &[]);
    let before = cluster.start().await;
    cluster.nodes[0].stop_cleanly().await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 1, 0..20).await;
    recover_in_isolation(&cluster.nodes[0]).await;
    cluster.nodes[0].start();
    for i in [1, 2] {
        cluster.wait_rejoined(i, before[i].node_id).await;
    }
    assert!(!producer.mismatches(&cluster).await.is_empty());

    move_files_back(&mut cluster);
    assert_eq!(cluster.wait_rejoined(0, before[0].node_id).await.cluster_id, before[0].cluster_id);
    cluster.assert_digests_equal().await;
    producer.assert_all_found(&cluster).await;
}

//! A member that no other node's `--peers` lists comes back at another address. After `prefixd ctl member update` the
//! others reach it there, also those that forward to it while it leads.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, ctl_ok};
use prefixd_harness::options::{rounds, sized};
use prefixd_harness::producer::Producer;
use prefixd_proto::admin::StatusResponse;
use std::time::{Duration, Instant};

/// Number of the unlisted member.
const UNLISTED: usize = 3;

/// Gives the member another address, which only its own peer list has.
fn change_address(cluster: &mut Cluster, number: u32) {
    let host = cluster.addresses.host(number);
    let node = &mut cluster.nodes[UNLISTED];
    node.peers[1] = format!("n{UNLISTED}={host}:9091");
    node.host = host;
}

/// Waits until the other nodes have the member's address.
async fn wait_address(cluster: &Cluster) {
    let (name, addr) = (format!("n{UNLISTED}"), cluster.nodes[UNLISTED].node_addr());
    for i in 0..UNLISTED {
        let has_address =
            |s: &StatusResponse| s.members.iter().any(|m| m.name == name && m.node_addr == addr && m.voter);
        cluster.wait_status(i, "the new address", has_address).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unlisted_member_is_reached_at_its_new_address() {
    let three = vec![0, 1, 2];
    // It knows the address of one other member only, and learns those of the others from the membership.
    let lists = [three.clone(), three.clone(), three, vec![0, 3]];
    let mut cluster = Cluster::with_peer_lists(&lists, &[]);
    cluster.nodes[UNLISTED].flags.push("--bootstrap=never".into());
    cluster.nodes[..UNLISTED].iter_mut().for_each(|node| node.start());
    cluster.wait_ready().await;
    cluster.nodes[UNLISTED].start();
    cluster.wait_status(UNLISTED, "no cluster", |s| !s.ready && s.cluster_id.is_empty()).await;
    ctl_ok(&cluster, 0, &["member", "add", "n3", &cluster.nodes[UNLISTED].node_addr()]).await;
    cluster.wait_voter(UNLISTED).await;
    wait_address(&cluster).await;
    let producer = Producer::new(0);
    let (total, mut slowest) = (rounds(sized(1, 2), 20), Duration::ZERO);
    for round in 0..total {
        let first = u64::from(round) * 100;
        // It leads in every second round. Then the others forward to it, by the address in the membership.
        if round % 2 == 1 {
            ctl_ok(&cluster, 0, &["transfer-leader", "--to", "n3"]).await;
        }
        producer.report_all(&cluster, 0, first..first + 20).await;
        cluster.nodes[UNLISTED].kill();
        change_address(&mut cluster, 5 + round % 4);
        let started = Instant::now();
        cluster.nodes[UNLISTED].start();
        let addr = cluster.nodes[UNLISTED].node_addr();
        // Refused until the node answers there and a leader is elected. Any node can be asked, also if the moved one leads.
        let attempt = async || {
            let output = ctl(&cluster, round as usize % UNLISTED, &["member", "update", "n3", &addr]).await;
            if output.succeeded { Ok(()) } else { Err(output.stderr) }
        };
        cluster.wait("the new address to be accepted", attempt).await;
        wait_address(&cluster).await;
        cluster.wait_voter(UNLISTED).await;
        slowest = slowest.max(started.elapsed());
        producer.report_all(&cluster, UNLISTED, first + 20..first + 40).await;
        cluster.wait_ready().await;
        ctl_ok(&cluster, 0, &["transfer-leader", "--to", "n3"]).await;
        assert_eq!(cluster.leader().await, UNLISTED);
        producer.report_all(&cluster, 0, first + 40..first + 50).await;
        ctl_ok(&cluster, 0, &["transfer-leader", "--to", "n1"]).await;
        producer.report_all(&cluster, UNLISTED, first + 50..first + 60).await;
        cluster.assert_digests_equal().await;
        producer.assert_all_found(&cluster).await;
    }
    cluster.assert_no_panic();
    println!(
        "CHAOS 11 | a member that no peer list has changes its address | {total} rounds | from its start to a voter \
         at the new address at most {:.1} s; {} chains found",
        slowest.as_secs_f64(),
        producer.known_chains()
    );
}

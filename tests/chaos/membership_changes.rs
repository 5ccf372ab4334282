//! Operators add, promote and remove members while clients write and look up: from one node to five and back, with the
//! leader killed during a change, and with a member removed while it joins.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{Output, ctl, ctl_ok};
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use prefixd_proto::admin::StatusResponse;
use rand::RngExt;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const FLAGS: [&str; 3] = ["--snapshot-log-entries=400", "--keep-log-entries=50", NO_EXPIRY];

/// Runs `prefixd ctl` against one node, which must refuse with a message that contains these parts.
async fn assert_refused(cluster: &Cluster, node: usize, args: &[&str], parts: &[&str]) {
    ctl(cluster, node, args).await.assert_refused(parts);
}

/// Repeats a command until its output is accepted.
async fn ctl_until(cluster: &Cluster, node: usize, args: &[&str], accept: impl Fn(&Output) -> bool) -> Output {
    let attempt = async || {
        let output = ctl(cluster, node, args).await;
        if accept(&output) { Ok(output) } else { Err(output.text()) }
    };
    cluster.wait(&format!("the expected outcome of {args:?}"), attempt).await
}

fn voters(status: &StatusResponse) -> usize {
    status.members.iter().filter(|member| member.voter).count()
}

/// Waits until node `i` reports that it was removed.
async fn wait_removed(cluster: &Cluster, i: usize) {
    let is_removed = |s: &StatusResponse| !s.ready && s.unready_reason.contains("removed from the cluster");
    cluster.wait_status(i, "its removal", is_removed).await;
}

/// Waits until node `i` runs without a cluster.
async fn wait_without_cluster(cluster: &Cluster, i: usize) {
    cluster.wait_status(i, "no cluster", |s| !s.ready && s.cluster_id.is_empty()).await;
}

/// Starts node `i`, adds it through node `by`, and waits until it is a voter.
async fn add_node(cluster: &mut Cluster, i: usize, by: usize) {
    let name = format!("n{i}");
    cluster.nodes[i].flags.push("--bootstrap=never".into());
    cluster.nodes[i].start();
    let command = format!("prefixd ctl member add {name}");
    let names_command = |s: &StatusResponse| !s.ready && s.unready_reason.contains(&command);
    cluster.wait_status(i, "the command that adds it", names_command).await;
    let output = ctl_ok(cluster, by, &["member", "add", &name, &cluster.nodes[i].node_addr()]).await;
    assert!(output.contains("is a learner now"), "{output}");
    cluster.wait_voter(i).await;
}

/// Removes node `i` through node `by`, waits until it reports that, and stops it.
async fn remove_node(cluster: &Cluster, traffic: &Traffic, i: usize, by: usize) {
    traffic.node_down(i);
    let output = ctl_ok(cluster, by, &["member", "remove", &format!("n{i}")]).await;
    assert!(output.contains("is no longer a member"), "{output}");
    wait_removed(cluster, i).await;
    cluster.nodes[i].stop_cleanly().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grows_from_one_node_to_five_and_shrinks_again_under_load() {
    let began = Instant::now();
    let lists: Vec<Vec<u32>> = (0..5).map(|i| (0..=i).collect()).collect();
    let mut cluster = Cluster::with_peer_lists(&lists, &FLAGS);
    cluster.nodes[0].start();
    cluster.wait_ready().await;
    let traffic = Traffic::start_unchecked(&cluster);
    traffic.wait_acknowledged(&[0], 50, &cluster).await;
    assert_refused(&cluster, 0, &["member", "remove", "n0"], &["n0 is the last voter"]).await;
    assert_refused(&cluster, 0, &["member", "remove", "n7"], &["NotFound", "\"n7\" is not a member", "member list"])
        .await;
    let stopped = cluster.nodes[1].node_addr();
    let parts = ["no node answers at", "prefixd serve --node-name=n1"];
    assert_refused(&cluster, 0, &["member", "add", "n1", &stopped], &parts).await;
    for i in 1..5 {
        add_node(&mut cluster, i, i / 2).await;
        traffic.node_up(i);
        traffic.wait_acknowledged(&(0..=i).collect::<Vec<_>>(), 10, &cluster).await;
        if i % 2 == 0 {
            let index = cluster.assert_digests_equal().await;
            println!("{} nodes at log index {index}, {:.1} s", i + 1, began.elapsed().as_secs_f64());
        }
    }
    let table = ctl_ok(&cluster, 4, &["member", "list"]).await;
    assert_eq!(table.lines().count(), 6, "{table}");
    assert!(table.contains("leader") && table.matches("voter").count() == 4 && !table.contains("never"), "{table}");
    let json = ctl(&cluster, 3, &["--json", "member", "list"]).await.json();
    assert_eq!((&json["from_leader"], json["members"].as_array().unwrap().len()), (&true.into(), 5));
    let wrong_name = ["member", "add", "n1", &cluster.nodes[2].node_addr()];
    assert_refused(&cluster, 0, &wrong_name, &["was started as n2, not as n1"]).await;
    let output = ctl_ok(&cluster, 2, &["member", "promote", "n1"]).await;
    assert!(output.contains("n1 is a voter already"), "{output}");

    // Alternates between leaders and followers. A leader hands over before it goes.
    let mut members: Vec<usize> = (0..5).collect();
    while members.len() > 1 {
        let leader = cluster.leader().await;
        let removes_leader = members.len() % 2 == 1;
        let removed = *members.iter().find(|i| (**i == leader) == removes_leader).unwrap();
        members.retain(|i| *i != removed);
        remove_node(&cluster, &traffic, removed, members[members.len() / 2]).await;
        traffic.wait_acknowledged(&members, 10, &cluster).await;
        let statuses = cluster.wait_ready().await;
        assert!(statuses.iter().all(|status| voters(status) == members.len()), "{statuses:?}");
        if members.len() % 2 == 1 {
            let index = cluster.assert_digests_equal().await;
            println!("{} nodes at log index {index}, {:.1} s", members.len(), began.elapsed().as_secs_f64());
        }
    }
    let summary = traffic.finish(&cluster).await;
    let seconds = began.elapsed().as_secs_f64();
    println!("CHAOS members | 1, 3, 5, 3 and 1 nodes under load | {seconds:.1} s | {summary}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_can_be_repeated_after_its_leader_was_killed() {
    let (seed, mut rng) = seeded_rng();
    let lists: Vec<Vec<u32>> = (0..4).map(|i| if i < 3 { (0..3).collect() } else { (0..4).collect() }).collect();
    let mut cluster = Cluster::with_peer_lists(&lists, &FLAGS);
    cluster.nodes[3].flags.push("--bootstrap=never".into());
    cluster.nodes[..3].iter_mut().for_each(|node| node.start());
    cluster.wait_ready().await;
    let traffic = Traffic::start_unchecked(&cluster);
    let new_addr = cluster.nodes[3].node_addr();
    let total = rounds(sized(1, 2), 30);
    for adds in (0..total).flat_map(|_| [true, false]) {
        let change = if adds { vec!["member", "add", "n3", &new_addr] } else { vec!["member", "remove", "n3"] };
        if adds {
            cluster.nodes[3].start();
            wait_without_cluster(&cluster, 3).await;
        }
        traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
        if cluster.any_leader().await == 3 {
            ctl_ok(&cluster, 0, &["transfer-leader", "--to", "n0"]).await;
        }
        let leader = cluster.any_leader().await;
        let other = (leader + 1) % 3;
        // The kill comes at a random moment between the arrival of the command and the end of the change.
        let delay = Duration::from_millis(rng.random_range(0..400));
        let kill = async {
            tokio::time::sleep(delay).await;
            traffic.node_down(leader);
            cluster.nodes[leader].kill();
        };
        let (output, ()) = tokio::join!(ctl(&cluster, other, &change), kill);
        assert!(output.succeeded || !output.stderr.is_empty());
        // Whatever its outcome was, the command can be repeated, and succeeds without the dead node.
        let is_done = |output: &Output| output.succeeded || (!adds && output.stderr.contains("is not a member"));
        ctl_until(&cluster, other, &change, is_done).await;
        cluster.nodes[leader].start();
        if adds {
            cluster.wait_voter(3).await;
        } else {
            wait_removed(&cluster, 3).await;
            cluster.nodes[3].kill();
            cluster.nodes[3].delete_data();
        }
        let expected = if adds { 4 } else { 3 };
        for i in 0..expected {
            cluster.wait_status(i, "the changed voters", |status| voters(status) == expected).await;
        }
        for status in cluster.wait_ready().await {
            let names: BTreeSet<&str> = status.members.iter().map(|member| member.name.as_str()).collect();
            assert_eq!((names.len(), voters(&status)), (expected, expected), "{status:?}");
        }
        traffic.node_up(leader);
        traffic.wait_acknowledged(&[0, 1, 2], 5, &cluster).await;
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS members | leader killed while a member is added and removed | {total} rounds, seed {seed} | {summary}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_removed_while_it_joins_stays_out() {
    let mut cluster = Cluster::new(4, &[]);
    // The --peers of the members don't list it, so only a command can add it.
    let peers = cluster.nodes[0].peers[..3].to_vec();
    cluster.nodes[..3].iter_mut().for_each(|node| node.peers = peers.clone());
    cluster.nodes[3].flags.push("--bootstrap=never".into());
    cluster.nodes[..3].iter_mut().for_each(|node| node.start());
    cluster.wait_ready().await;
    let addr = cluster.nodes[3].node_addr();
    for round in 0..rounds(2, 20) {
        cluster.nodes[3].start();
        wait_without_cluster(&cluster, 3).await;
        ctl_ok(&cluster, 1, &["member", "add", "n3", &addr]).await;
        if round % 2 == 0 {
            cluster.wait_status(3, "a cluster id", |s| !s.cluster_id.is_empty()).await;
        }
        // In the other rounds it may not even know yet that it was added.
        ctl_ok(&cluster, 2, &["member", "remove", "n3"]).await;
        let is_out = |s: &StatusResponse| !s.ready && s.unready_reason.contains("prefixd ctl member add n3");
        cluster.wait_status(3, "the command that adds it", is_out).await;
        let list = ctl_ok(&cluster, 0, &["member", "list"]).await;
        assert!(!list.contains("n3"), "{list}");
        // It stays out after a restart, and can be added again with its disk.
        cluster.nodes[3].kill();
        cluster.nodes[3].start();
        cluster.wait_status(3, "the command that adds it", is_out).await;
        ctl_ok(&cluster, 1, &["member", "add", "n3", &addr]).await;
        let is_promoted = |output: &Output| {
            let may_follow = ["behind", "does not answer"].iter().any(|part| output.stderr.contains(part));
            assert!(output.succeeded || may_follow, "{}", output.stderr);
            output.succeeded
        };
        ctl_until(&cluster, 0, &["member", "promote", "n3"], is_promoted).await;
        cluster.wait_voter(3).await;
        ctl_ok(&cluster, 0, &["member", "remove", "n3"]).await;
        cluster.nodes[3].kill();
        cluster.nodes[3].delete_data();
    }
    cluster.wait_ready().await;
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_leadership_by_command_and_at_a_stop() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let leader = cluster.leader().await;
    let (next, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let to = format!("n{next}");
    // Elections on a busy machine may move leadership at any time, so each transfer is repeated until its outcome is
    // seen.
    let attempt = async || {
        let output = ctl_ok(&cluster, other, &["transfer-leader", "--to", &to]).await;
        assert!(output.starts_with(&to) && output.contains("leads"), "{output}");
        let again = ctl(&cluster, leader, &["transfer-leader", "--to", &to]).await;
        let is_done = cluster.leader().await == next && again.succeeded && again.stdout.contains("leads already");
        if is_done { Ok(()) } else { Err(again.text()) }
    };
    cluster.wait("leadership of the chosen node", attempt).await;
    assert_refused(&cluster, leader, &["transfer-leader", "--to", "n9"], &["NotFound"]).await;
    let attempt = async || {
        let from = cluster.leader().await;
        ctl_ok(&cluster, other, &["transfer-leader"]).await;
        let new = cluster.leader().await;
        if new != from && new != other { Ok(new) } else { Err(format!("n{new} leads")) }
    };
    let leader = cluster.wait("another leader that isn't the node killed next", attempt).await;

    // With two of three voters left, neither can be removed, and the dead one can't lead.
    cluster.nodes[other].kill();
    let follower = (0..3).find(|i| *i != other && *i != leader).unwrap();
    let dead = format!("n{other}");
    let refusal = |part: String| {
        move |output: &Output| {
            assert!(!output.succeeded, "{}", output.stdout);
            output.stderr.contains(&part)
        }
    };
    let reason = format!("{dead} does not answer: the cluster would lose its quorum. Start {dead} first");
    ctl_until(&cluster, leader, &["member", "remove", &format!("n{follower}")], refusal(reason)).await;
    let reason = "does not answer the leader".to_owned();
    ctl_until(&cluster, leader, &["transfer-leader", "--to", &dead], refusal(reason)).await;

    // A stop hands leadership over, which takes one election. A busy machine may add more, so a few stops are tried.
    let mut outcomes = Vec::new();
    while !outcomes.contains(&(true, 1)) {
        assert!(outcomes.len() < 5, "(handed over, elections): {outcomes:?}\n{}", cluster.logs());
        cluster.start().await;
        let leader = cluster.leader().await;
        let term = cluster.nodes[leader].status().await.unwrap().term;
        let handovers = || cluster.nodes[leader].log_count("transferred leadership");
        let (before, began) = (handovers(), Instant::now());
        cluster.nodes[leader].stop_cleanly().await;
        println!("stopping the leader took {:.2} s", began.elapsed().as_secs_f64());
        let new = cluster.leader().await;
        outcomes.push((handovers() > before, cluster.nodes[new].status().await.unwrap().term - term));
    }
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn additional_nodes_join_without_a_change_of_any_peer_list() {
    let members = vec![0, 1, 2];
    let mut cluster = Cluster::with_peer_lists(&vec![members; 5], &[]);
    // Started with the members, they wait until these have created the cluster.
    cluster.start_all();
    for i in 0..5 {
        cluster.wait_status(i, "five voters", |status| voters(status) == 5).await;
    }
    cluster.wait_ready().await;
    // They are members like the others after a restart.
    for i in [3, 4] {
        cluster.nodes[i].stop_cleanly().await;
        cluster.nodes[i].start();
        cluster.wait_voter(i).await;
    }
    let output = ctl_ok(&cluster, 0, &["member", "remove", "n4"]).await;
    assert!(output.contains("is no longer a member"), "{output}");
    wait_removed(&cluster, 4).await;
}

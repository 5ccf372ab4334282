//! Repairs of a running cluster: a restore, a recovery and a smaller cluster, also with kills in their middle.

use prefixd_harness::cluster::{Cluster, copy_dir};
use prefixd_harness::command_line::{ctl, ctl_ok};
use prefixd_harness::http::metric;
use prefixd_harness::producer::Producer;
use prefixd_proto::admin::{RecoverRequest, StatusResponse};
use prefixd_proto::inferencecache::{CacheEvent, CacheStateUpdate, PrefixEntry, cache_event};
use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use tokio::process::{Child, Command};

/// Entries with long hashes, so that a small backup has many pages.
const FILLER_ENTRIES: u64 = 30_000;

fn command(cluster: &Cluster, node: usize, args: &[&str]) -> Command {
    let mut command = Command::new(prefixd_harness::binary());
    command.args(["ctl", "--admin", &cluster.nodes[node].node_addr()]).args(args).kill_on_drop(true);
    command
}

async fn back_up(cluster: &Cluster, file: &Path) {
    assert!(
        command(cluster, 0, &["backup", "-"]).stdout(File::create(file).unwrap()).status().await.unwrap().success()
    );
}

async fn fill(cluster: &Cluster) {
    let block_hashes = (0..FILLER_ENTRIES).map(|block| format!("{block:0128}").into()).collect();
    let prefix =
        PrefixEntry { block_hashes, block_token_counts: vec![16; FILLER_ENTRIES as usize], ..Default::default() };
    let update = CacheStateUpdate { model_id: "filler".into(), prefixes: vec![prefix], ..Producer::new(0).update(0) };
    cluster
        .wait("a report", async || {
            cluster.nodes[0].client().report_cache_state(tokio_stream::once(update.clone())).await
        })
        .await;
}

fn is_unfinished(status: &StatusResponse) -> bool {
    status.findings.iter().any(|finding| finding.code == "restore_unfinished")
}

/// Starts a restore, and returns its command as soon as the restore has begun to write.
async fn begin_restore(cluster: &Cluster, node: usize, file: &Path) -> Child {
    let attempt = async || {
        let mut restore = command(cluster, node, &["restore", "-", "--yes"]);
        let mut child = restore.stdin(File::open(file).unwrap()).stdout(Stdio::null()).spawn().unwrap();
        while child.try_wait().unwrap().is_none() {
            if cluster.nodes[node].status().await.is_some_and(|status| is_unfinished(&status)) {
                return Ok(child);
            }
        }
        Err("the command has ended")
    };
    cluster.wait("a restore in progress", attempt).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_outlives_its_command_and_is_repeated_after_the_leader_dies() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let saved = Producer::new(0);
    saved.report_all(&cluster, 0, 0..10).await;
    fill(&cluster).await;
    let before = cluster.nodes[0].status().await.unwrap();
    let file = cluster.root().join("backup");
    back_up(&cluster, &file).await;
    let later = Producer::new(1);
    later.report_all(&cluster, 0, 0..10).await;
    let all_entries = cluster.nodes[0].status().await.unwrap().entries;
    let CacheStateUpdate { tenant_id, replica_id, .. } = saved.update(0);
    let mut clear = CacheEvent { tenant_id, replica_id, model_id: "filler".into(), ..Default::default() };
    clear.set_type(cache_event::Type::AllCleared);
    cluster.nodes[0].client().publish_event(clear).await.unwrap();

    begin_restore(&cluster, 0, &file).await.kill().await.unwrap();
    cluster.wait_status(0, "the end", |status| !is_unfinished(status) && status.entries == all_entries).await;

    let mut was_interrupted = false;
    // The restore may end just before the kill.
    for _ in 0..10 {
        let leader = cluster.leader().await;
        let _command = begin_restore(&cluster, leader, &file).await;
        cluster.nodes[leader].kill();
        cluster.nodes[leader].start();
        cluster.wait_ready().await;
        cluster.assert_digests_equal().await;
        was_interrupted = cluster.wait_ready().await.iter().all(is_unfinished);
        if was_interrupted {
            break;
        }
    }
    assert!(was_interrupted, "no status has shown an interrupted restore");
    let follower = (cluster.leader().await + 1) % 3;
    ctl_ok(&cluster, follower, &["restore", file.to_str().unwrap(), "--yes"]).await;
    cluster.assert_digests_equal().await;
    for status in cluster.wait_ready().await {
        assert_eq!((status.entries, &status.cluster_id), (all_entries, &before.cluster_id));
    }
    cluster.wait_status(follower, "the end", |status| !is_unfinished(status)).await;
    saved.assert_all_found(&cluster).await;
    later.assert_all_found(&cluster).await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_peer_does_not_limit_the_memory_of_the_index() {
    let mut cluster = Cluster::new(4, &[]);
    cluster.nodes[3].flags.push("--max-index-bytes=1MiB".into());
    cluster.start().await;
    fill(&cluster).await;
    cluster.wait_status(0, "evictions", |status| status.entries < FILLER_ENTRIES).await;
    ctl_ok(&cluster, 0, &["member", "remove", "n3"]).await;
    cluster.nodes[3].kill();
    let has_room = async || {
        let max_entries = metric(&cluster.nodes[0], "prefixd_index_max_entries").await;
        if max_entries > 2.0 * FILLER_ENTRIES as f64 { Ok(()) } else { Err(max_entries) }
    };
    cluster.wait("a higher cap", has_room).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_refuses_bad_files_and_says_what_has_expired() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    fill(&cluster).await;
    let [file, truncated, policy] = ["backup", "truncated", "policy"].map(|name| cluster.root().join(name));
    std::fs::write(&policy, r#"{"version": 7, "tenants": [{"tenantID": "saved", "maxIndexEntries": 5}]}"#).unwrap();
    ctl_ok(&cluster, 0, &["policy", "set", policy.to_str().unwrap()]).await;
    back_up(&cluster, &file).await;
    std::fs::write(&truncated, std::fs::read(&file).unwrap().split_last().unwrap().1).unwrap();
    let [file, truncated] = [&file, &truncated].map(|path| path.to_str().unwrap());
    let start = async |flag: &str| {
        let mut cluster = Cluster::new(1, &[flag]);
        cluster.start().await;
        cluster
    };
    let has_quota = async |cluster: &Cluster| ctl_ok(cluster, 0, &["policy", "get"]).await.contains("saved");

    let small = start("--max-index-bytes=1MiB").await;
    ctl(&small, 0, &["restore", file, "--yes"]).await.assert_refused(&["too large", "nothing was changed"]);
    let later = start("--default-ttl=1ms").await;
    ctl(&later, 0, &["restore", truncated, "--yes"]).await.assert_refused(&["the backup", "nothing was changed"]);
    ctl(&later, 0, &["restore", "/dev/zero", "--yes"]).await.assert_refused(&["not a", "nothing was changed"]);
    ctl(&later, 0, &["restore", file]).await.assert_refused(&["with --yes"]);
    assert!(!has_quota(&small).await && !has_quota(&later).await);
    let restored = ctl(&later, 0, &["restore", file, "--yes", "--json"]).await.json();
    assert!(restored["expired_entries"] == FILLER_ENTRIES && restored["restored_entries"] == 0, "{restored}");
    assert!(has_quota(&later).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_is_recovered_despite_a_kill_and_a_lost_disk_joins_after_two_recoveries() {
    let mut cluster = Cluster::new(3, &[]);
    let old_id = cluster.start().await[2].node_id;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..10).await;
    ctl(&cluster, 0, &["recover", "--yes"]).await.assert_refused(&["has a quorum"]);
    let old_disk = cluster.root().join("old-disk");

    for is_killed in [true, false] {
        let lost_id = cluster.wait_ready().await[0].cluster_id.clone();
        cluster.nodes[1..].iter().for_each(|node| node.kill());
        if is_killed {
            copy_dir(&cluster.nodes[2].data_dir, &old_disk);
        }
        ctl(&cluster, 0, &["recover", "--yes"]).await.assert_refused(&[]);
        for node in 1..3 {
            cluster.nodes[node].delete_data();
            cluster.nodes[node].start();
            cluster.wait_status(node, "an answer", |_| true).await;
        }
        if is_killed {
            let request = RecoverRequest { lost: Vec::new(), confirmed: true };
            cluster.wait("the request", async || cluster.nodes[0].admin().recover(request.clone()).await).await;
            cluster.nodes[0].kill();
            cluster.nodes[0].start();
        }
        if cluster.wait_status(0, "its members", |status| !status.members.is_empty()).await.cluster_id == lost_id {
            let output = ctl_ok(&cluster, 0, &["recover", "--yes"]).await;
            assert!(output.contains("voters: n0, n1, n2"), "{output}");
        }
        for node in 0..3 {
            assert_ne!(cluster.wait_voter(node).await.cluster_id, lost_id);
        }
        let next_chain = producer.known_chains() as u64;
        producer.report_all(&cluster, 1, next_chain..next_chain + 2).await;
        cluster.assert_digests_equal().await;
        producer.assert_all_found(&cluster).await;
    }

    cluster.nodes[2].kill();
    cluster.nodes[2].data_dir = old_disk;
    cluster.nodes[2].start();
    cluster.wait_rejoined(2, old_id).await;
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_unlisted_member_that_has_stopped_is_removed_and_it_can_return() {
    let mut cluster = Cluster::new(5, &["--reload-interval=100ms"]);
    let settings = cluster.root().join("settings");
    let all = cluster.nodes[0].peers.clone();
    let list_first =
        |count: usize| std::fs::write(&settings, format!("members = '{}'", all[..count].join(","))).unwrap();
    list_first(5);
    for node in &mut cluster.nodes {
        node.flags.push(format!("--config={}", settings.display()));
    }
    let disk = cluster.start().await[4].node_id;
    cluster.nodes[2].kill();
    cluster.nodes[4].kill();
    list_first(3);
    let status = cluster.wait_status(0, "a removal", |status| status.members.len() < 5).await;
    assert!(status.members.iter().map(|member| &member.name).eq(["n0", "n1", "n2", "n3"]), "{status:?}");

    list_first(5);
    let misses_member = |status: &StatusResponse| status.findings.iter().any(|found| found.code == "member_missing");
    cluster.wait_status(0, "a finding", misses_member).await;
    cluster.nodes[2].start();
    cluster.nodes[4].start();
    cluster.wait_status(0, "the return", |status| status.members.iter().any(|m| m.node_id == disk && m.voter)).await;
    cluster.wait_ready().await;

    // A listed member also returns if it is removed while it runs.
    ctl_ok(&cluster, 0, &["member", "remove", "n4"]).await;
    cluster.wait_status(0, "a finding", misses_member).await;
    cluster.wait_status(0, "the return", |status| !misses_member(status)).await;
    cluster.wait_ready().await;
    cluster.assert_digests_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_founders_join_one_of_two_later_members_after_its_recovery() {
    let mut cluster = Cluster::new(5, &[]);
    for node in &mut cluster.nodes {
        node.flags.push(format!("--members={}", node.peers.join(",")));
        node.peers.truncate(3);
    }
    let old_id = cluster.start().await[0].cluster_id.clone();
    for node in 3..5 {
        cluster.wait_voter(node).await;
    }
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..10).await;
    cluster.assert_digests_equal().await;
    cluster.nodes[..3].iter().for_each(|node| node.kill());
    for node in &mut cluster.nodes[..3] {
        node.delete_data();
        node.start();
    }
    // A survivor refuses if the other one has a later entry.
    let recover_either = async || {
        let request = RecoverRequest { lost: Vec::new(), confirmed: true };
        if cluster.nodes[3].admin().recover(request.clone()).await.is_ok() {
            return Ok(());
        }
        cluster.nodes[4].admin().recover(request).await.map(drop)
    };
    cluster.wait("a recovery", recover_either).await;
    let has_joined = |status: &StatusResponse| status.ready && status.entries > 0 && status.cluster_id != old_id;
    for node in 0..5 {
        cluster.wait_status(node, "the old entries in the new cluster", has_joined).await;
    }
    cluster.assert_no_panic();
}

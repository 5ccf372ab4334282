//! A cluster under load is backed up from a follower and destroyed, and a new cluster is made from the backup:
//! everything acknowledged before the backup is there, the digest is the same, nodes can join, and disks of the old
//! cluster can't. An interrupted restore is never served.

use prefixd_harness::cluster::{Cluster, hex};
use prefixd_harness::command_line::{ctl, ctl_ok, prefixd};
use prefixd_harness::durations::Durations;
use prefixd_harness::options::rounds;
use prefixd_harness::producer::{Availability, Producer};
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::engine::{RegisterRequest, ReportRequest};
use prefixd_proto::inferencecache::{CacheStateUpdate, PrefixEntry, RegisteredReplica};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const NODES: usize = 3;
const FLAGS: [&str; 2] = ["--snapshot-log-entries=100", "--keep-log-entries=20"];
/// Chains that are acknowledged before the backup.
const CHAINS: u64 = 60;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Backs up a follower while every node takes writes, then kills the cluster. Returns what the command reported.
async fn back_up_and_destroy(cluster: &Cluster, reported: &Producer, file: &Path) -> serde_json::Value {
    let leader = cluster.leader().await;
    let follower = (leader + 1) % NODES;
    let (available, stop) = (Availability::new([true; NODES]), Arc::new(AtomicBool::new(false)));
    let producers: Vec<Producer> = (0..NODES).map(Producer::new).collect();
    let run = |(i, producer): (usize, &Producer)| {
        tokio::spawn(producer.clone().run(cluster.nodes[i].client(), i, available.clone(), stop.clone()))
    };
    let tasks: Vec<_> = producers.iter().enumerate().map(run).collect();
    reported.report_all(cluster, follower, 0..CHAINS).await;
    producers[leader].wait_acknowledged(20, cluster).await;
    let admin = cluster.nodes[follower].node_addr();
    let backup = prefixd(&["ctl", "--admin", &admin, "backup", text(file), "--json"]).await.json();
    producers[leader].wait_acknowledged(5, cluster).await;
    let index = backup["log_index"].as_u64().unwrap();
    let digest = cluster.nodes[follower].digest(index).await.map(|digest| hex(&digest));
    assert_eq!(digest.as_deref(), backup["digest"].as_str(), "the follower's digest at {index}");
    assert!(!file.with_extension("pfbk.partial").exists());
    (0..NODES).for_each(|i| available.set(i, false));
    cluster.kill_all();
    stop.store(true, Ordering::SeqCst);
    for task in tasks {
        task.await.unwrap();
    }
    backup
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_a_destroyed_cluster_and_rejects_its_old_disks() {
    let (mut restores, mut until_three, total) = (Durations::default(), Durations::default(), rounds(1, 10));
    for _ in 0..total {
        let (restore, three_voters) = destroy_and_restore().await;
        restores.push(restore);
        until_three.push(three_voters);
    }
    println!(
        "CHAOS 12 | cluster destroyed, backup restored, grown to three nodes | {total} rounds | digests equal; the \
         disk of an old node rejected; restore {}; from the restore to three voters {}",
        restores.summary(),
        until_three.summary()
    );
}

/// One round. Returns the time of the restore, and the time until the new cluster had three voters.
async fn destroy_and_restore() -> (Duration, Duration) {
    let mut old = Cluster::new(NODES as u32, &FLAGS);
    old.start().await;
    let producer = Producer::new(NODES);
    let file = old.root().join("nightly.pfbk");
    let backup = back_up_and_destroy(&old, &producer, &file).await;
    assert!(prefixd(&["backup", "verify", text(&file)]).await.text().contains(": good"));
    // The existing file is refused before any node is asked.
    prefixd(&["ctl", "--admin", "127.0.0.1:1", "backup", text(&file)]).await.assert_refused(&["exists"]);

    let mut new = Cluster::new(NODES as u32, &FLAGS);
    let data_dir = new.nodes[0].data_dir.clone();
    let began = Instant::now();
    let restore = ["restore", text(&file), "--data-dir", text(&data_dir), "--node-name", "n0", "--json"];
    let restored = prefixd(&restore).await.json();
    let restore_time = began.elapsed();
    assert_eq!((&restored["digest"], &restored["log_index"]), (&backup["digest"], &backup["log_index"]));
    assert_ne!(restored["cluster_id"], backup["cluster_id"]);
    new.nodes[0].start();
    let single = new.wait_status(0, "being a leader", |s| s.ready && s.role == "leader").await;
    assert_eq!((hex(&single.cluster_id).as_str(), single.members.len()), (restored["cluster_id"].as_str().unwrap(), 1));
    let index = backup["log_index"].as_u64().unwrap();
    let digest = new.nodes[0].digest(index).await.map(|digest| hex(&digest));
    assert_eq!(digest.as_deref(), backup["digest"].as_str(), "the digest at the backup's log index");

    new.start_all();
    for i in 0..NODES {
        let has_three =
            |s: &prefixd_proto::admin::StatusResponse| s.members.len() == NODES && s.members.iter().all(|m| m.voter);
        new.wait_status(i, "three voters", |status| status.ready && has_three(status)).await;
    }
    let time_to_three = began.elapsed();
    assert_eq!(producer.assert_all_found(&new).await as u64, CHAINS);
    producer.report_all(&new, 1, CHAINS..CHAINS + 10).await;
    new.assert_digests_equal().await;
    assert_old_disk_is_rejected(&old, &mut new, &backup).await;
    assert_eq!(producer.assert_all_found(&new).await as u64, CHAINS + 10);
    old.assert_no_panic();
    new.assert_no_panic();
    (restore_time, time_to_three)
}

/// Starts the last node on its disk of the old cluster, and then on its own disk again.
async fn assert_old_disk_is_rejected(old: &Cluster, new: &mut Cluster, backup: &serde_json::Value) {
    let (last, own_disk) = (NODES - 1, new.root().join("own-disk"));
    let before = new.wait_ready().await;
    new.nodes[last].kill();
    std::fs::rename(&new.nodes[last].data_dir, &own_disk).unwrap();
    std::fs::rename(&old.nodes[last].data_dir, &new.nodes[last].data_dir).unwrap();
    new.nodes[last].start();
    let attempt = async || match new.nodes[last].log().contains("are running as cluster") {
        true => Ok(()),
        false => Err("no message in its log"),
    };
    new.wait("the node on the old disk to report the other cluster", attempt).await;
    let rejected = new.wait_status(last, "any status", |_| true).await;
    assert!(!rejected.ready && hex(&rejected.cluster_id) == backup["cluster_id"].as_str().unwrap(), "{rejected:?}");
    let member = new.wait_status(0, "a leader", |s| s.ready && s.leader.is_some()).await;
    let ids = |s: &prefixd_proto::admin::StatusResponse| s.members.iter().map(|m| m.node_id).collect::<Vec<_>>();
    assert_eq!(ids(&member), ids(&before[0]), "the membership is unchanged");
    new.nodes[last].kill();
    new.nodes[last].delete_data();
    std::fs::rename(&own_disk, &new.nodes[last].data_dir).unwrap();
    new.start().await;
    new.assert_digests_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn never_serves_an_interrupted_restore() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..CHAINS).await;
    let file = cluster.root().join("one.pfbk");
    let admin = cluster.nodes[0].node_addr();
    prefixd(&["ctl", "--admin", &admin, "backup", text(&file), "--json"]).await.json();
    cluster.nodes[0].kill();
    cluster.nodes[0].delete_data();
    let data_dir = cluster.nodes[0].data_dir.clone();
    let restore = ["restore", text(&file), "--data-dir", text(&data_dir), "--node-name", "n0"];
    let (mut interrupted, mut complete) = (0, 0);
    let began = Instant::now();
    assert!(prefixd(&restore).await.succeeded);
    let whole_restore = began.elapsed();
    let total = rounds(12, 48);
    for round in 0..total {
        std::fs::remove_dir_all(&data_dir).unwrap();
        let mut command = Command::new(prefixd_harness::binary());
        let mut process = command.args(restore).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        // The moments of the kills are spread over the time of a whole restore.
        tokio::time::sleep(whole_restore * (2 * round + 1) / (2 * total)).await;
        process.kill().unwrap();
        process.wait().unwrap();
        if data_dir.join("restoring").exists() {
            interrupted += 1;
            let serve = ["serve", "--node-name", "n0", "--data-dir", text(&data_dir)];
            let flags = ["grpc", "http", "internal", "node"].map(|port| format!("--{port}-addr=127.0.0.1:0"));
            let args = [&serve[..], &flags.each_ref().map(String::as_str)].concat();
            let served = prefixd(&args).await;
            assert!(!served.succeeded && served.text().contains("did not finish"), "{}", served.text());
        }
        let again = prefixd(&restore).await;
        if !again.succeeded {
            again.assert_refused(&["not empty: it contains identity"]);
            complete += 1;
        }
    }
    println!("of {total} restores, {interrupted} were interrupted and {complete} were complete before the kill");
    assert!(interrupted > 0, "no kill interrupted a restore");
    cluster.start().await;
    assert_eq!(producer.assert_all_found(&cluster).await as u64, CHAINS);
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engines_register_again_with_a_restored_cluster() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let connect =
        |cluster: &Cluster| EngineReportsClient::new(prefixd_harness::cluster::channel(&cluster.nodes[0].host, 9090));
    let [tenant_id, model_id, replica_id, hash_scheme] = ["t", "m", "r", "s"].map(str::to_owned);
    let replica = Some(RegisteredReplica { replica_id: replica_id.clone(), hash_scheme, ..Default::default() });
    let update =
        CacheStateUpdate { tenant_id: tenant_id.clone(), model_id: model_id.clone(), replica_id, ..Default::default() };
    let registration = RegisterRequest { tenant_id, model_id, replica, new_cache: true, registration_id: 1 };
    let epoch = connect(&cluster).register(registration).await.unwrap().into_inner().epoch;
    let report = |sequence| ReportRequest { epoch, sequence, update: Some(update.clone()), ..Default::default() };
    assert_eq!(connect(&cluster).report(report(1)).await.unwrap().get_ref().result(), ReportResult::Accepted);
    let (file, data_dir) = (cluster.root().join("one.pfbk"), cluster.nodes[0].data_dir.clone());
    prefixd(&["ctl", "--admin", &cluster.nodes[0].node_addr(), "backup", text(&file), "--json"]).await.json();
    cluster.nodes[0].kill();
    cluster.nodes[0].delete_data();
    assert!(prefixd(&["restore", text(&file), "--data-dir", text(&data_dir), "--node-name", "n0"]).await.succeeded);
    cluster.start().await;
    let answer = connect(&cluster).report(report(2)).await.unwrap();
    assert_eq!(answer.get_ref().result(), ReportResult::NotRegistered, "the backup may lack its evictions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_restores_the_entries_that_precede_their_registration_in_a_backup() {
    let [mut old, mut new] = [(); 2].map(|()| Cluster::new(1, &[]));
    tokio::join!(old.start(), new.start());
    let mut client = EngineReportsClient::new(prefixd_harness::cluster::channel(&old.nodes[0].host, 9090));
    let [tenant_id, model_id, replica_id, hash_scheme] = ["t", "m", "r", "s"].map(str::to_owned);
    let block = PrefixEntry { block_hashes: vec!["block".into()], block_token_counts: vec![16], ..Default::default() };
    let update = CacheStateUpdate {
        tenant_id: tenant_id.clone(),
        model_id: model_id.clone(),
        replica_id: replica_id.clone(),
        hash_scheme: hash_scheme.clone(),
        prefixes: vec![block],
        ..Default::default()
    };
    let replica = Some(RegisteredReplica { replica_id, hash_scheme, ..Default::default() });
    let registration = RegisterRequest { tenant_id, model_id, replica, new_cache: true, registration_id: 1 };
    let epoch = client.register(registration).await.unwrap().into_inner().epoch;
    client.report(ReportRequest { epoch, sequence: 1, update: Some(update), ..Default::default() }).await.unwrap();
    // The records of these settings and stats come first, and push the registration behind a page of entries.
    ctl_ok(&old, 0, &["tenant", "set", "t", "--quota=100", "--ttl=3h"]).await;
    let stats =
        CacheStateUpdate { stats: Some(Default::default()), prefixes: Vec::new(), ..Producer::new(0).update(0) };
    old.nodes[0].client().report_cache_state(tokio_stream::once(stats)).await.unwrap();
    let file = old.root().join("one.pfbk");
    ctl_ok(&old, 0, &["backup", text(&file)]).await;

    let restored = ctl(&new, 0, &["restore", text(&file), "--yes", "--json"]).await.json();
    assert_eq!(restored["restored_entries"], 1, "{restored}");
}

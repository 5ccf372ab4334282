//! Log and snapshot files of a stopped node are truncated or changed. The node comes back with everything it had, or
//! with help of its peers, or refuses to start with a message that says what to run. Nothing is lost silently.

use prefixd_harness::cluster::{Cluster, Node, is_voter};
use prefixd_harness::durations::Durations;
use prefixd_harness::http::metric;
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_harness::producer::{Producer, block_hash};
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

const NODES: usize = 3;

/// Non-empty files below a directory, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let (mut found, mut folders) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let metadata = fs::metadata(&path).unwrap();
            if metadata.is_dir() {
                folders.push(path);
            } else if metadata.len() > 0 {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Truncates a random file of the log or of a snapshot, or changes up to eight of its bytes. Describes what it did.
fn corrupt_random_file(node: &Node, rng: &mut StdRng) -> String {
    let is_data = |path: &PathBuf| !path.ends_with("lock") && !path.ends_with("identity");
    let files: Vec<PathBuf> = files(&node.data_dir).into_iter().filter(is_data).collect();
    // The log in half of the cases, since most files belong to snapshots.
    let logs: Vec<_> = files.iter().filter(|path| path.parent() == Some(&node.data_dir)).collect();
    let path = match rng.random_bool(0.5) && !logs.is_empty() {
        true => logs[rng.random_range(0..logs.len())],
        false => &files[rng.random_range(0..files.len())],
    };
    let file = File::options().read(true).write(true).open(path).unwrap();
    let (length, name) = (file.metadata().unwrap().len(), path.strip_prefix(&node.data_dir).unwrap().display());
    if rng.random_bool(0.4) {
        // Near the end in half of the cases.
        let limit = if rng.random_bool(0.5) { length.min(4_096) } else { length };
        let shorter = length - rng.random_range(1..=limit);
        file.set_len(shorter).unwrap();
        return format!("{name} truncated from {length} to {shorter} bytes");
    }
    let offsets: Vec<u64> = (0..rng.random_range(1..=8)).map(|_| rng.random_range(0..length)).collect();
    for offset in &offsets {
        let mut byte = [0];
        file.read_exact_at(&mut byte, *offset).unwrap();
        file.write_all_at(&[byte[0] ^ rng.random_range(1..=255_u8)], *offset).unwrap();
    }
    format!("{name} of {length} bytes changed at {offsets:?}")
}

/// Starts a node with a corrupt file and classifies what it does. One that refuses is started again on an empty disk.
async fn start_corrupt_node(cluster: &mut Cluster, i: usize, corruption: &str) -> &'static str {
    fs::remove_file(cluster.nodes[i].log_path()).unwrap();
    cluster.nodes[i].start();
    let attempt = async || {
        let node = &cluster.nodes[i];
        if let Some(status) = node.exit_status() {
            let log = node.log();
            let says_what_to_do = log.contains("must rejoin as a new member") && log.contains("--bootstrap=never");
            assert!(!status.success() && says_what_to_do, "{corruption}: ended with {status}:\n{log}");
            return Ok("refused, and rejoined with an empty disk");
        }
        match node.status().await {
            Some(status) if status.ready && node.log().contains("set aside") => Ok("snapshot set aside"),
            Some(status) if status.ready => Ok("repaired or unaffected"),
            status => Err(format!("{corruption}: {status:?}")),
        }
    };
    let outcome = cluster.wait("the node to be ready or to refuse", attempt).await;
    let log = cluster.nodes[i].log();
    // The storage libraries may panic on such a file, if the node turns that into an error.
    let is_handled = log.contains("panicked over it") || log.contains("set aside");
    assert!(!log.contains("panicked at") || is_handled, "{corruption}:\n{log}");
    File::options().write(true).open(cluster.nodes[i].log_path()).unwrap().set_len(0).unwrap();
    if !cluster.nodes[i].is_running() {
        cluster.nodes[i].delete_data();
        cluster.nodes[i].flags.push("--bootstrap=never".into());
        cluster.nodes[i].start();
        cluster.nodes[i].flags.pop();
    }
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_files_never_lose_data_silently() {
    let (seed, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &["--snapshot-log-entries=100", "--keep-log-entries=20", NO_EXPIRY]);
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    traffic.wait_acknowledged(&[0, 1, 2], 100, &cluster).await;
    let (mut outcomes, total) = (BTreeMap::<&str, u32>::new(), rounds(sized(10, 50), 200));
    for round in 0..total {
        traffic.wait_acknowledged(&[0, 1, 2], 5, &cluster).await;
        // A follower in nine of ten rounds: an election each time would take long and prove nothing more.
        let leader = cluster.leader().await;
        let target = if round % 10 == 9 { leader } else { (leader + 1 + round as usize % 2) % NODES };
        traffic.node_down(target);
        cluster.nodes[target].kill();
        let corruption = corrupt_random_file(&cluster.nodes[target], &mut rng);
        let outcome = start_corrupt_node(&mut cluster, target, &corruption).await;
        cluster.wait_voter(target).await;
        println!("{corruption}: {outcome}");
        *outcomes.entry(outcome).or_default() += 1;
        cluster.wait_ready().await;
        traffic.node_up(target);
        traffic.assert_invariants();
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 4 | log and snapshot files truncated or changed | {total} rounds, seed {seed} | {outcomes:?} | {summary}"
    );
}

/// Changes bytes in every snapshot of a data directory. Returns the number of snapshots.
fn corrupt_all_snapshots(data_dir: &Path) -> usize {
    let snapshots = fs::read_dir(data_dir.join("snapshots")).unwrap().map(|entry| entry.unwrap().path());
    let snapshots = snapshots.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("gen-"));
    let corrupt = |snapshot: PathBuf| {
        let largest = files(&snapshot).into_iter().max_by_key(|file| file.metadata().unwrap().len()).unwrap();
        let mut bytes = fs::read(&largest).unwrap();
        let distance = (bytes.len() / 7).max(1);
        bytes.iter_mut().step_by(distance).for_each(|byte| *byte ^= 0x20);
        fs::write(&largest, bytes).unwrap();
    };
    snapshots.map(corrupt).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetches_a_snapshot_from_a_peer_when_its_own_are_corrupt() {
    let mut cluster = Cluster::new(NODES as u32, &["--snapshot-log-entries=60", "--keep-log-entries=10"]);
    cluster.start().await;
    // Unchecked, since the node may show a purged log without its snapshot for a moment.
    let traffic = Traffic::start_unchecked(&cluster);
    let (mut until_ready, total) = (Durations::default(), rounds(1, 10));
    let fetched = "prefixd_storage_snapshots_fetched_total";
    for round in 0..total {
        traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
        let target = (cluster.leader().await + 1 + round as usize % 2) % NODES;
        // The status shows a purge before it is on the disk. At the next purge the first one is.
        let first = cluster.wait_status(target, "a purged log", |s| s.purged_index > 0).await.purged_index;
        let before = cluster.wait_status(target, "the next purge", |s| s.purged_index > first).await;
        traffic.node_down(target);
        cluster.nodes[target].kill();
        assert_eq!(corrupt_all_snapshots(&cluster.nodes[target].data_dir), 2);
        let started = Instant::now();
        cluster.nodes[target].start();
        let after = cluster.wait_status(target, "being ready", |status| status.ready).await;
        until_ready.push(started.elapsed());
        assert!(is_voter(&after), "{after:?}");
        assert_eq!((after.node_id, &after.cluster_id), (before.node_id, &before.cluster_id), "the disk kept its ids");
        assert!(after.term >= before.term, "the term decreased from {} to {}", before.term, after.term);
        let node = &cluster.nodes[target];
        assert_eq!(metric(node, "prefixd_storage_snapshots_set_aside_total").await, 2.0);
        assert_eq!(metric(node, fetched).await, 1.0);
        traffic.node_up(target);
    }
    traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
    // A node with a good snapshot fetches none.
    let target = (cluster.leader().await + 1) % NODES;
    traffic.node_down(target);
    cluster.nodes[target].kill();
    cluster.nodes[target].start();
    cluster.wait_voter(target).await;
    assert_eq!(metric(&cluster.nodes[target], fetched).await, 0.0);
    traffic.node_up(target);
    println!(
        "CHAOS 4 | all snapshots of a follower corrupt, its log purged | {total} rounds | from its start to ready {} \
         | {}",
        until_ready.summary(),
        traffic.finish(&cluster).await
    );
}

/// Changes a byte of the log record that contains these bytes.
fn corrupt_log_record(data_dir: &Path, content: &[u8]) {
    let path = data_dir.join("log.redb");
    let mut bytes = fs::read(&path).unwrap();
    let offsets: Vec<usize> = (0..bytes.len() - content.len()).filter(|at| bytes[*at..].starts_with(content)).collect();
    assert!(!offsets.is_empty(), "the log doesn't contain the record");
    offsets.into_iter().for_each(|at| bytes[at] ^= 0x40);
    fs::write(&path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_error_for_a_corrupt_log_names_the_commands_that_repair_the_node() {
    let mut cluster = Cluster::new(NODES as u32, &[]);
    cluster.start().await;
    let producer = Producer::new(0);
    let leader = cluster.leader().await;
    producer.report_all(&cluster, leader, 0..20).await;
    cluster.assert_digests_equal().await;
    let target = (leader + 1) % NODES;
    let old = cluster.nodes[target].status().await.unwrap();
    cluster.nodes[target].kill();
    // A record in the middle of the log.
    corrupt_log_record(&cluster.nodes[target].data_dir, &block_hash(0, 7, 0));
    cluster.nodes[target].start();
    cluster.nodes[target].wait_failure().await;
    let log = cluster.nodes[target].log();
    let error = log.lines().rfind(|line| line.contains("must rejoin as a new member")).expect("an error message");
    println!("{error}");
    // Runs the quoted command, and starts the node with the quoted flag.
    let parts: Vec<&str> = error.split('`').collect();
    let status = std::process::Command::new("sh").args(["-c", parts[1]]).status().unwrap();
    assert!(status.success(), "{}", parts[1]);
    let flag = parts[2].split_whitespace().find(|word| word.starts_with("--")).expect("a flag");
    cluster.nodes[target].flags.push(flag.trim_end_matches([':', '.', ',']).to_owned());
    cluster.nodes[target].start();
    let rejoined = |s: &prefixd_proto::admin::StatusResponse| s.ready && is_voter(s) && s.members.len() == NODES;
    let new = cluster.wait_status(target, "being a voter among three members", rejoined).await;
    assert_ne!(new.node_id, old.node_id, "an empty disk gets a new id");
    assert_eq!(new.cluster_id, old.cluster_id);
    cluster.assert_digests_equal().await;
    assert!(producer.assert_all_found(&cluster).await > 0);
    cluster.assert_no_panic();
}

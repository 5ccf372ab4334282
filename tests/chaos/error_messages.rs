//! Messages that operators and producers get when something is wrong: they name the cause and what to do.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, ctl_ok, prefixd};
use prefixd_harness::http::metric;
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_without_a_leader_say_so() {
    let mut cluster = Cluster::new(3, &["--propose-timeout=1s"]);
    cluster.start().await;
    let survivor = (cluster.leader().await + 1) % 3;
    let removed = ctl_ok(&cluster, survivor, &["member", "remove", "n7", "--if-exists"]).await;
    assert!(removed.starts_with("nothing to do: \"n7\" is not a member"), "{removed}");
    (0..3).filter(|i| *i != survivor).for_each(|i| cluster.nodes[i].kill());
    cluster.wait_status(survivor, "no leader", |status| status.leader.is_none()).await;
    let dead = format!("n{}", (survivor + 1) % 3);
    for args in [&["transfer-leader"][..], &["member", "remove", &dead], &["member", "add", "n9", "127.0.0.1:1"]] {
        let output = ctl(&cluster, survivor, args).await;
        let error = &output.stderr;
        assert!(!output.succeeded, "{args:?}: {}", output.stdout);
        let leads_without_quorum = error.contains("leads, but has lost contact with the quorum");
        let parts = [
            "there is no leader now (term ",
            " was the last leader, and ",
            "prefixd ctl status",
            "prefixd ctl recover",
        ];
        assert!(leads_without_quorum || parts.iter().all(|part| error.contains(part)), "{args:?}: {error}");
        assert!(!error.contains("connect error") && !error.contains("does not lead"), "{args:?}: {error}");
    }
    let server = format!("{}:9090", cluster.nodes[survivor].host);
    let report = async |timeout: &str| {
        let args = ["report", "--server", &server, "--replica", "r", "--blocks", "0a", "--timeout", timeout];
        let output = prefixd(&args).await;
        output.assert_refused(&["waits for a quorum"]);
        output.stderr
    };
    // A node without a quorum refuses at once, so only a frozen one lets the deadline pass.
    cluster.nodes[survivor].signal(Signal::STOP);
    let timed_out = report("300ms").await;
    cluster.nodes[survivor].signal(Signal::CONT);
    assert!(timed_out.contains(&format!("{server} did not answer before the deadline of the call")), "{timed_out}");
    let unavailable = report("8s").await;
    assert!(unavailable.contains(&format!("{server} answered Unavailable: ")), "{unavailable}");
    assert!(!unavailable.contains("Cancelled"), "{unavailable}");
    let logs: String = cluster.nodes.iter().map(|node| node.log()).collect();
    for line in logs.lines() {
        let end = line.trim_end_matches('"').trim_end();
        assert!(!end.ends_with(':'), "a log line without the reason that it announces: {line}");
    }
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_voter_with_low_disk_space_is_not_called_a_learner() {
    let mut cluster = Cluster::with_peer_lists(&[vec![]], &["--bootstrap=solo"]);
    cluster.start().await;
    cluster.nodes[0].flags.push("--disk-reserve-bytes=1000000GiB".into());
    for _ in 0..3 {
        cluster.nodes[0].stop_cleanly().await;
        cluster.nodes[0].start();
        let message = "the disk is low on space";
        cluster.wait_status(0, "low disk space", |s| s.ready && s.unready_reason.contains(message)).await;
    }
    assert_eq!(cluster.nodes[0].log_count("a learner"), 0, "{}", cluster.nodes[0].log());
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_begins_with_the_problem_and_the_next_step() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let verdict = async |node: usize, expected: &str| {
        let attempt = async || {
            let text = ctl(&cluster, node, &["status"]).await.text();
            if text.starts_with(expected) { Ok(text) } else { Err(text) }
        };
        cluster.wait(expected, attempt).await
    };
    verdict(0, "NO HINTS: 3 of 3 voters answer, n").await;
    for node in &cluster.nodes {
        // Any finding about the members would hide this one.
        let is_exported = async || {
            let count = metric(node, r#"prefixd_findings{code="no_engines",severity="no_hints"}"#).await;
            if count == 1.0 { Ok(()) } else { Err(format!("the metric is {count}")) }
        };
        cluster.wait("the finding in the metrics", is_exported).await;
    }
    cluster.nodes[2].kill();
    let text = verdict(0, "DEGRADED: 2 of 3 voters answer, writes stop if another voter fails; start n2").await;
    assert_eq!(text.matches("no response").count(), 1, "{text}");
    assert!(text.contains("finding   voter_missing (degraded)"), "{text}");
    for node in &cluster.nodes[..2] {
        let is_exported = async || {
            let count = metric(node, r#"prefixd_findings{code="voter_missing",severity="degraded"}"#).await;
            if count == 1.0 { Ok(()) } else { Err(format!("the metric is {count}")) }
        };
        cluster.wait("the finding in the metrics", is_exported).await;
    }
    cluster.nodes[1].kill();
    verdict(0, "WRITES DOWN: 1 of 3 voters answers; start n1 or n2").await;
    let table = ctl(&cluster, 0, &["status", "--cluster"]).await.text();
    assert!(table.starts_with("WRITES DOWN") && table.matches("no response").count() == 2, "{table}");
}

//! Policy sets are pushed to a follower while the leader is killed. A set that was answered with 204 is in force on
//! every node; one with any other answer is in force on all nodes or on none.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::http::{has_policies_for, policies_for, push_policies};
use prefixd_harness::options::{rounds, sized};
use std::time::{Duration, Instant};

/// A dead leader is replaced before a push times out. In every second round the leader is therefore paused first, for
/// longer than `--propose-timeout`.
const PAUSE_BEFORE_KILL: Duration = Duration::from_millis(900);

/// A push of a set with a policy for one tenant.
struct Push {
    tenant: String,
    answer: Result<(), String>,
}

/// Pushes one set after the other, until one that began after the kill is acknowledged.
async fn push_until_acknowledged(host: String, round: u32, killed: tokio::sync::watch::Receiver<bool>) -> Vec<Push> {
    let mut pushes = Vec::new();
    loop {
        let began_after_kill = *killed.borrow();
        let tenant = format!("round-{round}-push-{}", pushes.len());
        let answer = push_policies(&host, &policies_for(&tenant)).await;
        let is_last = began_after_kill && answer.is_ok();
        pushes.push(Push { tenant, answer });
        if is_last {
            return pushes;
        }
    }
}

/// Tenants of the pushed sets that are in force on a node.
async fn in_force(cluster: &Cluster, node: usize, pushes: &[Push]) -> Vec<String> {
    let mut found = Vec::new();
    for push in pushes {
        if has_policies_for(&cluster.nodes[node], &push.tenant).await {
            found.push(push.tenant.clone());
        }
    }
    found
}

/// Waits until every node has applied the whole log, and asserts that digests are equal.
async fn wait_applied(cluster: &Cluster) {
    let attempt = async || {
        let statuses = cluster.wait_ready().await;
        let last = statuses.iter().map(|status| status.last_log_index).max().unwrap();
        let all = statuses.iter().all(|status| status.applied_index == last);
        if all { Ok(()) } else { Err(format!("{statuses:#?}")) }
    };
    cluster.wait("all nodes to apply the whole log", attempt).await;
    cluster.assert_digests_equal().await;
}

/// Kills the leader while sets are pushed to a follower. Returns how many were acknowledged, and how many not.
async fn push_during_kill(cluster: &mut Cluster, round: u32) -> (usize, usize) {
    let leader = cluster.leader().await;
    let follower = (leader + 1 + round as usize % 2) % 3;
    let (killed, is_killed) = tokio::sync::watch::channel(false);
    let pushing = tokio::spawn(push_until_acknowledged(cluster.nodes[follower].host.clone(), round, is_killed));
    // The moment of the kill within a push differs from round to round.
    tokio::time::sleep(Duration::from_millis(20 + u64::from(round) * 37 % 150)).await;
    if round % 2 == 1 {
        cluster.nodes[leader].pause().await;
        tokio::time::sleep(PAUSE_BEFORE_KILL).await;
    }
    cluster.nodes[leader].kill();
    killed.send(true).unwrap();
    let pushes = pushing.await.unwrap();
    cluster.wait_ready().await;
    cluster.start_all();
    wait_applied(cluster).await;
    let last = &pushes.last().unwrap().tenant;
    for node in 0..3 {
        let found = in_force(cluster, node, &pushes).await;
        let answers: Vec<_> = pushes.iter().map(|push| (&push.tenant, &push.answer)).collect();
        assert_eq!(found, std::slice::from_ref(last), "round {round}, n{node}: {answers:?}\n{}", cluster.logs());
    }
    let acknowledged = pushes.iter().filter(|push| push.answer.is_ok()).count();
    (acknowledged, pushes.len() - acknowledged)
}

/// Kills the leader during a single push that isn't repeated.
async fn push_once_during_kill(cluster: &mut Cluster, round: u32) -> Result<(), String> {
    let leader = cluster.leader().await;
    let follower = (leader + 1 + round as usize % 2) % 3;
    let (host, tenant) = (cluster.nodes[follower].host.clone(), format!("single-{round}"));
    let document = policies_for(&tenant);
    let pushing = tokio::spawn(async move { push_policies(&host, &document).await });
    tokio::time::sleep(Duration::from_millis(u64::from(round) * 7 % 40)).await;
    cluster.nodes[leader].kill();
    let answer = pushing.await.unwrap();
    cluster.start_all();
    wait_applied(cluster).await;
    let mut found = Vec::new();
    for node in &cluster.nodes {
        found.push(has_policies_for(node, &tenant).await);
    }
    let is_consistent = found.iter().all(|one| *one == found[0]);
    assert!(is_consistent, "round {round}: in force on some nodes only: {found:?}, {answer:?}\n{}", cluster.logs());
    assert!(found[0] || answer.is_err(), "round {round}: acknowledged, but on no node\n{}", cluster.logs());
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_push_during_a_leader_change_reaches_all_nodes_or_none() {
    // Shorter than `--election-min`, so that some pushes are answered with an error.
    let mut cluster =
        Cluster::new(3, &["--propose-timeout=600ms", "--snapshot-log-entries=50", "--keep-log-entries=10"]);
    cluster.start().await;
    let (began, total) = (Instant::now(), rounds(sized(5, 10), 40));
    let (mut acknowledged, mut refused, mut single_refused) = (0, 0, 0);
    for round in 0..total {
        let (yes, no) = push_during_kill(&mut cluster, round).await;
        (acknowledged, refused) = (acknowledged + yes, refused + no);
        single_refused += u32::from(push_once_during_kill(&mut cluster, round).await.is_err());
    }
    let last = format!("single-{}", total - 1);
    let before = has_policies_for(&cluster.nodes[0], &last).await;
    cluster.kill_all();
    cluster.start_all();
    wait_applied(&cluster).await;
    for node in &cluster.nodes {
        assert_eq!(has_policies_for(node, &last).await, before, "{} lost its policy set in a restart", node.name);
    }
    assert!(acknowledged >= total as usize && refused > 0, "{acknowledged} acknowledged, {refused} refused");
    cluster.assert_no_panic();
    println!(
        "CHAOS policies | pushed while the leader is killed | {total} rounds in {:.0} s | {acknowledged} \
         acknowledged, {refused} refused; {single_refused} of {total} single pushes refused",
        began.elapsed().as_secs_f64()
    );
}

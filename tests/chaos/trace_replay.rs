//! `prefixd replay` sends the example trace through three nodes.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::prefixd_while_progressing;
use prefixd_harness::http::metric;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_gives_no_wrong_hint_and_beats_round_robin() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let servers: Vec<String> = cluster.nodes.iter().map(|node| format!("{}:9090", node.host)).collect();
    let trace = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/trace.jsonl.gz");
    let server = format!("--server={}", servers.join(","));
    let replay = ["replay", "--trace", trace, &server, "--engines=8", "--load=0.75", "--json"];
    let looked_up_tokens =
        async || metric(&cluster.nodes[0], r#"prefixd_lookup_prompt_tokens_total{kind="asked"}"#).await;
    let report = prefixd_while_progressing(&replay, looked_up_tokens).await.json();
    assert!(looked_up_tokens().await > 0.0);
    let (lookups, policies) = (&report["loads"][0]["lookups"], report["loads"][0]["policies"].as_array().unwrap());
    assert_eq!(lookups["total"], report["requests"], "{report}");
    assert_eq!([&lookups["wrong_hints"], &lookups["failed"], &lookups["report_errors"]], [0; 3], "{report}");
    let cached =
        |name: &str| policies.iter().find(|policy| policy["name"] == name).unwrap()["cached"].as_f64().unwrap();
    assert!(cached("prefixd") > 1.5 * cached("round robin"), "{report}");
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
}

//! Each finding of docs/findings.md fires an alert, with and without the labels of Kubernetes. A finding of the index
//! service does so without the router's rules.

use super::{documents, text};
use serde_json::{Value, json};
use std::process::Command;

/// The findings of a fleet that was scaled to zero, which need no operator.
const WITHOUT_ALERT: [&str; 3] = ["no_engines", "all_engines_stopped", "no_ready_pods"];

/// The findings that end after four minutes, even if their problem lasts. The others last as long as their problem.
const SHORT_LIVED: [&str; 2] = ["engines_silent", "all_engines_silent"];

/// Returns the series that accompany a finding: the metric, further labels, and the values of each minute.
fn accompanying_series(code: &str) -> &'static [(&'static str, &'static str, &'static str)] {
    match code {
        "node_starting" | "no_cluster" | "node_removed" | "node_not_ready" => &[("prefixd_ready", "", "0x90")],
        "no_quorum" | "no_leader" => &[("prefixd_stale_seconds", "", "0+60x90")],
        "disks_full" | "disk_problem" => &[("prefixd_storage_disk_condition", "condition='low'", "1x90")],
        "disk_failed" => &[("prefixd_storage_disk_condition", "condition='failed'", "1x90")],
        "digest_mismatch" => &[("prefixd_diverged", "", "1x90")],
        "certificate_expiring" => &[("prefixd_tls_certificate_expiry_timestamp_seconds", "", "600000x90")],
        "certificate_expired" => &[("prefixd_tls_certificate_expiry_timestamp_seconds", "", "0x90")],
        "slow_disk" => &[
            ("prefixd_storage_fsync_seconds_bucket", "le='0.1'", "0x90"),
            ("prefixd_storage_fsync_seconds_bucket", "le='0.25'", "0+60x90"),
            ("prefixd_storage_fsync_seconds_bucket", "le='+Inf'", "0+60x90"),
        ],
        _ => &[],
    }
}

/// Returns a test for promtool, in which one of three nodes has a finding.
fn case(code: &str, severity: &str, on_kubernetes: bool) -> Value {
    let series = |node: &str, metric: &str, labels: &str, values: &str| {
        let pod = if on_kubernetes { format!("namespace='ml',pod='{node}',") } else { String::new() };
        json!({"series": format!("{metric}{{job='prefixd-nodes',instance='{node}',{pod}{labels}}}"), "values": values})
    };
    let mut input = vec![
        series("n0", "prefixd_ready", "", "1x90"),
        series("n1", "prefixd_ready", "", "1x90"),
        series("n2", "prefixd_findings", &format!("code='{code}',severity='{severity}'"), "1x90"),
    ];
    for (metric, labels, values) in accompanying_series(code) {
        input.push(series("n2", metric, labels, values));
    }
    let expected = if WITHOUT_ALERT.contains(&code) { json!([]) } else { json!([{"labels": "{}", "value": 1}]) };
    let eval_time = if SHORT_LIVED.contains(&code) { "3m" } else { "70m" };
    let check = json!({"expr": "max(ALERTS{alertstate='firing'})", "eval_time": eval_time, "exp_samples": expected});
    json!({"name": format!("{code} ({severity})"), "interval": "1m", "input_series": input, "promql_expr_test": [check]})
}

#[test]
#[ignore = "needs promtool (Debian package prometheus)"]
fn each_finding_that_needs_an_operator_fires_an_alert() {
    let page = text("docs/findings.md");
    let (_, tables) = page.split_once("\n## Index service").expect("the section of the index service");
    let (of_index, of_router) = tables.split_once("\n## Router").expect("the router's section");
    for section in [of_index, of_router] {
        let rules = documents(&text("deploy/statefulset/alerts.yaml")).remove(0);
        let mut cases = Vec::new();
        for row in section.lines().filter_map(|line| line.strip_prefix("| `")) {
            let (code, cells) = row.split_once("` | ").expect("a code");
            for severity in cells.split(" | ").next().expect("severities").split(", ") {
                cases.extend([case(code, severity, true), case(code, severity, false)]);
            }
        }
        assert!(cases.len() > 20, "only {} cases", cases.len());
        let tests = json!({"rule_files": ["rules.json"], "evaluation_interval": "1m", "tests": cases});
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("rules.json"), rules.to_string()).expect("a file");
        std::fs::write(folder.path().join("tests.json"), tests.to_string()).expect("a file");
        let output = Command::new("promtool").args(["test", "rules", "tests.json"]).current_dir(&folder).output();
        let output = output.expect("promtool runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    }
}

#[test]
fn no_alert_needs_the_label_pod_to_name_a_node() {
    for line in text("deploy/statefulset/alerts.yaml").lines() {
        let uses_pod = line.contains(", pod") || line.contains("$labels.pod");
        assert!(!uses_pod || line.contains("instance"), "{line}");
    }
}

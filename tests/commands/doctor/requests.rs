//! The doctor, `prefixd ctl` and `prefixd top` on the same requests to a proxy.

use super::deployment::{MODEL, TENANT, assert_names, doctor, doctor_for, post, start_engine};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, ctl_ok, prefixd};
use serde_json::json;

const TURNS: usize = 10;

/// Sends a conversation whose system prompt begins with the time.
async fn defeat_the_cache(proxy: &str) {
    let document: String = (0..3_000).map(|word| format!("word-{word} ")).collect();
    let mut messages = vec![json!({}), json!({"role": "user", "content": document})];
    for turn in 0..TURNS {
        messages[0] = json!({"role": "system", "content": format!("It is 12:0{turn}.")});
        let chat = json!({"model": MODEL, "messages": messages, "max_tokens": 1});
        post(format!("http://{proxy}/v1/chat/completions"), chat).await.unwrap();
        messages.push(json!({"role": "assistant", "content": format!("Answer {turn}")}));
        messages.push(json!({"role": "user", "content": format!("Question {turn}")}));
    }
}

/// The rest of the first line that begins with a name.
fn line<'a>(text: &'a str, name: &str) -> &'a str {
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("no {name} in:\n{text}")).trim()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_commands_name_the_client_that_defeats_the_cache_at_another_node() {
    let mut cluster = Cluster::new(2, &["--engines="]);
    let proxy = format!("{}:8000", cluster.nodes[1].host);
    cluster.nodes[1].flags.extend([format!("--proxy-addr={proxy}"), format!("--default-tenant={TENANT}")]);
    cluster.start().await;
    let _engine = start_engine(&cluster, 0, TENANT, MODEL).await;
    let is_served = || post(format!("http://{proxy}/tokenize"), json!({"model": MODEL, "prompt": "Hello"}));
    cluster.wait("the engine behind the proxy", is_served).await;
    defeat_the_cache(&proxy).await;
    let of_guest = doctor_for(&cluster, "guest", &[]).await;
    assert_names(&of_guest, "engines", &["shares the engines in --engines"]);

    let internal = format!("{}:8081", cluster.nodes[0].host);
    let agree = async || {
        let top = prefixd(&["top", "--internal", &internal]).await.stdout;
        let status = ctl(&cluster, 0, &["status"]).await.stdout;
        let diagnosis = doctor(&cluster, &[]).await.stdout;
        let verdict = line(&diagnosis, "verdict");
        let is_same = status.starts_with(verdict) && top.starts_with("Healthy") && top.contains("only append");
        if is_same { Ok((top, diagnosis)) } else { Err([top, status, diagnosis].concat()) }
    };
    let (top, diagnosis) = cluster.wait("one verdict", agree).await;
    for part in ["warning:", "changed by the client", "ureq", "twice the cache"] {
        assert!(line(&diagnosis, "hit rate").contains(part), "{part}:\n{diagnosis}");
    }
    assert!(line(&diagnosis, "verdict").starts_with("OK") && diagnosis.contains("only append"), "{diagnosis}");
    assert!(line(&top, "cached").contains("round-robin an estimated"), "{top}");

    let id = line(&top, "slowest").split("  ").nth(1).unwrap();
    let request = ctl_ok(&cluster, 0, &["request", id]).await;
    for part in ["at n1", "waiting for the engine", "(chosen)"] {
        assert!(request.contains(part), "{part}:\n{request}");
    }
    assert_eq!(ctl(&cluster, 0, &["--json", "request", id]).await.json()["id"], id);
    let unknown = ctl(&cluster, 0, &["request", "other"]).await;
    assert!(!unknown.succeeded && unknown.text().contains("access log"), "{}", unknown.text());
}

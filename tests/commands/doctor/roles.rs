//! The sources of roles, and the setups for separate prefill and decode that can't work.

use super::deployment::doctor_for;
use axum::extract::Path;
use axum::http::Uri;
use axum::routing::get;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, ctl_ok};
use prefixd_harness::findings::findings_text;
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::net::SocketAddr;

const WITH_NIXL: &str = "vllm:num_requests_running 0\nvllm:nixl_num_failed_transfers_total 0\n";
const WITHOUT_NIXL: &str =
    "vllm:num_requests_running 0\nvllm:prompt_tokens_by_source_total 0\nvllm:iteration_tokens_total_count 0\n";

/// Starts a Kubernetes API that lists pods.
async fn start_kubernetes_api() -> SocketAddr {
    let routes = axum::Router::new().route("/api/v1/namespaces/{name}/pods", get(list_pods));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, routes).into_future());
    address
}

/// Serves the pages of an engine. Its metrics decide its kind, and only SGLang has a disaggregation mode.
fn engine(metrics: &str) -> SocketAddr {
    let engine = StubEngine::with_model("m");
    engine.set_page("/server_info", json!({"disaggregation_mode": "decode"}));
    engine.set_page("/metrics", metrics);
    engine.address
}

/// Lists one pod, whose labels depend on the namespace.
async fn list_pods(Path(namespace): Path<String>, uri: Uri) -> String {
    if uri.to_string().contains("watch=true") {
        std::future::pending::<()>().await;
    }
    let labels = match namespace.as_str() {
        "two-labels" => json!({"prefixd.io/role": "decode", "llm-d.ai/role": "prefill"}),
        role => json!({"llm-d.ai/role": role}),
    };
    let status = json!({"podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]});
    let pod = json!({"metadata": {"name": namespace, "uid": "1", "labels": labels}, "status": status});
    json!({"metadata": {"resourceVersion": "1"}, "items": [pod]}).to_string()
}

async fn wait_for_role(cluster: &Cluster, engine: SocketAddr, role: &str) {
    let has_role = async || {
        let list = ctl(cluster, 0, &["engine", "list", "--json"]).await.json();
        let mut engines = list["engines"].as_array().unwrap().iter();
        let is_found = engines.any(|one| one["id"] == engine.to_string() && one["role"] == role);
        if is_found { Ok(()) } else { Err(list) }
    };
    cluster.wait(role, has_role).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_override_beats_the_settings_which_beat_the_labels() {
    let api = start_kubernetes_api().await;
    let kubeconfig = json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": format!("http://{api}")}}],
    });
    let files = TestFiles::new();
    let mut cluster =
        Cluster::new(1, &["--config", &files.write("settings", "engines = ''"), "--reload-interval", "20ms"]);
    cluster.nodes[0].env.push(("KUBECONFIG".into(), files.write("kubeconfig", &kubeconfig.to_string())));
    cluster.start().await;
    let address = engine(WITH_NIXL);
    let list = |items: &str| {
        files.write("settings", &format!("engines = '{items}'").replace("PORT", &address.port().to_string()))
    };
    for (items, role) in [
        ("decode=localhost:PORT", "decode"),
        ("decode=localhost:PORT,prefill=localhost:PORT", "both"),
        ("pods://encode-prefill:PORT?a=b", "prefill"),
        ("pods://two-labels:PORT?a=b", "decode"),
        ("pods://encode:PORT?a=b", "both"),
    ] {
        list(items);
        wait_for_role(&cluster, address, role).await;
    }
    cluster.wait_status(0, "a warning", |status| findings_text(status).contains("unknown role")).await;
    list("a:prefill=pods://decode:PORT?a=b");
    wait_for_role(&cluster, address, "prefill").await;

    let name = address.to_string();
    for role in ["both", "decode"] {
        ctl_ok(&cluster, 0, &["engine", "add", &name, "--role", role]).await;
    }
    ctl_ok(&cluster, 0, &["engine", "drain", &name, "--force"]).await;
    ctl_ok(&cluster, 0, &["engine", "undrain", &name]).await;
    let added = engine(WITH_NIXL);
    ctl_ok(&cluster, 0, &["engine", "add", &format!("localhost:{}", added.port()), "--role=prefill"]).await;
    cluster.kill_all();
    cluster.start().await;
    wait_for_role(&cluster, address, "decode").await;
    wait_for_role(&cluster, added, "prefill").await;
    ctl_ok(&cluster, 0, &["engine", "remove", &name, "--force"]).await;
    ctl_ok(&cluster, 0, &["engine", "add", &name]).await;
    wait_for_role(&cluster, address, "prefill").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_setup_that_cannot_work_is_reported_once() {
    let mut items = Vec::new();
    let mut expected = Vec::new();
    for (prefix, metrics, problem) in [
        ("a:prefill", WITH_NIXL, Some("has the role prefill, but")),
        ("b", WITH_NIXL, Some("has NixlConnector but no role")),
        ("b:both", WITH_NIXL, None),
        ("c:decode", WITH_NIXL, None),
        ("c:prefill", WITH_NIXL, None),
        ("c:prefill", WITHOUT_NIXL, Some("has no NixlConnector")),
        ("c:prefill", "", Some("has a role, but the proxy")),
        ("d", "sglang:num_running_reqs 0\n", Some("runs in a disaggregation mode")),
        ("e:decode", WITHOUT_NIXL, None),
    ] {
        let address = engine(metrics);
        items.push(format!("{prefix}={address}"));
        expected.extend(problem.map(|problem| format!("{address} {problem}")));
    }
    let mut cluster = Cluster::new(1, &["--engines", &items.join(","), "--proxy-addr=127.0.0.1:0"]);
    cluster.start().await;
    for words in &expected {
        cluster.wait_log(words, 1).await;
    }
    let report = doctor_for(&cluster, "default", &["--json"]).await.json();
    let checks = report["checks"].to_string();
    assert!(expected.iter().all(|words| checks.contains(words)), "{report}");
    assert!(report["verdict"].to_string().contains("separate prefill: "), "{report}");
    assert_eq!(cluster.nodes[0].log_count("separate prefill: "), expected.len());
}

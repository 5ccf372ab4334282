//! SIGHUP reloads the files of a node, and never ends the process.

use axum::http::{StatusCode, Uri};
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_harness::findings::findings_text;
use prefixd_test_support::certs::TestFiles;
use rustix::process::Signal;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_applies_the_file_and_names_what_it_cannot_apply() {
    let files = TestFiles::new();
    let link = files.write("settings", "log_level = 'error'");
    let mut cluster = Cluster::new(1, &["--config", &link, "--reload-interval", "1h"]);
    cluster.start().await;
    // Replaces a symbolic link, as Kubernetes does.
    let reload = |name: &str, content: &str| {
        let draft = format!("{link}.draft");
        std::os::unix::fs::symlink(files.write(name, content), &draft).unwrap();
        std::fs::rename(draft, &link).unwrap();
        cluster.nodes[0].signal(Signal::HUP);
    };
    let wait_warning = async |words: &str| {
        cluster.wait_status(0, words, |status| findings_text(status).contains(words)).await;
        cluster.wait_log(words, 1).await;
    };
    reload("misspelt", "log_levl = 'info'");
    wait_warning("did you mean \"log_level\"").await;
    assert_eq!(cluster.nodes[0].log_count("received SIGHUP"), 0);

    reload("valid", "log_level = 'info'\nproxy_timeout = '1m'\nreload_interval = '1s'");
    wait_warning("need a restart: proxy_timeout").await;
    wait_warning("reload_interval is overridden by --reload-interval").await;

    reload("reverted", "log_level = 'info'");
    cluster.wait_status(0, "no warning", |status| !findings_text(status).contains("settings")).await;
    cluster.wait_log("received SIGHUP", 1).await;
    cluster.nodes[0].stop_cleanly().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_without_a_settings_file_reloads_keys_and_does_not_disturb_a_stop() {
    let files = TestFiles::new();
    let key = files.write("key", "old");
    let mut cluster = Cluster::new(1, &["--engine-key-file", &key, "--reload-interval", "1h"]);
    cluster.start().await;
    let node = &cluster.nodes[0];
    files.write("key", "");
    node.signal(Signal::HUP);
    cluster.wait_status(0, "a warning", |status| findings_text(status).contains("contains no token")).await;
    files.write("key", "new");
    node.signal(Signal::HUP);
    cluster.wait_log("reloaded changed files", 1).await;

    node.signal(Signal::TERM);
    let has_ended = async || {
        node.signal(Signal::HUP);
        node.exit_status().ok_or("it runs")
    };
    assert!(cluster.wait("the end of the node", has_ended).await.success());
}

/// An API server on which the namespace `secret` is forbidden, and all others have no pods.
async fn list_pods(uri: Uri) -> (StatusCode, String) {
    if uri.path().contains("/secret/") {
        return (StatusCode::FORBIDDEN, String::new());
    }
    if uri.to_string().contains("watch=true") {
        std::future::pending::<()>().await;
    }
    (StatusCode::OK, json!({"metadata": {"resourceVersion": "1"}, "items": []}).to_string())
}

fn kubeconfig(server: &str) -> String {
    let config = json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": server}}],
    });
    config.to_string()
}

#[tokio::test]
async fn a_watch_uses_a_proxy_without_a_scheme() {
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let files = TestFiles::new();
    let mut cluster = Cluster::new(1, &["--engines=pods://first:80?a=b"]);
    let node = &mut cluster.nodes[0];
    node.env.push(("KUBECONFIG".into(), files.write("kubeconfig", &kubeconfig("http://api.invalid"))));
    node.env.push(("HTTPS_PROXY".into(), proxy.local_addr().unwrap().to_string()));
    node.start();
    assert!(tokio::time::timeout(WAIT_LIMIT, proxy.accept()).await.is_ok(), "{}", node.log());
}

#[tokio::test]
async fn a_watch_bypasses_the_proxy_for_a_host_in_no_proxy() {
    let api_server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    // Linux connects 0.0.0.0 to this machine, but the node doesn't exempt it from the proxy as a loopback address.
    let url = format!("http://0.0.0.0:{}", api_server.local_addr().unwrap().port());
    let files = TestFiles::new();
    let mut cluster = Cluster::new(1, &["--engines=pods://first:80?a=b"]);
    let node = &mut cluster.nodes[0];
    node.env.push(("KUBECONFIG".into(), files.write("kubeconfig", &kubeconfig(&url))));
    node.env.push(("HTTPS_PROXY".into(), "http://proxy.invalid:3128".into()));
    node.env.push(("NO_PROXY".into(), "0.0.0.0".into()));
    node.start();
    assert!(tokio::time::timeout(WAIT_LIMIT, api_server.accept()).await.is_ok(), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_of_pods_start_and_end_with_their_sources() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let kubeconfig = kubeconfig(&format!("http://{}", listener.local_addr().unwrap()));
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(list_pods)).into_future());
    let files = TestFiles::new();
    let mut cluster =
        Cluster::new(1, &["--config", &files.write("settings", "engines = ''"), "--reload-interval", "20ms"]);
    cluster.nodes[0].env.push(("KUBECONFIG".into(), files.write("kubeconfig", &kubeconfig)));
    // As in a company's network, there is a proxy, from which an API server on this machine is exempt.
    cluster.nodes[0].env.push(("HTTPS_PROXY".into(), "http://proxy.invalid:3128".into()));
    cluster.start().await;
    for (namespace, expected) in [
        ("first", &["first:80?a=b has no ready pod"][..]),
        ("secret", &["was rejected", "can't watch pods://secret", "first:80?a=b has no ready pod"]),
        ("second", &["second:80?a=b has no ready pod"]),
    ] {
        files.write("settings", &format!("engines = 'pods://{namespace}:80?a=b'"));
        let are_expected = |warnings: String| {
            warnings.matches("pods://").count() == expected.len()
                && expected.iter().all(|words| warnings.contains(words))
        };
        cluster.wait_status(0, namespace, |status| are_expected(findings_text(status))).await;
    }
}

//! The overview of every node, after the example's chats have passed through the example gateway.

use prefixd_harness::browser::{Browser, assert_readable};
use prefixd_harness::cluster::Cluster;
use std::path::Path;
use std::process::Stdio;
use tokio::process::{Child, Command};

fn example(name: &str) -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new(root.join("target/clients/python/bin/python"));
    command.arg(root.join("examples").join(name));
    command
}

fn start(command: &mut Command) -> Child {
    command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap()
}

/// Waits until a page shows both hit rates within 3 points of a percentage, and all requests.
async fn wait_for_figures(browser: &mut Browser, host: &str, percent: u32, is_estimate: bool) {
    browser.open(&format!("http://{host}:8081/")).await;
    browser.wait_for(&format!("location.hostname === '{host}'")).await;
    for id in ["share", "traffic", "cached"] {
        let figure = format!("document.querySelector('#{id} .figure')");
        browser
            .wait_for(&format!("{figure}.checkVisibility() && Math.abs(parseInt({figure}.innerText) - {percent}) <= 3"))
            .await;
    }
    browser.wait_for("document.querySelector('#count .figure').innerText === '100'").await;
    if is_estimate {
        browser.wait_for("document.getElementById('traffic').innerText.includes('estimate')").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium, and Python with the client: clients/python/check.sh"]
async fn all_nodes_show_the_hits_of_a_gateway_also_after_the_loss_of_one() {
    for flags in [&[][..], &["--engine-networks=127.0.0.0/8"]] {
        let mut cluster = Cluster::new(3, flags);
        cluster.start().await;
        let servers = Vec::from_iter(cluster.nodes.iter().map(|node| format!("{}:9090", node.host))).join(",");
        let host = cluster.addresses.host(15).to_string();
        let _engines = [8001, 8002].map(|port| {
            let arguments = ["simulated-engine", "--addr", &format!("{host}:{port}"), "--server", &servers];
            start(Command::new(prefixd_harness::binary()).args(arguments).arg("--decode-rate=1000"))
        });
        let arguments = ["--model=simulated", "--lookup-timeout=10", "--server", &servers, "--host", &host];
        let _gateway = start(example("gateway.py").args(arguments));
        let has_engines = async || {
            let url = format!("http://{host}:8100/health");
            let read = move || ureq::get(&url).call()?.body_mut().read_to_string();
            let page = tokio::task::spawn_blocking(read).await.unwrap().map_err(|error| error.to_string())?;
            if page.contains(":8001") && page.contains(":8002") { Ok(()) } else { Err(page) }
        };
        cluster.wait("both engines", has_engines).await;

        let chats = example("chats.py").arg(format!("http://{host}:8100")).output().await.unwrap();
        let printed = String::from_utf8(chats.stdout).unwrap();
        let percent = printed.split_once('%').unwrap().0.parse().unwrap();
        let mut browser = Browser::start().await;
        for node in &cluster.nodes {
            wait_for_figures(&mut browser, &node.host, percent, flags.is_empty()).await;
        }
        let mut calls = Vec::new();
        for node in &cluster.nodes {
            calls.push(prefixd_harness::http::metric(node, "prefixd_choose_latency_seconds_count").await as u64);
        }
        let busiest = (0..3).max_by_key(|node| calls[*node]).unwrap();
        cluster.nodes[busiest].kill();
        wait_for_figures(&mut browser, &cluster.nodes[(busiest + 1) % 3].host, percent, flags.is_empty()).await;
        assert_readable(&mut browser).await;
    }
}

//! `prefixd top`.

use super::*;
use clap::Parser;
use prefixd::commands::{Cli, Command};
use prefixd_harness::cluster::Cluster;
use prefixd_server::overview::Overview;

#[tokio::test(flavor = "multi_thread")]
async fn top_asks_the_internal_port() {
    let server = Server::start().await;
    let closed = ports::reserve_addr();
    // The public port has no overview.
    for (address, code) in [(server.bound.internal, 0), (server.bound.http, 1), (closed, 1)] {
        let line = ["prefixd", "top", "--once", "--internal", &address.to_string()];
        let Command::Top(args) = Cli::try_parse_from(line).unwrap().command else { panic!("not top") };
        let exit_code = prefixd::commands::run(Command::Top(args)).await;
        assert_eq!(format!("{exit_code:?}"), format!("{:?}", std::process::ExitCode::from(code)), "{address}");
    }
    server.stop().await;
}

/// Waits until the overview of a node meets a condition.
async fn wait_overview(cluster: &Cluster, node: usize, what: &str, meets: impl Fn(&Overview) -> bool) -> Overview {
    let address: SocketAddr = format!("{}:8081", cluster.nodes[node].host).parse().unwrap();
    let attempt = async || {
        let (_, body) = get(address, "/overview").await;
        match serde_json::from_str::<Overview>(&body) {
            Ok(overview) if meets(&overview) => Ok(overview),
            _ => Err(body),
        }
    };
    cluster.wait(what, attempt).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_overview_of_every_node_covers_the_nodes_that_answer() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let reports = tokio_stream::iter([update("known", 100)]);
    cluster.nodes[0].client().report_cache_state(reports).await.unwrap();
    for (node, hash) in [(0, "known"), (2, "unknown"), (2, "unknown")] {
        cluster.nodes[node].client().lookup_route(lookup(hash)).await.unwrap();
    }
    for node in 0..3 {
        let overview = wait_overview(&cluster, node, "all lookups", |overview| overview.traffic.lookups == 3).await;
        assert_eq!(overview.traffic.reason_codes.iter().map(|row| row.count).sum::<u64>(), 3);
        let index = overview.index_summary;
        assert_eq!(index.entries, 1);
        assert!(index.rates.reports_per_s > 0.0 && index.rates.lookup_p99_us.is_some(), "{index:?}");
    }

    cluster.nodes[2].pause().await;
    let lacks_only_n2 =
        |overview: &Overview| overview.nodes.iter().all(|node| node.usage.is_none() == (node.name == "n2"));
    let overview = wait_overview(&cluster, 1, "an overview without n2", lacks_only_n2).await;
    assert_eq!((overview.nodes.len(), overview.traffic.lookups), (3, 1));
}

//! The metrics that the router adds to those of the index service.

use super::*;
use std::collections::BTreeSet;

/// The name and the type of each family that a node exports.
async fn families(flags: &[(&str, &str)]) -> BTreeSet<String> {
    let server = start_node(flags).await;
    let (_, page) = server.get("/metrics").await;
    server.stop().await;
    page.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned).collect()
}

/// The name and the type of each family in the tables of a text.
fn documented(text: &str) -> BTreeSet<String> {
    let row = |line: &str| {
        let mut cells = line.strip_prefix("| `")?.split('|').map(|cell| cell.trim().trim_matches('`').to_owned());
        Some(format!("{} {}", cells.next()?, cells.next()?))
    };
    text.lines().filter_map(row).collect()
}

#[tokio::test]
async fn the_documentation_lists_every_metric_that_only_the_router_has() {
    let (of_index, of_router) = include_str!("../../../../docs/metrics.md").split_once("\n## Router\n").unwrap();
    let with_settings = families(&[("proxy_addr", "127.0.0.1:0")]).await;
    assert_eq!(&with_settings - &documented(of_index), documented(of_router));
    let needing_settings = ["condition", "drained", "url"].map(|name| format!("prefixd_engine_{name} gauge"));
    assert_eq!(&with_settings - &families(&[]).await, needing_settings.into());
}

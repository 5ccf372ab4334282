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

#[tokio::test]
async fn the_documentation_lists_every_metric_that_only_the_router_has() {
    let (_, text) = include_str!("../../../../docs/metrics.md").split_once("\n## Router\n").unwrap();
    let row = |line: &str| {
        let mut cells = line.strip_prefix("| `")?.split('|').map(|cell| cell.trim().trim_matches('`').to_owned());
        Some(format!("{} {}", cells.next()?, cells.next()?))
    };
    let documented: BTreeSet<String> = text.lines().filter_map(row).collect();
    let with_router = families(&[("proxy_addr", "127.0.0.1:0")]).await;
    let without_router = families(&[]).await;
    assert_eq!(&with_router - &without_router, documented);
}

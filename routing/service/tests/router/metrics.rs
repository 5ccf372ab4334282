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
async fn only_the_metrics_of_contacted_engines_need_a_router_setting() {
    let with_settings = families(&[("proxy_addr", "127.0.0.1:0")]).await;
    let needing_settings = ["condition", "drained", "url"].map(|name| format!("prefixd_engine_{name} gauge"));
    assert_eq!(&with_settings - &families(&[]).await, needing_settings.into());
}

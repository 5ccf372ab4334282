//! The advice of a node depends on whether it runs the router.

use super::*;

#[tokio::test]
async fn only_a_router_advises_to_list_engines() {
    for (flags, has_router) in [(&[][..], false), (&[("engines", "")], true)] {
        let server = start_node(flags).await;
        let verdict = overview(&server).await.index.summary;
        assert_eq!(verdict.level, "no_hints");
        assert_eq!(verdict.next_step.contains("--engines"), has_router, "{}", verdict.next_step);
        server.stop().await;
    }
}

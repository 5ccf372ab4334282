//! `prefixd ctl replicas`.

use super::*;
use prefixd_harness::command_line::prefixd;

#[tokio::test(flavor = "multi_thread")]
async fn lists_all_tenants_and_models_unless_one_is_named() {
    let server = Server::start().await;
    let of = |(tenant, model): (&str, &str)| wire::CacheStateUpdate {
        tenant_id: tenant.into(),
        model_id: model.into(),
        stats: Some(wire::ReplicaStats::default()),
        ..update("hash", 100)
    };
    let updates = [("a", "x"), ("a", "y"), ("b", "x")].map(of);
    server.client().await.report_cache_state(tokio_stream::iter(updates)).await.unwrap();
    let admin = server.bound.node.to_string();
    for (flags, expected) in [
        (&[][..], "a/x a/y b/x"),
        (&["--tenant=a"], "a/x a/y"),
        (&["--model=x"], "a/x b/x"),
        (&["--tenant=b", "--model=x"], "b/x"),
    ] {
        let list = prefixd(&[&["ctl", "--admin", &admin, "--json", "replicas"], flags].concat()).await.json();
        let name =
            |replica: &serde_json::Value| ["tenant", "model"].map(|key| replica[key].as_str().unwrap()).join("/");
        assert_eq!(list["replicas"].as_array().unwrap().iter().map(name).collect::<Vec<_>>().join(" "), expected);
    }
}

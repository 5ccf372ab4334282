//! `prefixd ctl replicas`.

use super::*;
use prefixd_harness::command_line::prefixd;

#[tokio::test(flavor = "multi_thread")]
async fn lists_the_matching_replicas_with_the_largest_first() {
    let server = Server::start().await;
    // These replicas have neither a registration nor stats.
    let of = |(tenant, model, hash): (&str, &str, &'static str)| wire::CacheStateUpdate {
        tenant_id: tenant.into(),
        model_id: model.into(),
        ..update(hash, 100)
    };
    let updates = [("a", "x", "one"), ("a", "y", "one"), ("b", "x", "one"), ("b", "x", "two")].map(of);
    server.client().await.report_cache_state(tokio_stream::iter(updates)).await.unwrap();
    let admin = server.bound.node.to_string();
    for (flags, expected) in [
        (&[][..], "b/x a/x a/y"),
        (&["--tenant=a"], "a/x a/y"),
        (&["--model=x"], "b/x a/x"),
        (&["--tenant=b", "--model=x"], "b/x"),
    ] {
        let list = prefixd(&[&["ctl", "--admin", &admin, "--json", "replicas"], flags].concat()).await.json();
        let name =
            |replica: &serde_json::Value| ["tenant", "model"].map(|key| replica[key].as_str().unwrap()).join("/");
        assert_eq!(list["replicas"].as_array().unwrap().iter().map(name).collect::<Vec<_>>().join(" "), expected);
    }
    prefixd(&["ctl", "--admin", &admin, "replicas", "--tenant=b", "--model=y"]).await.assert_refused(&["no engine"]);
}

//! `prefixd ctl entries`.

use super::*;
use prefixd_harness::command_line::prefixd;

#[tokio::test(flavor = "multi_thread")]
async fn lists_the_matching_entries_up_to_the_limit() {
    let server = Server::start().await;
    let of = |(tenant, model, replica): (&str, &str, &str)| wire::CacheStateUpdate {
        tenant_id: tenant.into(),
        model_id: model.into(),
        replica_id: replica.into(),
        ..update("h", 100)
    };
    let updates = [("b", "x", "r"), ("a", "x", "s"), ("a", "x", "r"), ("a", "y", "r")].map(of);
    server.client().await.report_cache_state(tokio_stream::iter(updates)).await.unwrap();
    let admin = server.bound.node.to_string();
    for (flags, expected, is_truncated) in [
        (&[][..], "a/x/r a/x/s a/y/r b/x/r", false),
        (&["--tenant=a", "--model=x"], "a/x/r a/x/s", false),
        (&["--replica=s", "--limit=1"], "a/x/s", false),
        (&["--replica=s", "--limit=0"], "", true),
    ] {
        let list = prefixd(&[&["ctl", "--admin", &admin, "--json", "entries"], flags].concat()).await.json();
        let name = |entry: &serde_json::Value| {
            ["tenant", "model", "replica"].map(|key| entry[key].as_str().unwrap()).join("/")
        };
        assert_eq!(list["entries"].as_array().unwrap().iter().map(name).collect::<Vec<_>>().join(" "), expected);
        assert_eq!(list["truncated"], is_truncated, "{flags:?}");
    }
    let table = prefixd(&["ctl", "--admin", &admin, "entries", "--tenant=b"]).await.stdout;
    let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row, ["b", "x", "r", "vllm", "-", "68", "100", "T1"]);
}

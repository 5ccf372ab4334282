//! `prefixd ctl tenant` and `prefixd ctl clear`.

use super::*;
use prefixd_harness::command_line::{Output, prefixd};
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::engine::{HeartbeatRequest, RegisterRequest, ReportRequest};
use serde_json::{Value, json};

async fn ctl(server: &Server, line: &str) -> Output {
    let line = format!("ctl --admin {} {line}", server.bound.node);
    prefixd(&line.split(' ').collect::<Vec<_>>()).await
}

/// Reports one entry for each tenant, model and replica.
async fn report<const N: usize>(server: &Server, names: [(&str, &str, &str); N]) {
    let updates = names.map(|(tenant, model, replica)| wire::CacheStateUpdate {
        tenant_id: tenant.into(),
        model_id: model.into(),
        replica_id: replica.into(),
        ..update(replica, 100)
    });
    server.client().await.report_cache_state(tokio_stream::iter(updates)).await.unwrap();
}

async fn policies(server: &Server) -> Value {
    ctl(server, "policy get").await.json()
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_limits_and_evictions() {
    let server = Server::start_with(&[("max_index_entries", "4")]).await;
    ctl(&server, "tenant set a --quota=1").await.assert_refused(&["no tenant", "--new"]);
    ctl(&server, "tenant set a --ttl=3600").await.assert_refused(&["from 1s", "with a unit"]);
    ctl(&server, "tenant set a --quota=1 --ttl=1h --new --json").await.json();
    report(&server, [("a", "m", "1"), ("a", "m", "2"), ("a", "m", "3")]).await;
    report(&server, [("b", "m", "1"), ("b", "m", "2"), ("b", "m", "3"), ("b", "m", "4")]).await;

    let list = ctl(&server, "tenant list --json").await.json();
    let keys = ["tenant", "entries", "quota", "is_quota_full", "ttl_us", "evicted_entries"];
    let row = |at: usize| json!(keys.map(|key| &list["tenants"][at][key]));
    assert_eq!(row(0), json!(["a", 1, 1, true, 3_600_000_000_u64, 2]));
    assert_eq!(row(1), json!(["b", 3, null, false, 1_800_000_000, 1]));
    assert!(list["tenants"][0]["memory_bytes"].as_u64() > Some(0));
    assert!(ctl(&server, "tenant list").await.stdout.contains("1 (full)"));

    let (_, _, overview) = server.internal("GET", "/overview", "").await;
    let overview: Value = serde_json::from_str(&overview).unwrap();
    assert_eq!(overview["quotas"].as_array().unwrap().len(), 1);
    assert_eq!(overview["quotas"][0]["is_quota_full"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_nothing_but_the_named_limits() {
    let server = Server::start().await;
    server.internal("POST", "/policy", r#"{"version":7,"policies":[{"namespace":"a","eviction":"lfu"}]}"#).await;
    let before = policies(&server).await;
    tokio::join!(ctl(&server, "tenant set a --ttl=90s --quota=5"), ctl(&server, "tenant set b --ttl=1h --new"));
    let expected = json!({
        "version": 7,
        "policies": [
            {"namespace": "a", "evictionTTL": "90s", "eviction": "lfu", "minimumMatchedTokens": 0},
            {"namespace": "b", "evictionTTL": "1h", "eviction": "lru", "minimumMatchedTokens": 64},
        ],
        "tenants": [{"tenantID": "a", "maxIndexEntries": 5}],
    });
    assert_eq!(policies(&server).await, expected);
    ctl(&server, "tenant set a --ttl=default --quota=unlimited").await;
    ctl(&server, "tenant set b --ttl=default").await;
    assert_eq!(policies(&server).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn refuses_a_change_that_the_policy_file_would_undo() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(path, r#"{"version":7,"policies":[{"namespace":"a","evictionTTL":"1h"}]}"#).unwrap();
    let server = Server::start_with(&[("policy_file", path)]).await;
    assert_eq!(ctl(&server, &format!("policy validate {path} --json")).await.json()["policies"], 1);
    ctl(&server, "tenant set a --quota=1").await.assert_refused(&["--policy-source=file"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn clears_only_confirmed_matches() {
    let server = Server::start().await;
    report(&server, [("a", "x", "r"), ("a", "x", "s"), ("a", "y", "r"), ("b", "x", "r")]).await;
    ctl(&server, "clear --yes").await.assert_refused(&["required"]);
    for names in ["--tenant=", "--tenant=c", "--tenant=b --model=y"] {
        ctl(&server, &format!("clear {names} --yes")).await.assert_refused(&["no replica"]);
    }
    let preview = ctl(&server, "clear --tenant=a").await;
    preview.assert_refused(&["--yes"]);
    assert!(preview.stdout.contains("Would remove 3 entries") && preview.stdout.contains("will report again"));
    for names in ["--replica=s", "--model=y", "--tenant=a"] {
        assert_eq!(ctl(&server, &format!("clear {names} --yes --json")).await.json()["entries"], 1, "{names}");
    }
    let left = ctl(&server, "entries --json").await.json();
    assert_eq!(left["entries"][0]["tenant"], "b");
}

#[tokio::test(flavor = "multi_thread")]
async fn asks_a_cleared_engine_to_register_again() {
    let server = Server::start().await;
    let mut sidecar = EngineReportsClient::new(server.channel().await);
    let replica = wire::RegisteredReplica { replica_id: "r1".into(), hash_scheme: "vllm".into(), ..Default::default() };
    let registration = RegisterRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica: Some(replica),
        new_cache: true,
        registration_id: 1,
    };
    let epoch = sidecar.register(registration).await.unwrap().into_inner().epoch;
    let report = |sequence| ReportRequest { epoch, sequence, update: Some(update("h", 100)), ..Default::default() };
    assert_eq!(sidecar.report(report(1)).await.unwrap().get_ref().result(), ReportResult::Accepted);

    assert_eq!(ctl(&server, "clear --replica=r1 --yes --json").await.json()["entries"], 1);
    assert!(ctl(&server, "replicas").await.stdout.contains("r1"), "gateways still need the engine's address");
    let heartbeat = HeartbeatRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: "r1".into(),
        epoch,
        ..Default::default()
    };
    assert!(sidecar.heartbeat(heartbeat).await.unwrap().get_ref().needs_report);
    assert_eq!(sidecar.report(report(2)).await.unwrap().get_ref().result(), ReportResult::NotRegistered);
}

//! LookupPDRoute on a node without an extension.

use super::*;
use prefixd_index::command::Command;
use prefixd_index::fingerprint;
use prefixd_index::overrides::{Action, EngineOverride, EngineOverrides};
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{RegisterRequest, ReportRequest};
use prefixd_proto::inferencecache::registered_replica::Role;

const BLOCK_TOKENS: u32 = 16;

/// Registers an engine that has cached some tokens and runs some requests. Its host has the name of the replica.
/// The engine `unlisted` has no address.
async fn register(server: &Server, name: &str, role: Role, cached: &[u32], running_requests: u32) {
    let replica = wire::RegisteredReplica {
        replica_id: name.into(),
        address: if name == "unlisted" { String::new() } else { format!("http://{name}:8000") },
        engine: "vllm".into(),
        role: role as i32,
        block_tokens: BLOCK_TOKENS,
        hash_scheme: "vllm".into(),
        adapters: vec![format!("adapter-of-{name}")],
        ..Default::default()
    };
    let registration = RegisterRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica: Some(replica),
        new_cache: true,
        registration_id: 1,
    };
    let mut client = EngineReportsClient::new(server.channel().await);
    let epoch = client.register(registration).await.unwrap().into_inner().epoch;
    let entry = |hash| wire::PrefixEntry {
        prefix_hash: fingerprint::to_bytes(hash).to_vec().into(),
        token_count: BLOCK_TOKENS as i32,
        ..Default::default()
    };
    let update = wire::CacheStateUpdate {
        replica_id: name.into(),
        prefixes: fingerprint::chain(cached, BLOCK_TOKENS as usize).map(entry).collect(),
        stats: Some(wire::ReplicaStats { running_requests: Some(running_requests), ..Default::default() }),
        ..update("", 0)
    };
    client.report(ReportRequest { epoch, sequence: 1, update: Some(update), ..Default::default() }).await.unwrap();
}

#[tokio::test]
async fn chooses_by_the_cache_and_the_reported_load() {
    let server = Server::start().await;
    let prompt: Vec<u32> = (0..1_000).collect();
    register(&server, "p1", Role::Prefill, &[], 0).await;
    register(&server, "p2", Role::Prefill, &prompt[..800], 1).await;
    register(&server, "d1", Role::Decode, &[], 7).await;
    register(&server, "d2", Role::Decode, &[], 2).await;
    let mut client = server.client().await;
    let mut route = async |request| client.lookup_pd_route(request).await.unwrap().into_inner();
    let empty = wire::LookupPdRouteRequest { tenant_id: "t".into(), model_id: "m".into(), ..Default::default() };
    let by_tokens = wire::LookupPdRouteRequest { token_ids: prompt.clone(), ..empty.clone() };

    let expected = wire::LookupPdRouteResponse {
        prefill_replica_id: "p2".into(),
        decode_replica_id: "d2".into(),
        transport_hint: "NIXL".into(),
        reason_code: "PREFIX_MATCH".into(),
        prefill_address: "p2:8000".into(),
        prefill_matched_tokens: 800,
        decode_address: "d2:8000".into(),
        ..Default::default()
    };
    assert_eq!(route(by_tokens.clone()).await, expected);
    let last_hash = fingerprint::chain(&prompt[..800], BLOCK_TOKENS as usize).last().unwrap();
    let prefix_hash = fingerprint::to_bytes(last_hash).to_vec().into();
    assert_eq!(route(wire::LookupPdRouteRequest { prefix_hash, prefix_token_count: 800, ..empty }).await, expected);

    let salted = route(wire::LookupPdRouteRequest { cache_salt: "salt".into(), ..by_tokens.clone() }).await;
    assert_eq!([salted.prefill_replica_id, salted.reason_code], ["p1", "LOAD"]);
    let adapted = route(wire::LookupPdRouteRequest { adapter_id: "adapter-of-d1".into(), ..by_tokens.clone() }).await;
    assert_eq!([adapted.prefill_replica_id, adapted.decode_replica_id], ["d1", "d1"]);
    let of_other_tenant = route(wire::LookupPdRouteRequest { tenant_id: "u".into(), ..by_tokens }).await;
    assert_eq!(of_other_tenant.reason_code, "NO_HINT");
    server.stop().await;
}

#[tokio::test]
async fn skips_engines_that_are_drained_or_have_no_address() {
    let server = Server::start().await;
    for (name, running_requests) in [("unlisted", 0), ("drained", 1), ("removed", 2), ("busy", 9)] {
        register(&server, name, Role::Both, &[], running_requests).await;
    }
    let row = |engine: String, action| EngineOverride { tenant: "t".into(), engine, since_us: 0, action };
    let url: prefixd_net::BaseUrl = "http://drained:8000".parse().unwrap();
    let rows = vec![row(url.to_string(), Action::Drain { deadline_us: 0 }), row("removed".into(), Action::Remove)];
    server.running.node.propose(Command::SetEngineOverrides(EngineOverrides { revision: 1, rows })).await.unwrap();
    let request = wire::LookupPdRouteRequest { tenant_id: "t".into(), model_id: "m".into(), ..Default::default() };
    let route = server.client().await.lookup_pd_route(request).await.unwrap().into_inner();
    assert_eq!(route.decode_replica_id, "busy");
    server.stop().await;
}

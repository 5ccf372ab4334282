//! `prefixd lookup --explain` and the metric of refused lookups.

use super::*;
use clap::Parser;
use prefixd::commands::{Cli, Command};

/// Output of `prefixd lookup --explain` with more flags.
async fn explain(server: &Server, flags: &str) -> String {
    let node = server.bound.node.to_string();
    let line = ["prefixd", "lookup", "--tenant", "t", "--model", "m", "--explain", "--admin", &node];
    let Command::Lookup(args) = Cli::try_parse_from(line.into_iter().chain(flags.split(' '))).unwrap().command else {
        panic!("not a lookup")
    };
    prefixd::commands::lookup::explain(&args).await.unwrap()
}

/// Report of the first blocks of a prompt, with 16 tokens each.
fn chain(replica: &str, hashes: &[&'static [u8]]) -> wire::CacheStateUpdate {
    let entry = wire::PrefixEntry {
        block_hashes: hashes.iter().map(|&hash| hash.into()).collect(),
        block_token_counts: vec![16; hashes.len()],
        ..Default::default()
    };
    wire::CacheStateUpdate { replica_id: replica.into(), prefixes: vec![entry], ..update("", 0) }
}

#[tokio::test(flavor = "multi_thread")]
async fn explains_why_there_is_no_hint() {
    let server = Server::start().await;
    let empty = explain(&server, "--blocks 0a").await;
    assert!(empty.starts_with("NO_HINT (gate: empty_index)\nThe index is empty."), "{empty}");
    let reports = [chain("r1", &[b"\x0a", b"\x0b"]), chain("r2", &[b"\x0a"]), chain("other", &[b"\x0c"])];
    server.client().await.report_cache_state(tokio_stream::iter(reports)).await.unwrap();

    // (flags, parts of the output)
    let rows = [
        ("--blocks 0a,0b", ["and minimum_matched_tokens is 64", "r1       2 of 2"]),
        ("--blocks 0a,0b --block-tokens 64", ["PREFIX_MATCH\n", "r2       1 of 2      64  0b missing"]),
        ("--blocks 0a,0b --scheme sglang", ["UNKNOWN_HASH_SCHEME", "Schemes of the model: vllm."]),
        ("--blocks dd --json", ["\"gate\": \"no_match\"", "\"serving_replicas\": 3"]),
    ];
    for (flags, parts) in rows {
        let text = explain(&server, flags).await;
        println!("{text}\n");
        assert!(parts.iter().all(|part| text.contains(part)), "{flags}: {parts:?}\n{text}");
    }

    let request = r#"{"tenant_id": "t", "model_id": "m", "hash_scheme": "vllm", "block_hashes": ["0a"]}"#;
    let (status, _, body) = server.internal("POST", "/explain", request).await;
    assert!(status == 200 && body.contains("\"gate\":\"chain_lengths\""), "{status} {body}");
    assert_eq!(server.internal("POST", "/explain", "{\"tenant\": 1}").await.0, 400);

    let request = wire::LookupRouteRequest { hash_scheme: String::new(), ..lookup("a") };
    server.client().await.lookup_route(request).await.unwrap();
    let refused = "prefixd_lookup_refusals_total{model=\"m\",gate=\"empty_hash_scheme\"}";
    assert_eq!(server.metric(refused).await, Some(1.0));
    let explained = "prefixd_lookup_refusals_total{model=\"m\",gate=\"no_match\"}";
    assert_eq!(server.metric(explained).await, None, "explanations aren't counted");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explains_a_lookup_by_text() {
    let dir = tempfile::tempdir().unwrap();
    prefixd_test_support::model::write_model(&dir.path().join("m"));
    let server = Server::start_with(&[("tokenizer_models_dir", dir.path().to_str().unwrap())]).await;
    server.client().await.report_cache_state(tokio_stream::iter([chain("r1", &[b"\x0a"])])).await.unwrap();
    let explained = explain(&server, &format!("--text w1 --server {}", server.bound.grpc)).await;
    assert!(explained.contains("gate: no_full_block"), "{explained}");
    server.stop().await;
}

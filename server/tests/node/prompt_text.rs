//! Lookups by prompt text, with a small tokenizer.

use super::*;
use prefixd_client::HashChain;
use prefixd_test_support::model::{BEGIN, END, write_model};

fn text_lookup(text: &str) -> wire::LookupRouteRequest {
    wire::LookupRouteRequest { prompt_text: text.into(), prefix_hash: Default::default(), ..lookup("") }
}

#[tokio::test]
async fn matches_the_tokens_of_a_prompt_text_and_returns_them() {
    let dir = tempfile::tempdir().unwrap();
    write_model(&dir.path().join("m"));
    let dir = dir.path().to_str().unwrap();
    let server = Server::start_with(&[("tokenizer_models_dir", dir)]).await;
    let mut client = server.client().await;

    let words: Vec<String> = (0..70).map(|number| format!("w{number}")).collect();
    let tokens: Vec<u32> = [BEGIN].into_iter().chain(0..70).chain([END]).collect();
    let mut request = wire::LookupRouteRequest::default();
    HashChain::from_tokens(&tokens, std::num::NonZeroU16::new(16).unwrap().into()).set_input(&mut request);
    let entry = wire::PrefixEntry {
        block_hashes: request.block_hashes,
        block_token_counts: request.block_token_counts,
        ..Default::default()
    };
    let reports = [wire::CacheStateUpdate { prefixes: vec![entry], ..update("", 0) }];
    client.report_cache_state(tokio_stream::iter(reports)).await.unwrap();

    let found = client.lookup_route(text_lookup(&words.join(" "))).await.unwrap().into_inner();
    assert_eq!((found.reason_code.as_str(), found.token_ids), ("PREFIX_MATCH", tokens.clone()));
    assert_eq!(found.replica_scores.first().map(|score| score.matched_tokens), Some(64));

    let by_tokens = wire::LookupRouteRequest { token_ids: tokens, ..text_lookup("w1") };
    let found = client.lookup_route(by_tokens).await.unwrap().into_inner();
    assert_eq!((found.reason_code.as_str(), found.token_ids.len()), ("PREFIX_MATCH", 0));

    // (request, reason, tokens in the response)
    let rows = [
        (text_lookup("w1 w2"), "NO_HINT", 4),
        (text_lookup(&"w1 ".repeat((1 << 20) / 3 + 1)), "NO_HINT", 0),
        (wire::LookupRouteRequest { model_id: "other".into(), ..text_lookup("w1") }, "NO_HINT", 0),
    ];
    for (request, reason, tokens) in rows {
        let response = client.lookup_route(request).await.unwrap().into_inner();
        assert_eq!((response.reason_code.as_str(), response.token_ids.len()), (reason, tokens));
    }
    for (result, count) in [("ok", 2.0), ("too_long", 1.0), ("unknown_model", 1.0), ("late", 0.0)] {
        assert_eq!(server.metric(&format!("prefixd_tokenizations_total{{result=\"{result}\"}}")).await, Some(count));
    }
    server.stop().await;
}

#[tokio::test]
async fn a_node_does_not_start_with_a_damaged_model() {
    let dir = tempfile::tempdir().unwrap();
    write_model(&dir.path().join("vendor/m"));
    std::fs::write(dir.path().join("vendor/m/tokenizer_config.json"), "{").unwrap();
    let error = prefixd_server::startup::local_models::load(Some(dir.path().to_owned())).await.unwrap_err();
    let error = prefixd_net::error_chain(&*error);
    assert!(error.contains("--tokenizer-models-dir") && error.contains("vendor/m/tokenizer_config.json"), "{error}");
}

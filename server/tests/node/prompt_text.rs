//! Lookups by prompt text, with a small tokenizer, and prompt templates.

use super::*;
use futures::future::join_all;
use prefixd_client::HashChain;
use prefixd_harness::cluster::channel;
use prefixd_proto::admin::ChangeTemplateRequest;
use prefixd_proto::admin::admin_client::AdminClient;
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

#[tokio::test]
async fn templates_are_rendered_on_another_thread_and_within_limits() {
    let server = Server::start_with_limits(&[], FixedLimits { max_tokenizations: 1, ..FixedLimits::default() }).await;
    let text = Some("{% for n in range(2000) %}{{ word }}{% endfor %}".to_owned());
    let mut admin = AdminClient::new(channel("127.0.0.1", server.bound.node.port()));
    admin.change_template(ChangeTemplateRequest { tenant: "t".into(), name: "n".into(), text }).await.unwrap();
    let client = server.client().await;
    let render = |tenant: &str, word: &str| {
        let variables = [("word".to_owned(), word.to_owned())].into();
        let request = wire::RenderTemplateRequest { template_ref: "n".into(), variables, tenant_id: tenant.into() };
        let mut client = client.clone();
        async move { client.render_template(request).await.unwrap().into_inner() }
    };
    assert_eq!(render("t", "a").await.rendered_prompt.len(), 2_000);
    assert_eq!(render("t", &"a".repeat(600)).await.reason_code, "RENDER_ERROR", "the prompt exceeds 1 MiB");
    assert_eq!(render("other", "a").await.reason_code, "TEMPLATE_NOT_FOUND");
    // The calls of a connection share one thread, so they overlap only if another thread renders.
    wait_until("a call is refused while another has the only slot", async || {
        let responses = join_all((0..8).map(|_| render("t", "a"))).await;
        responses.iter().any(|response| response.error.contains("share of tokenizations"))
    })
    .await;
}

//! What a node makes of conversations and their tokens.

use super::gateway::{engine, register, route};
use super::pools::{post, start, start_engine, wait_condition};
use super::*;
use prefixd_index::fingerprint::{self, HYBRID_MARKER, resume_point};
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{FindAncestorsRequest, HeartbeatRequest, Orphan, RegisterRequest};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Makes the body of one API from messages.
type Form<'a> = &'a dyn Fn(&[Value]) -> Value;

#[tokio::test]
async fn a_conversation_stays_on_its_engine_without_tokens_or_reports() {
    let engines = ["m"; 3].map(start_engine);
    let server = start(&engines.iter().map(|engine| ("default", engine)).collect::<Vec<_>>(), &[]).await;
    let image = json!({"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}});
    let forms: [Form<'_>; 4] = [
        &|messages| json!({"model": "m", "messages": messages}),
        &|messages| json!({"model": "m", "instructions": "Be brief.", "input": messages}),
        &|messages| {
            let system = json!([{"type": "text", "text": format!("x-anthropic-billing-header: {}", messages.len())}]);
            let first = json!({"role": "user", "content": [image, {"type": "text", "text": messages[0]["content"]}]});
            json!({"model": "m", "system": system, "messages": ([&[first], &messages[1..]].concat())})
        },
        &|messages| json!({"model": "m", "prompt": messages.iter().map(Value::to_string).collect::<String>()}),
    ];
    for (api, form) in forms.into_iter().enumerate() {
        let mut conversations = vec![(Vec::new(), Value::Null); 6];
        for turn in 0..3 {
            for (number, (messages, engine)) in conversations.iter_mut().enumerate() {
                messages.push(json!({"role": "user", "content": format!("{api} {number} {turn} ").repeat(if turn == 0 { 2_000 } else { 50 })}));
                let answer = route(&server, &form(messages)).await;
                if turn > 0 {
                    let said = (&answer["endpoint"], &answer["reason"], &answer["estimated"]);
                    assert_eq!(said, (&*engine, &json!("conversation"), &json!(true)), "API {api}, turn {turn}");
                }
                *engine = answer["endpoint"].clone();
                messages.push(json!({"role": "assistant", "content": "Yes."}));
            }
        }
        assert!(
            conversations.iter().map(|(_, engine)| engine.to_string()).collect::<BTreeSet<_>>().len() > 1,
            "API {api}"
        );
    }
    assert!(engines.iter().all(|engine| engine.request_count("/tokenize") == 0));
    server.stop().await;
}

#[tokio::test]
async fn token_ids_are_exact_or_null() {
    let stub = start_engine("m");
    let server = start(&[("default", &stub)], &[]).await;
    let messages = json!([{"role": "user", "content": "hi"}]);
    let image = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "u"}}]}]);
    for (mut body, ids) in [
        (json!({"messages": messages}), json!([1, 2, 3])),
        (json!({"messages": messages, "truncate_prompt_tokens": 2, "truncation_side": "left"}), json!([2, 3])),
        (json!({"prompt": [4, 5], "truncate_prompt_tokens": 1, "truncation_side": "right"}), json!([4])),
        (json!({"messages": messages, "truncate_prompt_tokens": 2}), Value::Null),
        (json!({"messages": messages, "system": "s"}), Value::Null),
        (json!({"messages": messages, "response_format": {"type": "json_object"}}), Value::Null),
        (json!({"messages": image}), Value::Null),
    ] {
        body["model"] = "m".into();
        assert_eq!(
            post(&server, "/v1/route", &[("x-prefixd-token-ids", "true")], &body).await["token_ids"],
            ids,
            "{body}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn a_prompt_that_the_index_lacks_counts_as_cached_only_while_the_reports_are_incomplete() {
    let stub = start_engine("m");
    let server = start(&[], &[]).await;
    let mut client = EngineReportsClient::new(server.channel().await);
    let registration = RegisterRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica: Some(engine("a", &stub.address.to_string())),
        new_cache: true,
        registration_id: 1,
    };
    let epoch = client.register(registration).await.unwrap().into_inner().epoch;
    wait_condition(&server, &stub, "healthy").await;
    let prompt: Vec<u32> = (0..401).collect();
    let body = json!({"model": "m", "prompt": prompt});
    assert_eq!(route(&server, &body).await["matched_tokens"], 0);

    for (cache_incomplete, matched_tokens) in [(true, 400), (false, 0)] {
        let [tenant_id, model_id, replica_id] = ["t", "m", "a"].map(str::to_owned);
        let heartbeat =
            HeartbeatRequest { tenant_id, model_id, replica_id, epoch, cache_incomplete, ..Default::default() };
        client.heartbeat(heartbeat).await.unwrap();
        wait_until("the heartbeat", async || route(&server, &body).await["matched_tokens"] == matched_tokens).await;
        assert_eq!(route(&server, &body).await["estimated"], cache_incomplete);
    }
    server.stop().await;
}

#[tokio::test]
async fn a_node_tells_a_sidecar_the_blocks_before_an_orphan() {
    let stub = start_engine("m");
    let server = start(&[], &[]).await;
    register(&server, engine("a", &stub.address.to_string()), &[]).await;
    wait_condition(&server, &stub, "healthy").await;
    let prompt: Vec<u32> = (0..40).collect();
    route(&server, &json!({"model": "m", "prompt": prompt})).await;
    let orphan = |adapter: &str| Orphan {
        adapter_id: adapter.into(),
        content_hashes: vec![fingerprint::content_hash(&prompt[12..16])],
    };
    let [tenant_id, model_id, replica_id] = ["t", "m", "a"].map(str::to_owned);
    let request = FindAncestorsRequest { tenant_id, model_id, replica_id, orphans: vec![orphan(""), orphan("sql")] };
    let found = EngineReportsClient::new(server.channel().await).find_ancestors(request).await.unwrap().into_inner();
    let found: Vec<_> = found.ancestors.into_iter().map(|ancestors| ancestors.prefix_hashes).collect();
    assert_eq!(found, [fingerprint::chain(&prompt[..12], 4).collect(), vec![]]);
    server.stop().await;
}

#[tokio::test]
async fn a_chat_with_a_deferred_tool_gives_the_blocks_before_an_orphan() {
    let stub = start_engine("m");
    let prompt: Vec<u32> = (0..40).collect();
    stub.set_page("/tokenize", json!({"tokens": prompt}));
    let server = start(&[], &[]).await;
    register(&server, engine("a", &stub.address.to_string()), &[]).await;
    wait_condition(&server, &stub, "healthy").await;
    let tool = json!({"type": "function", "function": {"name": "f", "defer_loading": true}});
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}], "tools": [tool]});
    wait_until("the exact tokens", async || route(&server, &chat).await["estimated"] == false).await;

    let content_hashes = vec![fingerprint::content_hash(&prompt[12..16])];
    let orphans = vec![Orphan { adapter_id: String::new(), content_hashes }];
    let request = FindAncestorsRequest { tenant_id: "t".into(), model_id: "m".into(), replica_id: "a".into(), orphans };
    let found = EngineReportsClient::new(server.channel().await).find_ancestors(request).await.unwrap().into_inner();
    assert_eq!(found.ancestors[0].prefix_hashes, Vec::from_iter(fingerprint::chain(&prompt[..12], 4)));
    server.stop().await;
}

#[tokio::test]
async fn lookups_of_a_hybrid_model_end_at_a_resume_point() {
    let server = Server::start().await;
    let (mut client, prompt): (_, Vec<u32>) = (server.client().await, (0..640).collect());
    let hashes: Vec<u64> = fingerprint::chain(&prompt, 16).collect();
    for (replica, more) in [
        ("dense", vec![]),
        ("early", vec![HYBRID_MARKER, resume_point(hashes[9])]),
        ("late", vec![HYBRID_MARKER, resume_point(hashes[9]), resume_point(hashes[19]), resume_point(hashes[39])]),
        ("never", vec![HYBRID_MARKER]),
    ] {
        let entry = |hash: &u64| wire::PrefixEntry {
            prefix_hash: fingerprint::to_bytes(*hash).to_vec().into(),
            token_count: 16,
            ..Default::default()
        };
        let prefixes = hashes.iter().chain(&more).map(entry).collect();
        let report = wire::CacheStateUpdate { replica_id: replica.into(), prefixes, ..update("", 0) };
        client.report_cache_state(tokio_stream::iter([report])).await.unwrap();
    }
    let request = wire::LookupRouteRequest { token_ids: prompt[..500].into(), ..lookup("") };
    let scores = client.lookup_route(request).await.unwrap().into_inner().replica_scores;
    let matched: BTreeSet<_> = scores.iter().map(|score| (&*score.replica_id, score.matched_tokens)).collect();
    assert_eq!(matched, [("dense", 496), ("early", 160), ("late", 320)].into());
    server.stop().await;
}

//! Engines that have only registered, beside the named pools of the operator.

use super::engine_admin::run;
use super::site::{LONG_MODEL, Site, json};
use crate::pools::registration;
use axum::http::StatusCode;
use prefixd_harness::in_process::with_token;
use prefixd_proto::engine::RegisterRequest;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::SocketAddr;

const TOKENS: &str = "admin admin:default\nuser default\n";
const KEY: (&str, &str) = ("x-api-key", "user");

/// Registers an engine as its sidecar would, and waits until the node has probed it.
async fn register(site: &Site, engine: SocketAddr, model: &str) {
    let mut request =
        RegisterRequest { model_id: model.into(), ..registration("default", &format!("http://{engine}")) };
    request.replica.as_mut().unwrap().replica_id = engine.to_string();
    EngineReportsClient::new(site.server.channel().await).register(with_token(request, "user")).await.unwrap();
    site.wait_for_condition(engine, "healthy").await;
}

async fn start_registered(site: &mut Site, model: &'static str) -> SocketAddr {
    let engine = site.start_unlisted(model);
    register(site, engine, model).await;
    engine
}

/// The engines that receive any of several different chats for a model.
async fn receivers(site: &mut Site, model: Value) -> BTreeSet<SocketAddr> {
    let mut engines = BTreeSet::new();
    for number in 0..20 {
        let chat = json!({"model": model, "messages": [{"role": "user", "content": format!("{number} ").repeat(99)}]});
        let call = site.send("POST", "/v1/chat/completions", &[KEY], chat.to_string());
        let response = site.answer_all(call, StatusCode::OK).await;
        if let Some(engine) = response.headers().get("x-prefixd-engine") {
            engines.insert(engine.to_str().unwrap().parse().unwrap());
        }
    }
    engines
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_pool_outranks_registered_engines() {
    let mut site = Site::with_tokens(&["llama=m"], TOKENS, &[]).await;
    let listed = site.engines[0];
    let trial = start_registered(&mut site, "m").await;
    for model in [json!("m"), json!("unknown"), Value::Null] {
        assert_eq!(receivers(&mut site, model.clone()).await, [listed].into(), "{model}");
    }

    register(&site, listed, "m").await;
    assert_eq!(receivers(&mut site, json!("m")).await, [listed].into(), "the listed engine has a sidecar");

    let other = start_registered(&mut site, "other").await;
    assert_eq!(receivers(&mut site, json!("other")).await, [other].into());

    let added = site.start_unlisted("added");
    run(&site, "add", json!({"engine": added, "pool": "default"})).await;
    site.wait_for_condition(added, "healthy").await;
    assert_eq!(receivers(&mut site, json!("added")).await, [added].into());
    assert_eq!(receivers(&mut site, json!("m")).await, [listed].into(), "the default pool has an added engine");

    run(&site, "drain", json!({"engine": listed, "force": true})).await;
    assert!(!receivers(&mut site, json!("m")).await.contains(&trial), "the listed engine drains");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registered_engine_does_not_replace_a_listed_engine_that_is_down() {
    let mut site = Site::with_tokens(&["llama=m"], TOKENS, &[]).await;
    let trial = start_registered(&mut site, "m").await;
    site.crash(site.engines[0]);
    site.wait_for_condition(site.engines[0], "unhealthy").await;
    let response = site.answer_all(site.chat("m", &[KEY]), StatusCode::OK).await;
    assert!(response.headers().get("x-prefixd-engine").is_none_or(|engine| *engine != trial.to_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_of_models_comes_from_the_engines_that_get_the_requests() {
    let mut site = Site::with_tokens(&["llama=m"], TOKENS, &[]).await;
    start_registered(&mut site, LONG_MODEL).await;
    start_registered(&mut site, "m").await;
    let models = json(site.send("GET", "/v1/models", &[KEY], "").await.unwrap()).await;
    assert_eq!(models["data"], json!([{"id": "m", "max_model_len": 1_000_000}, {"id": LONG_MODEL}]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_pool_that_was_never_reached_outranks_registered_engines() {
    let listed = format!("llama={}", prefixd_test_support::ports::reserve_addr());
    let mut site = Site::with_tokens(&[], TOKENS, &[("engines", &listed)]).await;
    let trial = start_registered(&mut site, "m").await;
    assert!(!receivers(&mut site, json!("m")).await.contains(&trial));
}

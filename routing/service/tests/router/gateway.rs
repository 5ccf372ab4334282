//! Ports for gateways: a node with two registered engines, asked in every protocol.

use super::*;
use axum::routing::any;
use prefixd_harness::findings::findings_text;
use prefixd_index::fingerprint;
use prefixd_proto::admin::StatusRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{RegisterRequest, ReportRequest};
use prefixd_proto::inferencecache::RegisteredReplica;
use prefixd_proto::inferencecache::registered_replica::Role;
use prefixd_routing_protocols::ext_proc::external_processor_client::ExternalProcessorClient;
use prefixd_routing_protocols::ext_proc::processing_request::Request as Part;
use prefixd_routing_protocols::ext_proc::processing_response::Response as Answer;
use prefixd_routing_protocols::ext_proc::{
    BodySendMode, HeaderMap, HeaderValue, HttpBody, HttpHeaders, HttpTrailers, Metadata, ProcessingRequest,
    ProcessingResponse, ProtocolConfiguration, Struct, Value, body_mutation, value,
};
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const BLOCK: u32 = 4;
const TOKENS: std::ops::Range<u32> = 100..181;

/// Starts a node with all ports for gateways, and two engines. `a` has the prompt with [`TOKENS`].
pub(super) async fn start(flags: &[(&str, &str)]) -> (Server, [String; 2]) {
    let ports = ["endpoint_picker_addr", "endpoint_picker_health_addr", "route_addr"];
    let mut all: Vec<(&str, &str)> = ports.iter().map(|key| (*key, "127.0.0.1:0")).collect();
    all.extend([("default_tenant", "t"), ("endpoint_picker_tls", "false")]);
    all.extend(flags);
    let server = start_node(&all).await;
    let addresses = [start_tokenizer(), "127.0.0.1:9".to_owned()];
    for (name, address) in ["a", "b"].iter().zip(&addresses) {
        let tokens = if *name == "a" { TOKENS.collect() } else { Vec::new() };
        register(&server, engine(name, address), &tokens).await;
    }
    let known = async || route(&server, &json!({"model": "m", "prompt": TOKENS.collect::<Vec<_>>()})).await;
    wait_until("the engines are known", async || known().await["matched_tokens"] == 80).await;
    (server, addresses)
}

/// Starts an engine that serves only /tokenize, and returns its address.
fn start_tokenizer() -> String {
    let stub = StubEngine::start();
    stub.set_page("/tokenize", json!({"tokens": TOKENS.collect::<Vec<_>>()}));
    stub.address.to_string()
}

pub(super) fn engine(name: &str, address: &str) -> RegisteredReplica {
    RegisteredReplica {
        replica_id: name.into(),
        address: format!("http://{address}"),
        engine: "vllm".into(),
        block_tokens: BLOCK,
        hash_scheme: "vllm".into(),
        adapters: vec!["sql".into()],
        ..Default::default()
    }
}

/// Registers an engine that has a prompt with these tokens.
pub(super) async fn register(server: &Server, replica: RegisteredReplica, tokens: &[u32]) {
    register_in_tiers(server, replica, &[(tokens, wire::CacheTier::T1)]).await;
}

/// Registers an engine that has prompts in some tiers. A later one takes the blocks that it shares with an earlier one.
async fn register_in_tiers(server: &Server, replica: RegisteredReplica, prompts: &[(&[u32], wire::CacheTier)]) {
    let mut client = EngineReportsClient::new(server.channel().await);
    let name = replica.replica_id.clone();
    let request = RegisterRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica: Some(replica),
        new_cache: true,
        registration_id: 1,
    };
    let epoch = client.register(request).await.unwrap().into_inner().epoch;
    let entry = |(tokens, tier): &(&[u32], wire::CacheTier)| {
        let hashes = fingerprint::chain(tokens, BLOCK as usize).map(|hash| fingerprint::to_bytes(hash).to_vec().into());
        let block_hashes: Vec<_> = hashes.collect();
        let block_token_counts = vec![BLOCK as i32; block_hashes.len()];
        wire::PrefixEntry { block_token_counts, block_hashes, tier: (*tier).into(), ..Default::default() }
    };
    let update =
        wire::CacheStateUpdate { replica_id: name, prefixes: prompts.iter().map(entry).collect(), ..update("", 0) };
    let report = ReportRequest { epoch, sequence: 1, update: Some(update), ..Default::default() };
    client.report(report).await.unwrap();
}

pub(super) async fn post_json(addr: SocketAddr, path: &str, body: String) -> (u16, serde_json::Value) {
    let url = format!("http://{addr}{path}");
    let send = move || {
        let agent = ureq::Agent::config_builder().http_status_as_error(false).build().new_agent();
        let mut response = agent.post(&url).header("content-type", "application/json").send(body).unwrap();
        (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
    };
    let (status, text) = tokio::task::spawn_blocking(send).await.unwrap();
    (status, serde_json::from_str(&text).unwrap_or(serde_json::Value::Null))
}

pub(super) async fn route(server: &Server, body: &serde_json::Value) -> serde_json::Value {
    let (status, answer) = post_json(server.bound.extension["route"], "/v1/route", body.to_string()).await;
    assert_eq!(status, 200, "{answer}");
    answer
}

#[tokio::test]
async fn routes_requests_of_the_openai_api() {
    let (server, [a, b]) = start(&[]).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": true});
    let answer = route(&server, &chat).await;
    assert_eq!(
        (answer["endpoint"].as_str(), answer["reason"].as_str()),
        (Some(&*a), Some("cached_prefix")),
        "{answer}"
    );
    assert_eq!(answer["headers"]["x-gateway-destination-endpoint"], *a);
    assert_eq!((&answer["prompt_tokens"], &answer["estimated"]), (&json!(81), &json!(false)));

    let url = server.bound.extension["route"];
    // (path, body, reason, whether there is an engine)
    let rows = [
        ("/v1/route", json!({"model": "sql", "prompt": [1, 2]}).to_string(), "load", true),
        ("/v1/route", json!({"model": "unknown", "prompt": [1, 2, 3, 4]}).to_string(), "unknown_model", false),
        ("/v1/route", "{".to_owned(), "unknown_body", true),
        ("/v1/route", json!({"model": "m", "contents": []}).to_string(), "unknown_body", true),
        ("/v1/route", json!({"model": "m", "input": ["a", "b"]}).to_string(), "no_prompt", true),
        ("/v1/route", String::new(), "no_prompt", true),
        ("/v1/route", " ".repeat(20 << 20), "unknown_body", true),
        ("/t/other/v1/route", json!({"model": "m", "prompt": "hi"}).to_string(), "no_engine", false),
    ];
    for (path, body, reason, has_engine) in rows {
        let (status, answer) = post_json(url, path, body).await;
        assert_eq!((status, answer["reason"].as_str()), (200, Some(reason)), "{path} {answer}");
        let endpoint = answer["endpoint"].as_str();
        assert_eq!(endpoint.is_some_and(|endpoint| [&*a, &*b].contains(&endpoint)), has_engine, "{answer}");
    }
    assert!(server.metric("prefixd_route_requests_total{reason=\"cached_prefix\"}").await.unwrap() >= 2.0);
    assert!(server.metric("prefixd_route_prompt_tokens_total{kind=\"cached\"}").await.unwrap() >= 80.0);
    server.stop().await;
}

#[tokio::test]
async fn a_tier_counts_for_what_it_saves() {
    use wire::CacheTier::{T1, T2, T3};
    let (server, _) = start(&[]).await;
    // Of each prompt, one engine has 60% on its GPU. The other has all of it, but only this part on its GPU.
    let cases = [(T2, 0, "offloaded"), (T3, 0, "gpu"), (T3, 3_200, "offloaded")];
    let prompts = [1, 2, 3].map(|token| vec![token; 4_000]);
    let on_gpu: Vec<_> = prompts.iter().map(|prompt| (&prompt[..2_400], T1)).collect();
    let offloaded =
        cases.iter().zip(&prompts).flat_map(|((tier, gpu, _), prompt)| [(&prompt[..], *tier), (&prompt[..*gpu], T1)]);
    let addresses = [start_tokenizer(), start_tokenizer()];
    register_in_tiers(&server, engine("gpu", &addresses[0]), &on_gpu).await;
    register_in_tiers(&server, engine("offloaded", &addresses[1]), &offloaded.collect::<Vec<_>>()).await;
    let url = format!("http://{}/v1/route", server.bound.extension["route"]);
    let ask = |endpoints: &str, prompt: &[u32]| {
        let request = ureq::post(&url).header("x-prefixd-endpoints", endpoints);
        let body = json!({"model": "m", "prompt": prompt}).to_string();
        let send = move || request.send(body).unwrap().body_mut().read_to_string().unwrap();
        async { serde_json::from_str::<serde_json::Value>(&tokio::task::spawn_blocking(send).await.unwrap()).unwrap() }
    };
    wait_until("the engines are known", async || ask(&addresses[1], &[0]).await["replica"] == "offloaded").await;
    for ((tier, gpu, expected), prompt) in cases.iter().zip(&prompts) {
        assert_eq!(ask(&addresses.join(","), prompt).await["replica"], *expected, "{tier:?} after {gpu} tokens");
    }
    server.stop().await;
}

pub(super) fn headers(end_of_stream: bool, mode: Option<BodySendMode>, allowed: Option<&str>) -> ProcessingRequest {
    let header = |key: &str, value: &str| HeaderValue {
        key: key.into(),
        value: String::new(),
        raw_value: value.to_owned().into(),
    };
    let headers = vec![header(":method", "POST"), header(":path", "/v1/chat/completions")];
    let allowed = allowed.map(|names| {
        let names = Value { kind: Some(value::Kind::StringValue(names.into())) };
        let hint = Struct { fields: [("x-gateway-destination-endpoint-subset".into(), names)].into() };
        Metadata { filter_metadata: [("envoy.lb.subset_hint".into(), hint)].into() }
    });
    ProcessingRequest {
        request: Some(Part::RequestHeaders(HttpHeaders { headers: Some(HeaderMap { headers }), end_of_stream })),
        metadata_context: allowed,
        protocol_config: mode
            .map(|mode| ProtocolConfiguration { request_body_mode: mode as i32, response_body_mode: 0 }),
    }
}

pub(super) fn part(part: Part) -> ProcessingRequest {
    ProcessingRequest { request: Some(part), ..Default::default() }
}

pub(super) fn body(body: &str, end_of_stream: bool) -> ProcessingRequest {
    part(Part::RequestBody(HttpBody { body: body.to_owned().into(), end_of_stream }))
}

/// Sends the messages of one request, and returns the answers.
pub(super) async fn process(server: &Server, messages: Vec<ProcessingRequest>) -> Vec<ProcessingResponse> {
    process_in(server, None, messages).await
}

/// The same for a gateway that names a pool.
pub(super) async fn process_in(
    server: &Server,
    pool: Option<&str>,
    messages: Vec<ProcessingRequest>,
) -> Vec<ProcessingResponse> {
    let mut request = tonic::Request::new(tokio_stream::iter(messages));
    if let Some(pool) = pool {
        request.metadata_mut().insert("x-prefixd-pool", pool.parse().unwrap());
    }
    let url = format!("http://{}", server.bound.extension["endpoint_picker"]);
    let channel = Endpoint::from_shared(url).unwrap().connect().await.unwrap();
    let mut client = ExternalProcessorClient::new(channel).max_encoding_message_size(64 << 20);
    let mut answers = client.process(request).await.unwrap().into_inner();
    let mut all = Vec::new();
    while let Some(answer) = answers.message().await.unwrap() {
        all.push(answer);
    }
    all
}

/// Describes an answer in a few words.
pub(super) fn describe(answer: &ProcessingResponse) -> String {
    let destination = || {
        let value::Kind::StructValue(namespace) =
            answer.dynamic_metadata.as_ref()?.fields.get("envoy.lb")?.kind.as_ref()?
        else {
            return None;
        };
        match namespace.fields.get("x-gateway-destination-endpoint")?.kind.as_ref()? {
            value::Kind::StringValue(text) => Some(text.clone()),
            _ => None,
        }
    };
    let destination = destination().unwrap_or_default();
    match answer.response.as_ref().unwrap() {
        Answer::RequestHeaders(_) => format!("headers {destination}"),
        Answer::RequestBody(answer) => {
            let mutation = answer.response.as_ref().and_then(|common| common.body_mutation.as_ref()?.mutation.as_ref());
            match mutation {
                Some(body_mutation::Mutation::StreamedResponse(piece)) => {
                    format!("piece of {}{}", piece.body.len(), if piece.end_of_stream { ", the last" } else { "" })
                }
                _ => format!("body {destination}"),
            }
        }
        Answer::RequestTrailers(_) => "trailers".to_owned(),
        Answer::ImmediateResponse(response) => format!("status {}", response.status.unwrap().code),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn picks_endpoints_for_envoy() {
    use BodySendMode::{Buffered, FullDuplexStreamed, None as NoBody};
    let (server, [a, b]) = start(&[]).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}]}).to_string();
    let (start, end) = chat.split_at(9);
    let trailers = || part(Part::RequestTrailers(HttpTrailers::default()));
    let long = "x".repeat(130_000);
    let rows = [
        (
            "buffered",
            vec![headers(false, Some(Buffered), None), body(&chat, true)],
            vec!["headers ".to_owned(), format!("body {a}")],
        ),
        (
            "duplex",
            vec![headers(false, Some(FullDuplexStreamed), None), body(start, false), body(end, true)],
            vec![format!("headers {a}"), "piece of 9".to_owned(), format!("piece of {}, the last", end.len())],
        ),
        (
            "trailers",
            vec![headers(false, Some(FullDuplexStreamed), None), body(&chat, false), trailers()],
            vec![format!("headers {a}"), format!("piece of {}", chat.len()), "trailers".to_owned()],
        ),
        (
            "unknown mode",
            vec![headers(false, None, None), body(&chat, true)],
            vec![format!("headers {a}"), format!("piece of {}, the last", chat.len())],
        ),
        (
            "allowed",
            vec![headers(false, Some(Buffered), Some(&b)), body(&chat, true)],
            vec!["headers ".to_owned(), format!("body {b}")],
        ),
        (
            "none allowed",
            vec![headers(false, Some(Buffered), Some("10.1.1.1")), body(&chat, true)],
            vec!["headers ".to_owned(), "body ".to_owned()],
        ),
        (
            "empty pool",
            vec![headers(false, Some(Buffered), Some("")), body(&chat, true)],
            vec!["headers ".to_owned(), "status 503".to_owned()],
        ),
        ("no headers", vec![body(&chat, true)], vec![format!("body {a}")]),
        ("body before trailers", vec![body(&chat, false)], vec![format!("body {a}")]),
        ("trailers alone", vec![trailers()], vec!["trailers".to_owned()]),
        ("cut", vec![headers(false, Some(FullDuplexStreamed), None), body(start, false)], vec![]),
    ];
    for (name, messages, expected) in rows {
        let answers = process(&server, messages).await;
        assert_eq!(answers.iter().map(describe).collect::<Vec<_>>(), expected, "{name}");
    }
    let pieces = process(&server, vec![headers(false, Some(FullDuplexStreamed), None), body(&long, true)]).await;
    let pieces: Vec<String> = pieces.iter().skip(1).map(describe).collect();
    assert_eq!(pieces, ["piece of 62000", "piece of 62000", "piece of 6000, the last"]);
    for messages in [vec![headers(true, Some(Buffered), None)], vec![headers(false, Some(NoBody), None)]] {
        let answers: Vec<String> = process(&server, messages).await.iter().map(describe).collect();
        assert!(answers == [format!("headers {a}")] || answers == [format!("headers {b}")], "{answers:?}");
    }
    // A body that is too long for the choice passes through.
    let mut messages = vec![headers(false, Some(FullDuplexStreamed), None)];
    let piece = "x".repeat(1 << 20);
    messages.extend((0..12).map(|n| body(&piece, n == 11)));
    let answers = process(&server, messages).await;
    let sent_back = answers.iter().skip(1).map(|answer| match answer.response.as_ref().unwrap() {
        Answer::RequestBody(body) => {
            match body.response.as_ref().unwrap().body_mutation.as_ref().unwrap().mutation.as_ref() {
                Some(body_mutation::Mutation::StreamedResponse(piece)) => piece.body.len(),
                other => panic!("{other:?}"),
            }
        }
        other => panic!("{other:?}"),
    });
    assert_eq!(sent_back.sum::<usize>(), 12 << 20);
    assert!(describe(answers.last().unwrap()).ends_with("the last"));
    server.stop().await;
}

#[tokio::test]
async fn a_tokenizer_that_differs_from_the_engine_is_not_used() {
    let dir = tempfile::tempdir().unwrap();
    prefixd_test_support::model::write_model(&dir.path().join("m"));
    let (server, [a, _]) = start(&[("tokenizer_models_dir", dir.path().to_str().unwrap())]).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "w1"}]});
    // The engine gives other ids, which it has cached.
    wait_until("the engine is asked", async || route(&server, &chat).await["endpoint"] == *a).await;
    let is_known = async || {
        server.metric("prefixd_local_tokenizers{tenant=\"t\",model=\"m\",state=\"different\"}").await == Some(1.0)
    };
    wait_until("the tokenizers were compared", is_known).await;
    let node = Endpoint::from_shared(format!("http://{}", server.bound.node)).unwrap().connect().await.unwrap();
    let status = AdminClient::new(node).status(StatusRequest {}).await.unwrap().into_inner();
    assert!(findings_text(&status).contains("the tokenizer of m "), "{status:?}");
    assert_eq!(route(&server, &chat).await["reason"], "cached_prefix");
    server.stop().await;
}

/// Sends the beginning of a body, and returns the response. The timeout for bodies also applies to headers, so a
/// connection that is closed without a response is replaced.
pub(super) async fn stall_in_the_body(addr: SocketAddr, path: &str) -> String {
    let request = format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 100\r\n\r\n{{");
    let mut response = String::new();
    let has_response = async || {
        let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        _ = tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap();
        !response.is_empty()
    };
    wait_until("a response", has_response).await;
    response
}

#[tokio::test]
async fn a_body_that_does_not_arrive_gets_status_408() {
    let server = start_node(&[("route_addr", "127.0.0.1:0"), ("http_timeout", "100ms")]).await;
    let response = stall_in_the_body(server.bound.extension["route"], "/v1/route").await;
    assert!(response.starts_with("HTTP/1.1 408"), "{response}");
    server.stop().await;
}

#[tokio::test]
async fn chooses_separate_engines_for_prefill_and_decode() {
    let server = start_node(&[("default_tenant", "t")]).await;
    let prompt: Vec<u32> = (1..=1_000).collect();
    let engines = [("p1", Role::Prefill, 1), ("p2", Role::Prefill, 2), ("d", Role::Decode, 3)];
    for (name, role, port) in engines {
        let replica = RegisteredReplica {
            role: role as i32,
            bootstrap_port: 8_998,
            ..engine(name, &format!("127.0.0.1:{port}"))
        };
        register(&server, replica, if name == "p2" { &prompt[..200] } else { &[] }).await;
    }
    let mut client = server.client().await;
    let mut route = async |token_ids: &[u32]| {
        let request = wire::LookupPdRouteRequest {
            tenant_id: "t".into(),
            model_id: "m".into(),
            token_ids: token_ids.to_vec(),
            ..Default::default()
        };
        client.lookup_pd_route(request).await.unwrap().into_inner()
    };
    let both = route(&prompt).await;
    assert_eq!((&*both.prefill_replica_id, &*both.decode_replica_id), ("p2", "d"), "{both:?}");
    assert_eq!((&*both.reason_code, &*both.transport_hint), ("PREFIX_MATCH", "Mooncake"));
    assert_eq!((&*both.prefill_address, both.prefill_bootstrap_port), ("127.0.0.1:2", 8_998));
    assert_eq!((both.prefill_matched_tokens, &*both.headers["x-prefiller-host-port"]), (200, "127.0.0.1:2"));
    let short = route(&prompt[..100]).await;
    assert_eq!((&*short.prefill_replica_id, &*short.decode_replica_id), ("d", "d"), "little to compute: {short:?}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs 2,000 open files, because the node and all engines are in one process"]
async fn a_sample_of_a_large_pool_has_the_engine_with_the_prompt() {
    let (server, [a, _]) = start(&[]).await;
    let prompt = |number: u32| TOKENS.take(8).chain(1_000 * number..1_000 * number + 401).collect::<Vec<_>>();
    let mut addresses = Vec::new();
    for _ in 0..=200 {
        let stub = StubEngine::start();
        stub.route_other_paths(any(async || ""));
        addresses.push(stub.address.to_string());
    }
    let (address, server_ref) = (|number: u32| addresses[number as usize].clone(), &server);
    let add = |number| async move {
        register(server_ref, engine(&format!("e{number}"), &address(number)), &prompt(number)).await
    };
    futures::future::join_all((1..=200).map(add)).await;
    let endpoint =
        async |tokens: Vec<u32>| route(&server, &json!({"model": "m", "prompt": tokens})).await["endpoint"].clone();
    let is_known = async || server.get("/metrics").await.1.matches("prefixd_replica_queued_tokens{").count() == 202;
    wait_until("all engines are in the pool", is_known).await;
    for number in 1..=200 {
        assert_eq!(endpoint(prompt(number)).await, address(number));
    }
    assert_eq!(endpoint(TOKENS.collect()).await, a);
    let first = endpoint(prompt(900)).await;
    assert_eq!(endpoint(prompt(900)).await, first, "the prompt is in flight there");
    server.stop().await;
}

#[tokio::test]
async fn an_index_at_its_memory_limit_says_what_to_change() {
    let (server, _) = start(&[("max_index_bytes", "256KiB")]).await;
    let long: Vec<u32> = (1_000..200_000).collect();
    for (name, tokens) in ["c", "d", "e", "f"].into_iter().zip(long.chunks(20_000)) {
        register(&server, engine(name, "127.0.0.1:9"), tokens).await;
    }
    wait_until("the index fits", async || server.metric("prefixd_index_bytes").await.unwrap() <= 262_144.0).await;
    assert!(server.metric("prefixd_index_entries").await.unwrap() > 5_000.0);
    let node = tonic::transport::Endpoint::from_shared(format!("http://{}", server.bound.node)).unwrap();
    let mut admin = AdminClient::new(node.connect().await.unwrap());
    let findings = admin.status(StatusRequest::default()).await.unwrap().into_inner().findings;
    assert!(findings[0].code == "index_full" && findings[0].fix.contains("--max-index-bytes"), "{findings:?}");
    server.stop().await;
}

#[tokio::test]
async fn the_picker_closes_connections_with_an_incomplete_preface() {
    let (server, _) = start(&[]).await;
    wait_until_closed(server.bound.extension["endpoint_picker"], b"PRI").await;
    server.stop().await;
}

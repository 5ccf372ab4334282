//! The rules in `docs/choose-reference.md`.

use crate::driver::{BLOCK_TOKENS, Driver, Language, each, unused_servers};
use crate::failover::with_nodes;
use crate::fake_gateway::{DRAINING, ENGINES, ENGINES_VERSION, MAX_BODY_BYTES, engine};
use crate::fake_node::{Behavior, FakeNode, MAX_MESSAGE_BYTES};
use futures::future::join_all;
use prefixd_harness::cluster::WAIT_LIMIT;
use prefixd_proto::gateway::progress::Event;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const PATH: &str = "/v1/chat/completions";
/// Longest time for 20 requests. Waiting for one timeout in each would take 40 s, and the machine may be busy.
const STALL_LIMIT: Duration = Duration::from_secs(10);

/// Returns a body that changes if it is parsed and written again.
fn body(text: &str) -> String {
    format!(r#"{{ "messages": [{{"role":"user", "content":"{text}"}}],  "model":"m" }}"#)
}

pub fn choose(text: &str) -> Value {
    json!({"op": "choose", "path": PATH, "body": body(text)})
}

/// Returns the operation that chooses an engine for a short request of a model, which belongs to no conversation.
pub fn choose_for(model: &str) -> Value {
    json!({"op": "choose", "path": "/v1/completions", "body": json!({"model": model, "prompt": "a"}).to_string()})
}

/// Adds a list of `engines`, or a list to `exclude`, to a choice.
pub fn with_names(mut operation: Value, list: &str, names: &[&str]) -> Value {
    operation[list] = json!(names);
    operation
}

/// Returns the operation that retries the last request. The status 0 stands for no response.
pub fn retry(status: u16) -> Value {
    json!({"op": "retry", "status": status})
}

pub async fn report(driver: &mut Driver, event: &str) {
    driver.run(json!({"op": event})).await;
}

pub async fn expect_engine(driver: &mut Driver, operation: Value, engine: Option<&str>) {
    let answer = driver.call(operation).await;
    assert_eq!(answer.get("engine"), Some(&json!(engine)), "the {} client: {answer}", driver.client);
}

/// Asserts that the client has fallen back to one of the known engines, and returns its replica id.
pub async fn expect_fallback(driver: &mut Driver, operation: Value) -> String {
    let answer = driver.call(operation).await;
    let known = ENGINES.iter().find(|id| answer["engine"] == **id);
    let known = engine(known.unwrap_or_else(|| panic!("the {} client: {answer}", driver.client)));
    let found = json!([answer["url"], answer["headers"], answer["is_exact"]]);
    assert_eq!(found, json!([known.url, known.headers, false]), "the {} client", driver.client);
    assert!(answer["reason"].as_str().unwrap().contains("fallback"), "the {} client: {answer}", driver.client);
    known.replica_id
}

/// Waits until a node has received an event.
pub async fn wait_for_event(driver: &Driver, node: &FakeNode, request_id: u64, event: Event, status: u32) {
    let began = Instant::now();
    loop {
        for (tenant, progress) in node.gateway().progress {
            if (progress.request_id, progress.event(), progress.status) == (request_id, event, status) {
                return assert_eq!(tenant, driver.client);
            }
        }
        assert!(began.elapsed() < WAIT_LIMIT, "the {} client didn't report {event:?} {status}", driver.client);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn last_request_id(node: &FakeNode) -> u64 {
    node.gateway().choices.last().unwrap().request_id
}

pub async fn a_choice_sends_the_unchanged_request(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        let first = engine("e0");
        let answer = json!({
            "engine": "e0",
            "url": first.url,
            "headers": first.headers,
            "tokens": [48, 32],
            "is_exact": true,
            "reason": nodes[0].address,
        });
        driver.expect(choose("a"), answer.clone()).await;
        driver.expect(choose("b"), answer).await;
        let choices = nodes[0].gateway().choices;
        let found: Vec<_> =
            choices.iter().map(|choice| (&*choice.tenant_id, &*choice.path, &choice.body[..])).collect();
        assert_eq!(found, [(driver.client, PATH, body("a").as_bytes()), (driver.client, PATH, body("b").as_bytes())]);
        assert_eq!(choices[1].known_engines_version, ENGINES_VERSION, "the {} client", driver.client);
        assert_ne!(choices[0].request_id, choices[1].request_id, "the {} client", driver.client);
    })
    .await;
}

pub async fn overlapping_attempts_have_the_same_request_id(languages: &[Language]) {
    with_nodes(languages, [Behavior::Silent; 3], async |driver, nodes| {
        expect_engine(driver, choose("a"), None).await;
        let mut ids = Vec::new();
        for node in nodes {
            ids.extend(node.gateway().choices.iter().map(|choice| choice.request_id));
        }
        assert!(ids.len() > 1 && ids.iter().all(|id| *id == ids[0] && *id != 0), "{}: {ids:?}", driver.client);
    })
    .await;
}

pub async fn choices_follow_the_node_that_asks_for_them(languages: &[Language]) {
    /// Chooses until a node has answered five times in a row.
    async fn settle_on(driver: &mut Driver, node: &FakeNode) {
        let began = Instant::now();
        let mut streak = 0;
        while streak < 5 {
            assert!(began.elapsed() < WAIT_LIMIT, "the {} client doesn't stay with a node", driver.client);
            let is_its_answer = driver.call(choose("a")).await["reason"] == node.address;
            streak = if is_its_answer { streak + 1 } else { 0 };
        }
    }
    with_nodes(languages, [Behavior::Healthy; 3], async |driver, nodes| {
        nodes[0].set_preferred(true);
        settle_on(driver, &nodes[0]).await;
        nodes[0].set_preferred(false);
        nodes[1].set_preferred(true);
        settle_on(driver, &nodes[1]).await;
        nodes[1].set(Behavior::Silent);
        nodes[2].set_preferred(true);
        settle_on(driver, &nodes[2]).await;
    })
    .await;
}

pub async fn progress_leaves_a_node_that_has_become_silent(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy; 2], async |driver, nodes| {
        nodes[1].set(Behavior::Silent);
        let mut ids = Vec::new();
        for _ in 0..3 {
            assert_eq!(driver.call(choose("a")).await["reason"], nodes[0].address, "the {} client", driver.client);
            ids.push(last_request_id(&nodes[0]));
        }
        report(driver, "first_token").await;
        wait_for_event(driver, &nodes[0], ids[2], Event::FirstToken, 0).await;

        nodes[0].set(Behavior::Silent);
        nodes[1].set(Behavior::Healthy);
        report(driver, "complete").await;
        report(driver, "cancel").await;
        for (number, event) in [(2, Event::Completed), (1, Event::Cancelled), (0, Event::Running)] {
            wait_for_event(driver, &nodes[1], ids[number], event, 0).await;
        }
    })
    .await;
}

pub async fn a_cancelled_choice_is_reported(languages: &[Language]) {
    // Only a signal interrupts Python without asyncio, which has a test of its own.
    for language in languages.iter().filter(|language| !matches!(language, Language::Python)) {
        let nodes = join_all([Behavior::Silent; 2].map(FakeNode::start)).await;
        let servers: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
        let mut driver = Driver::with_lookup_timeout(*language, &servers, BLOCK_TOKENS, Some(2 * WAIT_LIMIT)).await;
        driver.run(json!({"op": "start_choose", "path": PATH, "body": body("a")})).await;
        let began = Instant::now();
        while nodes.iter().any(|node| node.gateway().choices.is_empty()) {
            assert!(began.elapsed() < WAIT_LIMIT, "the {} client doesn't call both nodes", driver.client);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        nodes[1].set(Behavior::Healthy);
        report(&mut driver, "interrupt").await;
        wait_for_event(&driver, &nodes[1], last_request_id(&nodes[0]), Event::Cancelled, 0).await;
    }
}

pub async fn a_choice_that_times_out_ends_on_its_node(languages: &[Language]) {
    with_nodes(languages, [Behavior::Silent], async |driver, nodes| {
        expect_engine(driver, choose("a"), None).await;
        wait_for_event(driver, &nodes[0], last_request_id(&nodes[0]), Event::Cancelled, 0).await;
    })
    .await;
}

pub async fn a_retry_names_another_engine(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        let mut ids = BTreeSet::new();
        for (status, next) in [(429, Some("e1")), (503, Some("e2")), (0, None)] {
            let id = last_request_id(&nodes[0]);
            assert!(ids.insert(id), "the {} client repeated a request id", driver.client);
            expect_engine(driver, retry(status), next).await;
            wait_for_event(driver, &nodes[0], id, Event::Failed, status.into()).await;
            let (_, failure) = nodes[0].gateway().progress.pop().unwrap();
            assert_eq!(failure.is_retried, next.is_some(), "the {} client", driver.client);
        }
        let attempts = nodes[0].gateway().choices.pop().unwrap().failed_attempts;
        let attempts = Vec::from_iter(attempts.iter().map(|attempt| (&*attempt.replica_id, attempt.status)));
        assert_eq!(attempts, [("e0", 429), ("e1", 503), ("e2", 0)], "the {} client", driver.client);
    })
    .await;
}

pub async fn a_stored_response_stays_with_its_engine(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        nodes[0].set_owner("e1");
        // The second request gets the engine although the client avoids it.
        for _ in 0..2 {
            expect_engine(driver, choose("a"), Some("e1")).await;
            expect_engine(driver, retry(503), None).await;
        }
    })
    .await;
}

pub async fn engines_that_the_nodes_rule_out_get_no_request(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        nodes[0].set_refusal("unknown_pool");
        expect_engine(driver, choose("a"), None).await;
        for reason in ["no_engine", "starting", "busy", "unknown_body"] {
            nodes[0].set_refusal(reason);
            expect_fallback(driver, choose("a")).await;
        }
        // After each of these answers without a list, the client no longer knows the engines.
        for reason in ["unknown_model", "no_healthy_engine", "none_allowed", DRAINING] {
            nodes[0].end_refusal();
            expect_engine(driver, choose("a"), Some("e0")).await;
            nodes[0].set_refusal(reason);
            expect_engine(driver, choose("a"), (reason == DRAINING).then_some("e1")).await;
            nodes[0].set_refusal("starting");
            expect_engine(driver, choose("a"), None).await;
        }
    })
    .await;
}

pub async fn the_known_engines_serve_while_no_node_answers(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        nodes[0].set(Behavior::Silent);
        let began = Instant::now();
        let mut used = BTreeSet::from([expect_fallback(driver, choose("b")).await]);
        for _ in 1..ENGINES.len() {
            used.insert(expect_fallback(driver, retry(429)).await);
        }
        assert_eq!(used.len(), ENGINES.len(), "the {} client", driver.client);

        nodes[0].set(Behavior::Healthy);
        while driver.call(choose("b")).await["reason"] != nodes[0].address {
            assert!(began.elapsed() < WAIT_LIMIT, "the {} client doesn't return to the node", driver.client);
            report(driver, "complete").await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Asserts that a client that knows no engines tries each of the allowed engines once.
async fn expect_allowed_engines(driver: &mut Driver) {
    let urls = ENGINES.map(|id| engine(id).url);
    let mut operation = json!({"op": "choose", "path": PATH, "body": body("a"), "engines": urls});
    let mut used = BTreeSet::new();
    for _ in &urls {
        let answer = driver.call(operation).await;
        used.insert(answer["url"].as_str().unwrap_or_default().to_owned());
        operation = retry(0);
    }
    assert_eq!(used, urls.into(), "the {} client", driver.client);
    expect_engine(driver, retry(0), None).await;
    expect_engine(driver, choose("b"), None).await;
}

pub async fn the_allowed_engines_serve_without_any_node(languages: &[Language]) {
    let (_range, servers) = unused_servers();
    each(&mut Driver::start_all(languages, &servers, BLOCK_TOKENS).await, expect_allowed_engines).await;
}

pub async fn the_allowed_engines_serve_with_an_old_node(languages: &[Language]) {
    with_nodes(languages, [Behavior::WithoutGateway], async |driver, _| expect_allowed_engines(driver).await).await;
}

pub async fn the_fallback_spreads_the_requests_of_each_model(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        nodes[0].set_engines("b", ["b0", "b1", "b2"].map(engine).into());
        expect_engine(driver, choose_for("a"), Some("e0")).await;
        expect_engine(driver, choose_for("b"), Some("b0")).await;
        nodes[0].set(Behavior::WithoutGateway);
        // The client knows the engines of two models, and the others have only names.
        let choices = [
            choose_for("a"),
            choose_for("b"),
            with_names(choose_for("c"), "engines", &["c:0", "c:1", "c:2"]),
            with_names(choose_for("d"), "engines", &["d:0", "d:1", "d:2"]),
        ];
        let counts = count_engines(driver, &choices, 12).await;
        assert_eq!(Vec::from_iter(counts.values()), [&4; 12], "the {} client: {counts:?}", driver.client);

        let lists = [["x:0", "x:1"], ["y:0", "y:1"]].map(|names| with_names(choose_for("e"), "engines", &names));
        let counts = count_engines(driver, &lists, 30).await;
        assert_eq!(counts.len(), 4, "the {} client: {counts:?}", driver.client);
    })
    .await;
}

/// Makes the choices in turn, one request at a time, and returns the number of requests of each engine.
async fn count_engines(driver: &mut Driver, choices: &[Value], rounds: usize) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for choice in choices.iter().cycle().take(rounds * choices.len()) {
        *counts.entry(driver.call(choice.clone()).await["engine"].to_string()).or_default() += 1;
        report(driver, "complete").await;
    }
    counts
}

pub async fn a_body_that_is_too_large_gets_an_engine(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        expect_fallback(driver, choose(&"x ".repeat(MAX_MESSAGE_BYTES / 2))).await;
        assert_eq!(driver.call(choose("a")).await["reason"], nodes[0].address, "the {} client", driver.client);
    })
    .await;
}

pub async fn a_first_body_that_is_too_large_gets_an_engine(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose(&"x".repeat(MAX_MESSAGE_BYTES)), Some("e0")).await;
        let asked = &nodes[0].gateway().choices[0];
        assert_eq!((&*asked.model, asked.body.len(), asked.token_ids.len()), ("m", 0, 0), "{}", driver.client);
    })
    .await;
}

pub async fn the_last_pictures_of_a_large_body_are_shortened(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        let picture =
            |part: &str| format!("data:image/png;base64,{}", part.repeat(MAX_BODY_BYTES * 2 / 5 / part.len()));
        let texts =
            [picture("AAAA"), picture("BBBB"), picture(r"C\u002B\/"), picture("DDDD"), "Some words ".repeat(9_000)];
        let content = format!(r#"["{}"]"#, texts.join(r#"",""#));
        let body = format!(r#"{{"messages":[{{"role":"user","content":{content}}}],"model":"m"}}"#);
        let answer = driver.call(json!({"op": "choose", "path": PATH, "body": body})).await;
        assert_eq!(answer["reason"], nodes[0].address, "the {} client", driver.client);

        let sent: Value = serde_json::from_slice(&nodes[0].gateway().choices[1].body).unwrap();
        let sent = sent["messages"][0]["content"].as_array().unwrap();
        let is_whole: Vec<_> = sent.iter().zip(&texts).map(|(sent, text)| sent == text).collect();
        assert_eq!(is_whole, [true, true, false, false, true], "the {} client", driver.client);
    })
    .await;
}

pub async fn the_usage_is_sent_with_the_end(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        report(driver, "complete").await;
        wait_for_event(driver, &nodes[0], last_request_id(&nodes[0]), Event::Completed, 0).await;
        let (_, end) = nodes[0].gateway().progress.pop().unwrap();
        assert_eq!(
            (end.prompt_tokens, end.cached_tokens, end.output_tokens),
            (48, Some(16), Some(8)),
            "the {} client",
            driver.client
        );
    })
    .await;
}

pub async fn only_a_second_late_answer_for_a_long_prompt_is_an_outage(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        let long_prompt = choose(&"word ".repeat(20_000));
        expect_engine(driver, choose("a"), Some("e0")).await;
        nodes[0].set(Behavior::Silent);
        expect_fallback(driver, long_prompt.clone()).await;
        nodes[0].set(Behavior::Healthy);
        assert_eq!(driver.call(choose("a")).await["reason"], nodes[0].address, "the {} client", driver.client);

        nodes[0].set(Behavior::Silent);
        let began = Instant::now();
        for _ in 0..20 {
            expect_fallback(driver, long_prompt.clone()).await;
        }
        assert!(began.elapsed() < 2 * STALL_LIMIT, "the {} client took {:?}", driver.client, began.elapsed());
    })
    .await;
}

pub async fn an_outage_delays_few_requests(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        nodes[0].set(Behavior::Silent);
        expect_fallback(driver, choose("b")).await;
        let began = Instant::now();
        for number in 0..20 {
            expect_fallback(driver, choose(&number.to_string())).await;
        }
        assert!(began.elapsed() < STALL_LIMIT, "the {} client took {:?}", driver.client, began.elapsed());
    })
    .await;
}

pub async fn stalled_progress_delays_no_request(languages: &[Language]) {
    with_nodes(languages, [Behavior::StallingProgress], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        report(driver, "first_token").await;
        wait_for_event(driver, &nodes[0], last_request_id(&nodes[0]), Event::FirstToken, 0).await;
        let began = Instant::now();
        for _ in 0..20 {
            assert_eq!(driver.call(choose("b")).await["reason"], nodes[0].address, "the {} client", driver.client);
            expect_engine(driver, retry(429), Some("e1")).await;
            report(driver, "first_token").await;
            report(driver, "complete").await;
        }
        assert!(began.elapsed() < STALL_LIMIT, "the {} client took {:?}", driver.client, began.elapsed());

        // The stalled call times out, and isn't repeated.
        wait_for_event(driver, &nodes[0], last_request_id(&nodes[0]), Event::Completed, 0).await;
        let progress = nodes[0].gateway().progress;
        let first_tokens = progress.iter().filter(|(_, progress)| progress.event() == Event::FirstToken).count();
        assert_eq!(first_tokens, 21, "the {} client", driver.client);
    })
    .await;
}

//! Fixed sequences in virtual time, for combinations of features that random rounds rarely reach.

use super::fleet::{self, Engine};
use super::frozen_prefill;
use super::outcome::Call;
use super::plan::EnginePlan;
use super::requests::{Clients, MODEL};
use axum::http::{HeaderName, Request, StatusCode};
use futures::StreamExt;
use prefixd_net::http_stream::StreamingClient;
use prefixd_routing::WaitCause;
use prefixd_routing::admin::Caller;
use prefixd_routing::journal::RequestRecord;
use prefixd_routing::router::AdmissionConfig;
use prefixd_simulator::model::Profile;
use prefixd_test_simulation::cluster::{Cluster, Node};
use prefixd_test_simulation::engine::{Behavior, Connector, Fault, random_text};
use prefixd_test_simulation::simulation;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const SECOND: Duration = Duration::from_secs(1);
const PREFILL_RATE: u32 = 2_000;

/// One node, its peers and its engines.
struct Site {
    node: Node,
    peers: Vec<Node>,
    engines: Vec<Engine>,
}

impl Site {
    /// Starts one node, and an engine for each prefix of an entry in `--engines`.
    async fn start(roles: [&str; 2], behaviors: [Behavior; 2], admission: AdmissionConfig) -> Self {
        Self::with_nodes(1, roles, behaviors, admission).await
    }

    /// The same with this number of nodes.
    async fn with_nodes(nodes: u8, roles: [&str; 2], behaviors: [Behavior; 2], admission: AdmissionConfig) -> Self {
        let cluster = Cluster::default();
        let plan = |behavior| EnginePlan { behavior, profile: Profile::from_rates(40_000, PREFILL_RATE, 25) };
        let engines = fleet::simulate(&behaviors.map(plan), &cluster, 0);
        let entries: Vec<String> =
            roles.iter().zip(&engines).map(|(role, engine)| format!("{role}{}", engine.addr)).collect();
        let mut peers = cluster.start_nodes(nodes, &entries.join(",").parse().unwrap(), &admission).await;
        let node = peers.remove(0);
        sleep(3 * SECOND).await;
        Self { node, peers, engines }
    }

    /// Starts two engines that are busy for 13 s, and sends the requests 4 and 5, which the proxy holds.
    async fn with_held_prompts(has_events: bool) -> (Self, [Call; 2]) {
        let admission = AdmissionConfig { is_enabled: true, timeout: 300 * SECOND, ..AdmissionConfig::default() };
        let behaviors = [(); 2].map(|()| Behavior { has_events, ..Behavior::default() });
        let site = Self::start(["", ""], behaviors, admission).await;
        // Prompts are held only when the index or the counters have shown the speed of the engines.
        for id in 100..130 {
            finish([site.send(id, 1), site.send(id + 100, 1)]).await;
        }
        site.send(2, 14);
        site.send(3, 14);
        // Without KV events, only the first seconds of these prompts count as queued.
        sleep(SECOND / 4).await;
        let held = [site.send(4, 3), site.send(5, 3)];
        sleep(SECOND / 2).await;
        (site, held)
    }

    /// Sends a new prompt whose prefill takes this many seconds.
    fn send(&self, id: u64, seconds: u32) -> Call {
        send_through(&self.node, id, seconds)
    }

    /// Starts two engines with a backlog of requests, whose clients leave after more than a minute.
    async fn with_backlog(has_events: bool, queue_timeout: Duration) -> Self {
        let behavior = Behavior { has_events, ..Behavior::default() };
        let site = Self::start(["", ""], [behavior.clone(), behavior], shared_queue(queue_timeout)).await;
        let clients_leave_at = Instant::now() + 90 * SECOND;
        for id in 10..26 {
            tokio::spawn(timeout_at(clients_leave_at, site.stream_within(id, 4_000, Duration::MAX)));
            sleep(SECOND).await;
        }
        site
    }

    /// Returns the stream for a prompt that fills most of a cache. Panics if the stream is silent for more than 45 s.
    fn stream(&self, id: u64, answer_tokens: u32) -> impl Future<Output = String> + use<> {
        self.stream_within(id, answer_tokens, 46 * SECOND)
    }

    /// The same with another limit for the silence.
    fn stream_within(&self, id: u64, answer_tokens: u32, silence: Duration) -> impl Future<Output = String> + use<> {
        let prompt = random_text(&mut StdRng::seed_from_u64(id), 24_000);
        let body = json!({"model": MODEL, "prompt": prompt, "max_tokens": answer_tokens, "stream": true});
        let request =
            Request::post("/v1/completions").header("content-type", "application/json").header("x-request-id", id);
        let request = request.body(body.to_string().into()).unwrap();
        let proxy = self.node.addr.into();
        async move {
            let client = StreamingClient::default();
            let response = timeout(silence, client.send(&proxy, request)).await.unwrap().unwrap();
            let mut pieces = response.into_body().into_data_stream();
            let mut text = String::new();
            while let Some(piece) = timeout(silence, pieces.next()).await.unwrap() {
                text += &String::from_utf8_lossy(&piece.unwrap());
            }
            sleep(SECOND).await;
            text
        }
    }

    async fn drain_first_engine(&self) {
        let arguments = json!({"engine": self.engines[0].addr, "deadline_seconds": 1}).to_string();
        self.node.admin.run(None, "drain", arguments.as_bytes(), Caller::Operator).await.unwrap();
    }

    fn record(&self, id: u64) -> RequestRecord {
        let records = self.node.router.journal().latest(usize::MAX);
        RequestRecord::clone(records.iter().find(|record| record.id == id.to_string()).unwrap())
    }
}

/// Like [`Site::send`], through any node.
fn send_through(node: &Node, id: u64, seconds: u32) -> Call {
    let mut request = Clients::new(id, 0).next_request();
    request.turns = vec![random_text(&mut StdRng::seed_from_u64(id), (seconds * PREFILL_RATE) as usize)];
    request.is_stream = true;
    let proxy = node.addr.into();
    tokio::spawn(async move { request.send(&proxy, &id.to_string()).await })
}

/// The settings of a queue that expects several priorities, and therefore holds a backlog.
fn shared_queue(timeout: Duration) -> AdmissionConfig {
    let priority_header = Some(HeaderName::from_static("x-priority"));
    AdmissionConfig { is_enabled: true, timeout, priority_header, ..AdmissionConfig::default() }
}

/// Runs a scenario without and with KV events.
fn run(scenario: impl AsyncFn(bool)) {
    for has_events in [false, true] {
        println!("has_events={has_events}");
        simulation::run(0, Duration::from_millis(1), scenario(has_events));
    }
}

/// Waits until requests are answered and recorded.
async fn finish(calls: impl IntoIterator<Item = Call>) {
    for call in calls {
        call.await.unwrap().unwrap();
    }
    sleep(SECOND).await;
}

#[test]
fn a_hold_is_not_recorded_as_the_time_of_the_engine() {
    run(async |has_events| {
        let (site, held) = Site::with_held_prompts(has_events).await;
        finish(held).await;
        let record = site.record(4);
        assert!(record.queue_us > 1_000_000 && record.queue_us + record.engine_us < record.duration_us, "{record:?}");
        assert!(record.waits.of(WaitCause::PrefillTime) > 1_000_000, "{record:?}");
    });
}

#[test]
fn a_queued_stream_is_kept_alive_until_its_answer_or_its_refusal() {
    run(async |has_events| {
        let site = Site::with_backlog(has_events, 500 * SECOND).await;
        let text = site.stream(0, 2).await;
        assert!(text.starts_with(": keep-alive") && text.contains("choices"), "{text}");
    });
    run(async |has_events| {
        let site = Site::with_backlog(has_events, 50 * SECOND).await;
        let text = site.stream(0, 2).await;
        assert!(text.contains(r#"data: {"error""#) && text.contains("overloaded"), "{text}");
        assert_eq!(site.record(0).status, Some(429));
        let explanation = site.record(0).explanation();
        assert!(explanation.contains("in prefixd for") && !explanation.contains("cache"), "{explanation}");
    });
}

#[test]
fn a_stream_that_waits_only_for_its_engine_gets_no_keep_alives() {
    run(async |has_events| {
        let behavior = Behavior { has_events, ..Behavior::default() };
        let site = Site::start(["", ""], [behavior.clone(), behavior], AdmissionConfig::default()).await;
        let clients_leave_at = Instant::now() + 70 * SECOND;
        for id in 10..14 {
            tokio::spawn(timeout_at(clients_leave_at, site.stream_within(id, 4_000, Duration::MAX)));
            sleep(SECOND).await;
        }
        let text = site.stream_within(0, 2, Duration::MAX).await;
        assert!(Instant::now() > clients_leave_at, "the stream hasn't waited");
        assert!(text.contains("choices") && !text.contains("keep-alive"), "{text}");
        let record = site.record(0);
        assert!(record.explanation().ends_with("in an engine's queue."), "{record:?}");
    });
}

#[test]
fn a_stream_is_retried_after_its_first_keep_alive() {
    run(async |has_events| {
        let site = Site::with_backlog(has_events, 500 * SECOND).await;
        for engine in &site.engines {
            engine.control.set_fault(Some(Fault::Status(StatusCode::TOO_MANY_REQUESTS)));
        }
        let text = site.stream(0, 2).await;
        assert!(text.starts_with(": keep-alive") && text.contains("rate_limit_error"), "{text}");
        assert_eq!(site.record(0).attempts, 2);
    });
}

#[test]
fn a_prompt_releases_its_text_in_the_queue() {
    run(async |has_events| {
        let site = Site::with_backlog(has_events, 500 * SECOND).await;
        let body_bytes = || {
            let allocations = site.node.proxy.allocations();
            allocations.into_iter().find(|(name, _)| *name == "bytes of bodies").unwrap().1
        };
        sleep(10 * SECOND).await;
        let backlog_bytes = body_bytes();
        let queued = tokio::spawn(site.stream(0, 2));
        sleep(20 * SECOND).await;
        let held_bytes = body_bytes() - backlog_bytes;
        let text_bytes = random_text(&mut StdRng::seed_from_u64(0), 24_000).len() as f64;
        assert!((text_bytes..1.1 * text_bytes).contains(&held_bytes), "{held_bytes} for {text_bytes}");
        assert!(queued.await.unwrap().contains("choices"));
    });
}

#[test]
fn a_held_prompt_leaves_a_drained_engine() {
    run(async |has_events| {
        let (site, held) = Site::with_held_prompts(has_events).await;
        let answered = site.engines[0].control.counters().answered;
        site.drain_first_engine().await;
        finish(held).await;
        assert_eq!(site.engines[0].control.counters().answered, answered + 1, "only the running request");
        assert_eq!(site.record(4).attempts + site.record(5).attempts, 2, "the engine is chosen after the wait");
    });
}

#[test]
fn a_request_waits_a_bounded_time_for_an_engine_and_counts_as_demand() {
    run(async |has_events| {
        let behavior = Behavior { has_events, ..Behavior::default() };
        let queue = AdmissionConfig { is_enabled: true, timeout: 300 * SECOND, ..AdmissionConfig::default() };
        let site = Site::start(["", ""], [behavior.clone(), behavior], queue).await;
        let change = async |operation, engine: &Engine| {
            let arguments = json!({"engine": format!("http://{}", engine.addr), "force": true}).to_string();
            site.node.admin.run(None, operation, arguments.as_bytes(), Caller::Operator).await.unwrap();
        };
        for engine in &site.engines {
            change("remove", engine).await;
        }
        let needed = || site.node.router.demands().iter().map(|demand| demand.needed).collect::<Vec<_>>();
        assert_eq!(needed(), [0.0]);
        assert!(site.send(0, 1).await.unwrap().unwrap_err().contains("503"));
        let call = site.send(1, 1);
        sleep(10 * SECOND).await;
        assert_eq!(needed(), [1.0]);
        let waits = site.node.router.journal().summary(60 * SECOND).waits;
        assert_eq!((waits[0].cause, waits[0].waiting_requests), (WaitCause::NoEngine, 1));
        change("add", &site.engines[0]).await;
        finish([call]).await;
    });
}

#[test]
fn a_separate_prefill_that_blocks_health_checks_is_not_cancelled() {
    run(async |has_events| {
        let behavior = Behavior {
            has_events,
            has_blocking_prefill: true,
            connector: Some(Connector::Nixl),
            ..Behavior::default()
        };
        let site = Site::start(["prefill=", "decode="], [behavior.clone(), behavior], AdmissionConfig::default()).await;
        finish([site.send(0, 18)]).await;
        let record = site.record(0);
        assert!(record.attempts == 1 && record.prefill_engine.is_some(), "{record:?}");
    });
}

#[test]
fn the_wait_behind_a_prompt_of_another_node_does_not_delay_the_retry_after_a_freeze() {
    run(async |has_events| {
        let behavior = Behavior { has_events, connector: Some(Connector::Nixl), ..Behavior::default() };
        let behaviors = [behavior.clone(), behavior];
        let site = Site::with_nodes(3, ["prefill=", "decode="], behaviors, AdmissionConfig::default()).await;
        finish([site.send(3, 1)]).await;
        let ahead = send_through(&site.peers[0], 0, 8);
        sleep(2 * SECOND).await;
        finish([site.send(1, 1), ahead]).await;
        let delayed = site.record(1);
        assert!(delayed.prefill_us > 6_000_000, "the prompt hasn't waited: {delayed:?}");

        site.engines[0].control.set_fault(Some(Fault::Frozen));
        finish([site.send(2, 6)]).await;
        let retried = site.record(2);
        let documented_wait = frozen_prefill::max_wait(retried.prompt_tokens.unwrap() as usize);
        assert_eq!(retried.attempts, 2, "{retried:?}");
        assert!(Duration::from_micros(retried.retry_us) <= documented_wait, "{retried:?}");
    });
}

#[test]
fn a_failed_transfer_is_not_queued_again() {
    run(async |has_events| {
        let behavior = Behavior { has_events, connector: Some(Connector::Nixl), ..Behavior::default() };
        let site = Site::start(["prefill=", "decode="], [behavior.clone(), behavior], shared_queue(300 * SECOND)).await;
        site.engines[0].control.set_fault(Some(Fault::SilentSideChannel));
        let first = site.send(0, 12);
        sleep(SECOND).await;
        let mut calls = vec![first];
        for id in 1..=30 {
            calls.push(site.send(id, 3));
            sleep(SECOND / 5).await;
        }
        finish(calls).await;
        let record = site.record(0);
        let last = site.record(30);
        let failed_us = record.start_us + record.retry_us;
        assert!(last.start_us < failed_us && failed_us < last.start_us + last.queue_us, "no backlog: {last:?}");
        assert!(record.has_failed_transfer && record.queue_us == 0, "{record:?}");
    });
}

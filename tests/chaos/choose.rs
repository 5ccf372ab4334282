//! Choose on nodes without a setting of the router. Their routers share one ledger, and answer while gateways, the
//! owner and the quorum are lost.

use futures::future::join_all;
use prefixd_client::{Client, ClientConfig};
use prefixd_harness::cluster::{Cluster, Node, channel};
use prefixd_harness::http::metric;
use prefixd_proto::admin::StatusResponse;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{EngineReading, HeartbeatRequest, RankReading, RegisterRequest, ReportRequest};
use prefixd_proto::gateway::gateway_client::GatewayClient;
use prefixd_proto::gateway::progress::Event;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, Progress, ReportProgressRequest};
use prefixd_proto::inferencecache::{CacheStateUpdate, RegisteredReplica};
use rustix::process::Signal;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const GRPC_PORT: u16 = 9090;
const ENGINES: usize = 4;
const CONVERSATIONS: usize = 8;
const LONG_TOKENS: u32 = 4_096;
const PEER_CHOICES: &str = "prefixd_route_choices_total{by=\"peer\"}";
const OWN_CHOICES: &str = "prefixd_route_choices_total{by=\"this_node\"}";

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Starts three nodes, and registers engines that nobody listens for.
async fn start(flags_of_first: &[&str]) -> Cluster {
    start_with_epochs(flags_of_first).await.0
}

/// Also returns the epoch of each engine.
async fn start_with_epochs(flags_of_first: &[&str]) -> (Cluster, Vec<u64>) {
    let mut epochs = Vec::new();
    let mut cluster = Cluster::new(3, &["--replica-timeout=1h"]);
    cluster.nodes[0].flags.extend(flags_of_first.iter().map(ToString::to_string));
    cluster.start().await;
    let mut client = EngineReportsClient::new(channel(&cluster.nodes[1].host, GRPC_PORT));
    for engine in 0..ENGINES {
        let [tenant_id, model_id, hash_scheme] = ["default", "m", "vllm"].map(str::to_owned);
        let replica_id = format!("engine-{engine}");
        let update = CacheStateUpdate {
            tenant_id: tenant_id.clone(),
            model_id: model_id.clone(),
            replica_id: replica_id.clone(),
            ..Default::default()
        };
        let replica = Some(RegisteredReplica { replica_id, block_tokens: 16, hash_scheme, ..Default::default() });
        let request = RegisterRequest { tenant_id, model_id, replica, new_cache: true, registration_id: 1 };
        let epoch =
            cluster.wait("a registration", async || client.register(request.clone()).await).await.into_inner().epoch;
        let report = ReportRequest { epoch, sequence: 1, update: Some(update), ..Default::default() };
        cluster.wait("a report", async || client.report(report.clone()).await).await;
        epochs.push(epoch);
    }
    cluster.assert_digests_equal().await;
    (cluster, epochs)
}

/// A request for a turn of a conversation, with a new id.
fn turn(conversation: usize, turn: usize) -> ChooseRequest {
    let mut messages = vec![json!({"role": "user", "content": format!("Topic {conversation}. ").repeat(400)})];
    for _ in 0..turn {
        messages.push(json!({"role": "assistant", "content": "Yes."}));
        messages.push(json!({"role": "user", "content": "Go on."}));
    }
    ChooseRequest {
        tenant_id: "default".into(),
        request_id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
        path: "/v1/chat/completions".into(),
        body: json!({"model": "m", "messages": messages}).to_string().into(),
        ..Default::default()
    }
}

async fn choose(host: &str, request: &ChooseRequest) -> Result<ChooseResponse, tonic::Status> {
    Ok(GatewayClient::new(channel(host, GRPC_PORT)).choose(request.clone()).await?.into_inner())
}

async fn report(host: &str, request: &ChooseRequest, event: Event) {
    let progress = vec![Progress { request_id: request.request_id, event: event.into(), ..Default::default() }];
    let request = ReportProgressRequest { tenant_id: "default".into(), progress };
    // Progress is best effort.
    _ = GatewayClient::new(channel(host, GRPC_PORT)).report_progress(request).await;
}

/// Asks the nodes in turn, beginning with `first`, and completes the request. Panics if no node names an engine.
async fn serve(hosts: &[String], first: usize, request: &ChooseRequest) -> ChooseResponse {
    let mut errors = Vec::new();
    for host in hosts.iter().cycle().skip(first).take(hosts.len()) {
        match choose(host, request).await {
            Ok(response) => {
                assert!(response.engine.is_some(), "{host}: {response:?}");
                report(host, request, Event::Completed).await;
                return response;
            }
            Err(status) => errors.push(status),
        }
    }
    panic!("a request has failed: {errors:?}");
}

fn hosts(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(|node| node.host.clone()).collect()
}

async fn sum(nodes: &[Node], series: &str) -> f64 {
    join_all(nodes.iter().map(|node| metric(node, series))).await.into_iter().sum()
}

/// Waits until one node makes all choices. Returns that node.
async fn wait_for_owner(cluster: &Cluster) -> usize {
    let attempt = async || {
        let mut owners = Vec::new();
        let mut asking = 0;
        for (number, node) in cluster.nodes.iter().enumerate() {
            let before = (metric(node, OWN_CHOICES).await, metric(node, PEER_CHOICES).await);
            serve(&hosts(cluster), number, &turn(1_000, 0)).await;
            owners.extend((metric(node, OWN_CHOICES).await > before.0).then_some(number));
            asking += usize::from(metric(node, PEER_CHOICES).await > before.1);
        }
        match owners[..] {
            [owner] if asking == 2 => Ok(owner),
            _ => Err(format!("{owners:?} chose, {asking} asked")),
        }
    };
    cluster.wait("one owner", attempt).await
}

/// Waits until the ledger of every running node has this number of [long requests](long_request) in flight.
async fn wait_for_open_requests(cluster: &Cluster, expected: u32) {
    for node in cluster.nodes.iter().filter(|node| node.is_running()) {
        let attempt = async || {
            let mut tokens = 0.0;
            for engine in 0..ENGINES {
                let series = format!("prefixd_replica_open_tokens{{tenant=\"default\",replica=\"engine-{engine}\"}}");
                tokens += metric(node, &series).await;
            }
            if tokens == f64::from(expected * LONG_TOKENS) {
                Ok(())
            } else {
                Err(format!("{} has {tokens} tokens", node.name))
            }
        };
        cluster.wait(&format!("{expected} open requests"), attempt).await;
    }
}

/// A request with [`LONG_TOKENS`] that no other request shares.
fn long_request() -> ChooseRequest {
    let mut request = turn(0, 0);
    request.body = Default::default();
    request.model = "m".into();
    request.token_ids = vec![request.request_id as u32; LONG_TOKENS as usize];
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_on_all_nodes_count_once_and_any_of_the_nodes_takes_the_progress() {
    // With a setting, the first node owns all models.
    for flags in [&[][..], &["--engine-networks=none"]] {
        let cluster = start(flags).await;
        serve(&hosts(&cluster), 1, &turn(0, 0)).await;
        let owner = wait_for_owner(&cluster).await;
        assert!(flags.is_empty() || owner == 0);

        let asked = async || sum(&cluster.nodes, "prefixd_route_prompt_tokens_total{kind=\"asked\"}").await;
        for reporting in &cluster.nodes {
            let before = asked().await;
            let request = long_request();
            let first = choose(&cluster.nodes[0].host, &request).await.unwrap();
            wait_for_open_requests(&cluster, 1).await;
            for node in &cluster.nodes {
                assert_eq!(choose(&node.host, &request).await.unwrap().engine, first.engine);
            }
            assert_eq!(asked().await - before, f64::from(LONG_TOKENS));
            wait_for_open_requests(&cluster, 1).await;
            let reported_at = Instant::now();
            report(&reporting.host, &request, Event::Completed).await;
            wait_for_open_requests(&cluster, 0).await;
            assert!(reported_at.elapsed() < Duration::from_secs(15), "the request has only expired");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversations_keep_their_engines_through_restarts_and_upgrades() {
    let mut cluster = start(&[]).await;
    let hosts = hosts(&cluster);
    let mut homes = Vec::new();
    for conversation in 0..CONVERSATIONS {
        homes.push(serve(&hosts, 0, &turn(conversation, 0)).await.engine);
    }
    let assert_homes = async |node: usize, number: usize| {
        for (conversation, home) in homes.iter().enumerate() {
            let response = serve(&hosts, node, &turn(conversation, number)).await;
            assert_eq!((&response.engine, &*response.reason), (home, "conversation"), "turn {number}");
        }
    };
    wait_for_owner(&cluster).await;
    cluster.nodes[0].kill();
    assert_homes(1, 1).await;
    cluster.start().await;
    // A node becomes ready without the state of peers that answer slowly.
    wait_for_owner(&cluster).await;
    assert_homes(0, 2).await;
    cluster.upgrade(1).await;
    assert_homes(1, 3).await;
    wait_for_owner(&cluster).await;

    for node in &cluster.nodes {
        node.stop_cleanly().await;
    }
    cluster.start().await;
    assert_homes(2, 4).await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_gateways_the_owner_and_the_quorum_are_killed() {
    let cluster = start(&[]).await;
    let hosts = hosts(&cluster);
    serve(&hosts, 0, &turn(0, 0)).await;
    let owner = wait_for_owner(&cluster).await;

    // Gateways that are killed report nothing more, and no further call arrives.
    for host in &hosts {
        choose(host, &long_request()).await.unwrap();
    }
    wait_for_open_requests(&cluster, 3).await;
    wait_for_open_requests(&cluster, 0).await;

    let served = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let gateway = async |number: usize| {
        for count in 0.. {
            if is_done.load(Ordering::Relaxed) {
                break;
            }
            serve(&hosts, count % hosts.len(), &turn(number, count % 20)).await;
            served.fetch_add(1, Ordering::Relaxed);
        }
    };
    let wait_for_requests = async || {
        let goal = served.load(Ordering::Relaxed) + 100;
        while served.load(Ordering::Relaxed) < goal {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let faults = async {
        wait_for_requests().await;
        cluster.nodes[owner].kill();
        wait_for_requests().await;
        cluster.nodes[(owner + 1) % 3].kill();
        cluster.wait_status((owner + 2) % 3, "the loss of the quorum", |status| status.leader.is_none()).await;
        wait_for_requests().await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all((0..CONVERSATIONS).map(gateway)), faults);
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_another_node_has_taken_outlasts_the_return_of_its_first_holder() {
    for is_frozen in [true, false] {
        let mut cluster = start(&[]).await;
        let hosts = hosts(&cluster);
        serve(&hosts, 0, &turn(0, 0)).await;
        let owner = wait_for_owner(&cluster).await;
        let (request, other) = (long_request(), hosts[(owner + 1) % 3].clone());
        choose(&hosts[owner], &request).await.unwrap();
        report(&hosts[owner], &request, Event::FirstToken).await;
        wait_for_open_requests(&cluster, 1).await;
        let (reported, mut reports) = tokio::sync::watch::channel(0);
        let running = request.clone();
        let gateway = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1));
            loop {
                ticks.tick().await;
                report(&other, &running, Event::Running).await;
                reported.send_modify(|count| *count += 1);
            }
        });
        let mut wait_for_reports = async |count: u32| {
            let goal = *reports.borrow() + count;
            reports.wait_for(|count| *count >= goal).await.unwrap();
        };
        if is_frozen {
            cluster.nodes[owner].pause().await;
            // Longer than a request lasts without a report.
            wait_for_reports(23).await;
            cluster.nodes[owner].signal(Signal::CONT);
        } else {
            cluster.nodes[owner].kill();
            wait_for_reports(3).await;
            cluster.start().await;
        }
        wait_for_reports(4).await;
        wait_for_open_requests(&cluster, 1).await;
        gateway.abort();
        let reported_at = Instant::now();
        report(&hosts[owner], &request, Event::Completed).await;
        wait_for_open_requests(&cluster, 0).await;
        assert!(reported_at.elapsed() < Duration::from_secs(15), "the request has only expired");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_names_a_failing_engine_until_it_answers_a_request() {
    let cluster = start(&[]).await;
    let host = &cluster.nodes[0].host;
    serve(&hosts(&cluster), 0, &turn(0, 0)).await;
    wait_for_owner(&cluster).await;
    let send = async |event: Event, status| {
        let request = ChooseRequest { allowed_engines: vec!["engine-2".into()], ..long_request() };
        choose(host, &request).await.unwrap().engine.unwrap();
        let progress =
            vec![Progress { request_id: request.request_id, event: event.into(), status, ..Default::default() }];
        let request = ReportProgressRequest { tenant_id: "default".into(), progress };
        GatewayClient::new(channel(host, GRPC_PORT)).report_progress(request).await.unwrap();
    };
    let wait_for_all = async |what: &str, meets: fn(&str) -> bool| {
        for node in 0..3 {
            let text =
                |status: &StatusResponse| status.findings.iter().map(|one| one.problem.clone()).collect::<String>();
            cluster.wait_status(node, what, |status| meets(&text(status))).await;
        }
    };
    for _ in 0..30 {
        send(Event::Failed, 503).await;
    }
    wait_for_all("failing requests", |text| text.contains("requests fail: 30 of")).await;
    // This takes longer than the engine's ejection.
    wait_for_all("the end of that finding", |text| !text.contains("requests fail:")).await;
    wait_for_all("a failing engine", |text| text.contains("engine-2 fails requests (its last 30, and 30 in all)"))
        .await;
    send(Event::Completed, 0).await;
    wait_for_all("the recovery", |text| !text.contains("engine-2")).await;
}

/// Reports every half second that each engine runs four of its part of the `chosen` requests, and queues the rest. Like a
/// sidecar, it awaits each heartbeat: counters that seem to fall would turn the queue off.
async fn report_queues(hosts: Vec<String>, epochs: Vec<u64>, chosen: Arc<AtomicU32>) {
    let client = Client::new(ClientConfig::new(hosts.iter().map(|host| format!("{host}:{GRPC_PORT}")))).unwrap();
    for number in 1..=u64::MAX {
        let requests = chosen.load(Ordering::Relaxed) / ENGINES as u32;
        let [running_requests, waiting_requests] = [requests.min(4), requests.saturating_sub(4)].map(Some);
        let rank = RankReading { running_requests, waiting_requests, ..Default::default() };
        let rank = RankReading { work_counter: Some(number), generated_tokens: Some(number), ..rank };
        for (engine, epoch) in epochs.iter().enumerate() {
            let heartbeat = HeartbeatRequest {
                tenant_id: "default".into(),
                model_id: "m".into(),
                replica_id: format!("engine-{engine}"),
                epoch: *epoch,
                reading: Some(EngineReading { number, ranks: vec![rank], ..Default::default() }),
                ..Default::default()
            };
            // The next heartbeat replaces one that fails.
            _ = client.heartbeat(heartbeat).await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Starts requests of one gateway, which may wait for this time. `chosen` counts those that have got an engine.
fn start_waiting(
    hosts: &[String],
    count: usize,
    max_wait: Duration,
    chosen: &Arc<AtomicU32>,
) -> Vec<JoinHandle<prefixd_client::ChosenRequest>> {
    let config = ClientConfig::new(hosts.iter().map(|host| format!("{host}:{GRPC_PORT}")));
    let client =
        Client::new(ClientConfig { max_wait, lookup_deadline: Some(Duration::from_secs(10)), ..config }).unwrap();
    let start = |_| {
        let (client, chosen) = (client.clone(), Arc::clone(chosen));
        tokio::spawn(async move {
            let request = client.choose(ChooseRequest { client: "batch".into(), ..long_request() }).await;
            chosen.fetch_add(1, Ordering::Relaxed);
            request
        })
    };
    (0..count).map(start).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_requests_get_one_engine_each_while_a_gateway_the_owner_and_the_quorum_are_killed() {
    const PER_GATEWAY: usize = 70;
    const MAX_WAIT: Duration = Duration::from_secs(25);
    let (cluster, epochs) = start_with_epochs(&[]).await;
    let hosts = hosts(&cluster);
    let at_engines = Arc::<AtomicU32>::default();
    let heartbeats = tokio::spawn(report_queues(hosts.clone(), epochs, Arc::clone(&at_engines)));
    serve(&hosts, 0, &turn(0, 0)).await;
    let owner = wait_for_owner(&cluster).await;

    let mut requests = Vec::new();
    let count_waiting = async || {
        let running = cluster.nodes.iter().filter(|node| node.is_running());
        let waiting = running.map(|node| metric(node, "prefixd_admission_waiting_requests"));
        join_all(waiting).await.iter().sum::<f64>() as usize
    };
    // The engines take some of the requests, so gateways are added until enough of them wait.
    let mut fill_queue = async || {
        let attempt = async || {
            let waiting = count_waiting().await;
            if waiting >= 200 {
                return Ok(waiting);
            }
            if requests.iter().filter(|request: &&JoinHandle<_>| !request.is_finished()).count() <= waiting {
                requests.extend(start_waiting(&hosts, PER_GATEWAY, MAX_WAIT, &at_engines));
            }
            Err(format!("{waiting} requests wait"))
        };
        cluster.wait("the queue", attempt).await
    };
    let before = fill_queue().await;
    let killed_gateway = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _never_answered = {
        let _runtime = killed_gateway.enter();
        start_waiting(&hosts, PER_GATEWAY, MAX_WAIT, &at_engines)
    };
    let has_grown = async || (count_waiting().await > before).then_some(()).ok_or("the queue is no longer");
    cluster.wait("the requests of one more gateway", has_grown).await;
    killed_gateway.shutdown_background();
    let [second, last] = [1, 2].map(|offset| (owner + offset) % 3);
    cluster.nodes[owner].kill();
    fill_queue().await;
    cluster.nodes[second].kill();

    let chosen = Vec::from_iter(join_all(requests).await.into_iter().map(Result::unwrap));
    for request in &chosen {
        assert!(request.engine().is_some() && !request.reason().starts_with("fallback"), "{}", request.reason());
        assert!(request.wait().time < MAX_WAIT + Duration::from_secs(10), "{:?}", request.wait());
    }
    // The last node holds each request once, also those that the others have chosen for.
    wait_for_open_requests(&cluster, chosen.len() as u32).await;
    let reported_at = Instant::now();
    chosen.into_iter().for_each(prefixd_client::ChosenRequest::complete);
    wait_for_open_requests(&cluster, 0).await;
    assert!(reported_at.elapsed() < Duration::from_secs(15), "the requests have only expired");
    assert_eq!(metric(&cluster.nodes[last], "prefixd_admission_waiting_requests").await, 0.0);
    heartbeats.abort();
    cluster.assert_no_panic();
}

//! The state that nodes share outside the log. They choose like one node, go on when any of them is killed, paused or cut
//! off, and need no quorum for it. A node that starts has it before it is ready. It never changes the replicated state.

use futures::future::join_all;
use prefixd_harness::cluster::{Cluster, Node, channel};
use prefixd_harness::http::metric;
use prefixd_harness::network::Network;
use prefixd_harness::options::seeded_rng;
use prefixd_harness::proxy::{LinkFaults, Proxy};
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{HeartbeatRequest, RegisterRequest, ReportRequest};
use prefixd_proto::inferencecache::{CacheStateUpdate, GetCacheStateRequest, RegisteredReplica, ReplicaStats};
use prefixd_test_support::stub_engine::StubEngine;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

const NODES: usize = 3;
const ALL: [usize; NODES] = [0, 1, 2];
const ENGINES: usize = 4;
const ROUTE_PORT: u16 = 8082;

/// Nodes with registered engines. The engines answer 404 to everything, and compute nothing.
struct Fleet {
    cluster: Cluster,
    epochs: Vec<u64>,
    /// Requests that each engine has got, and the number of prompts so far.
    sent: Mutex<([u32; ENGINES], u32)>,
}

fn replica(engine: usize) -> String {
    format!("engine-{engine}")
}

impl Fleet {
    async fn start() -> (Self, Proxy) {
        let flags = ["--replica-timeout=1h", "--max-staleness=1h"];
        let (mut cluster, proxy) = Cluster::with_proxy(NODES as u32, &flags, seeded_rng().0);
        cluster.nodes.iter_mut().for_each(|node| node.flags.push(format!("--route-addr={}:{ROUTE_PORT}", node.host)));
        cluster.start().await;
        let (mut client, mut epochs) = (EngineReportsClient::new(channel(&cluster.nodes[0].host, 9090)), Vec::new());
        for engine in 0..ENGINES {
            let [tenant_id, model_id, hash_scheme] = ["default", "m", "vllm"].map(str::to_owned);
            let update = CacheStateUpdate { tenant_id, model_id, replica_id: replica(engine), ..Default::default() };
            let replica = Some(RegisteredReplica {
                replica_id: replica(engine),
                address: StubEngine::start().url(),
                block_tokens: 16,
                hash_scheme,
                ..Default::default()
            });
            let (tenant_id, model_id) = (update.tenant_id.clone(), update.model_id.clone());
            let request = RegisterRequest { tenant_id, model_id, replica, new_cache: true, registration_id: 1 };
            let register = async || client.register(request.clone()).await;
            let epoch = cluster.wait("a registration", register).await.into_inner().epoch;
            let report = ReportRequest { epoch, sequence: 1, update: Some(update), ..Default::default() };
            cluster.wait("a report", async || client.report(report.clone()).await).await;
            epochs.push(epoch);
        }
        let fleet = Self { cluster, epochs, sent: Mutex::default() };
        fleet.cluster.assert_digests_equal().await;
        fleet.wait_peers(&ALL, 2).await;
        (fleet, proxy)
    }

    async fn wait_peers(&self, nodes: &[usize], count: usize) {
        let attempt = async || {
            let found = join_all(nodes.iter().map(|at| metric(&self.cluster.nodes[*at], "prefixd_live_peers"))).await;
            if found.iter().all(|peers| *peers == count as f64) { Ok(()) } else { Err(format!("{found:?}")) }
        };
        self.cluster.wait(&format!("{count} subscriptions"), attempt).await;
    }

    /// Sends each engine's heartbeat to a node. All requests that an engine has got are waiting.
    async fn heartbeats(&self, node: usize, kv_usage: f32) {
        let (mut client, (sent, _)) =
            (EngineReportsClient::new(channel(&self.cluster.nodes[node].host, 9090)), *self.sent.lock().unwrap());
        for (engine, epoch) in self.epochs.iter().copied().enumerate() {
            let (waiting_requests, running_requests) = (Some(sent[engine].max(1)), Some(1));
            let stats = Some(ReplicaStats {
                waiting_requests,
                running_requests,
                kv_usage: Some(kv_usage),
                ..Default::default()
            });
            let (tenant_id, model_id, replica_id) = ("default".into(), "m".into(), replica(engine));
            client
                .heartbeat(HeartbeatRequest { tenant_id, model_id, replica_id, epoch, stats, ..Default::default() })
                .await
                .unwrap();
        }
    }

    async fn route(&self, node: usize, body: Value) -> Value {
        let url = format!("http://{}:{ROUTE_PORT}/v1/route", self.cluster.nodes[node].host);
        let post = move || ureq::post(&url).send(body.to_string()).unwrap().body_mut().read_to_string().unwrap();
        let answer: Value = serde_json::from_str(&tokio::task::spawn_blocking(post).await.unwrap()).unwrap();
        let engine = (0..ENGINES).find(|engine| answer["replica"] == replica(*engine));
        engine.into_iter().for_each(|engine| self.sent.lock().unwrap().0[engine] += 1);
        answer
    }

    /// Sends questions on a new document to some nodes at the same time. Returns the replicas that got them.
    async fn burst(&self, nodes: &[usize]) -> BTreeSet<String> {
        self.heartbeats(nodes[0], 0.0).await;
        let document = {
            let (_, prompts) = &mut *self.sent.lock().unwrap();
            *prompts += 1;
            *prompts
        };
        let ask = |node: &usize| {
            let prompt = [vec![document; 2_048], vec![*node as u32; 32]].concat();
            self.route(*node, json!({"model": "m", "prompt": prompt}))
        };
        join_all(nodes.iter().map(ask))
            .await
            .iter()
            .map(|answer| answer["replica"].as_str().unwrap_or_default().to_owned())
            .collect()
    }

    /// Number of choices that each of some nodes has made for its own requests, as the owner or as a fallback.
    async fn own_choices(&self, nodes: &[usize]) -> Vec<f64> {
        let of = async |node: &Node| {
            let by = async |by: &str| metric(node, &format!("prefixd_route_choices_total{{by=\"{by}\"}}")).await;
            by("this_node").await + by("fallback").await
        };
        join_all(nodes.iter().map(|at| of(&self.cluster.nodes[*at]))).await
    }

    /// Waits for a burst that stays together and for which one node makes all choices. Returns that node. On a busy
    /// machine an answer may come too late, or a heartbeat between two choices.
    async fn owner_of(&self, nodes: &[usize]) -> usize {
        let attempt = async || {
            let (before, replicas) = (self.own_choices(nodes).await, self.burst(nodes).await);
            let after = self.own_choices(nodes).await;
            match (0..nodes.len()).filter(|at| after[*at] > before[*at]).collect::<Vec<_>>()[..] {
                [owner] if replicas.len() == 1 && !replicas.contains("") => Ok(nodes[owner]),
                ref owners => Err(format!("{owners:?} chose {replicas:?}")),
            }
        };
        self.cluster.wait("one owner", attempt).await
    }

    /// Asserts that each of these nodes names an engine.
    async fn assert_routes(&self, nodes: &[usize]) {
        for node in nodes {
            let attempt =
                async || Some(self.burst(&[*node]).await).filter(|found| !found.contains("")).ok_or("no engine");
            self.cluster.wait("an engine", attempt).await;
        }
    }

    async fn queued_tokens(&self, node: usize) -> Vec<f64> {
        let series =
            |engine| format!("prefixd_replica_queued_tokens{{tenant=\"default\",replica=\"{}\"}}", replica(engine));
        join_all((0..ENGINES).map(async |engine| metric(&self.cluster.nodes[node], &series(engine)).await)).await
    }

    /// Waits until some nodes see the load that one of them was told.
    async fn assert_load_spreads(&self, nodes: &[usize], kv_usage: f32) {
        let attempt = async || {
            self.heartbeats(nodes[0], kv_usage).await;
            for node in nodes {
                let request = GetCacheStateRequest { tenant_id: "default".into(), model_id: "m".into() };
                let replicas =
                    self.cluster.nodes[*node].client().get_cache_state(request).await.unwrap().into_inner().replicas;
                if replicas.len() < ENGINES || replicas.iter().any(|stats| stats.kv_usage != Some(kv_usage)) {
                    return Err(format!("n{node} has {replicas:?}"));
                }
            }
            Ok(())
        };
        self.cluster.wait("the load on all nodes", attempt).await;
    }
}

fn others(node: usize) -> Vec<usize> {
    ALL.into_iter().filter(|other| *other != node).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_choose_like_one_while_the_owner_is_paused_killed_and_restarted() {
    let (mut fleet, _proxy) = Fleet::start().await;
    fleet.assert_load_spreads(&ALL, 0.25).await;
    let mut owner = 0;
    for _ in 0..5 {
        owner = fleet.owner_of(&ALL).await;
    }

    fleet.cluster.nodes[owner].pause().await;
    assert!(!fleet.burst(&others(owner)).await.contains(""), "no request waits for the owner");
    fleet.owner_of(&others(owner)).await;
    fleet.cluster.nodes[owner].signal(Signal::CONT);
    fleet.wait_peers(&ALL, 2).await;
    fleet.owner_of(&ALL).await;

    // The engines can't tokenize it, so only its placement tells where it went.
    let first = json!({"role": "user", "content": "word ".repeat(20_000)});
    let placed = fleet.route(others(owner)[0], json!({"model": "m", "messages": [first]})).await;
    fleet.cluster.nodes[owner].kill();
    fleet.owner_of(&others(owner)).await;
    fleet.cluster.nodes[owner].start();
    let url = format!("http://{}:8080/readyz", fleet.cluster.nodes[owner].host);
    let is_ready = async || {
        fleet.heartbeats(others(owner)[0], 0.0).await;
        tokio::task::block_in_place(|| ureq::get(&url).call())
    };
    fleet.cluster.wait("the node to be ready", is_ready).await;
    let has_queues = async || {
        fleet.heartbeats(others(owner)[0], 0.0).await;
        let queued = fleet.queued_tokens(owner).await;
        if queued.iter().sum::<f64>() > 0.0 { Ok(()) } else { Err(format!("{queued:?}")) }
    };
    fleet.cluster.wait("the requests from before its start", has_queues).await;
    fleet.wait_peers(&[owner], 2).await;
    fleet.assert_load_spreads(&ALL, 0.5).await;
    let [answer, next] =
        [("assistant", "Yes."), ("user", "Why?")].map(|(role, text)| json!({"role": role, "content": text}));
    let followed = fleet.route(owner, json!({"model": "m", "messages": [first, answer, next]})).await;
    assert_eq!((&followed["replica"], &followed["reason"]), (&placed["replica"], &json!("conversation")));
    fleet.cluster.assert_digests_equal().await;
    fleet.cluster.assert_no_panic();
}

/// A clock that jumps after the start makes the node forget the requests in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_has_the_cluster_time_when_it_is_ready() {
    let (mut fleet, _proxy) = Fleet::start().await;
    // Nothing is logged meanwhile, so the last timestamp gets old.
    tokio::time::sleep(Duration::from_secs(4)).await;
    let follower = others(fleet.cluster.leader().await)[0];
    let series = "prefixd_cluster_timestamp_seconds";
    let before = metric(&fleet.cluster.nodes[follower], series).await;
    fleet.cluster.nodes[follower].kill();
    fleet.cluster.nodes[follower].start();
    let url = format!("http://{}:8080/readyz", fleet.cluster.nodes[follower].host);
    fleet.cluster.wait("the node to be ready", async || tokio::task::block_in_place(|| ureq::get(&url).call())).await;
    let after = metric(&fleet.cluster.nodes[follower], series).await;
    assert!(after >= before, "the cluster time was {before} s, and is {after} s after the restart");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_state_survives_partitions_and_needs_no_quorum() {
    let (fleet, proxy) = Fleet::start().await;
    let owner = fleet.owner_of(&ALL).await;

    // Two owners at once, with different loads.
    proxy.isolate(&[owner]);
    fleet.assert_routes(&[owner]).await;
    fleet.owner_of(&others(owner)).await;
    fleet.assert_load_spreads(&others(owner), 0.75).await;
    proxy.heal();
    fleet.cluster.assert_digests_equal().await;

    // Late answers, and subscriptions that break and repeat their state.
    proxy.set_all(|link| (link.delay, link.loss, link.reset) = (Duration::from_millis(60), 0.1, 0.05));
    for _ in 0..3 {
        fleet.assert_routes(&ALL).await;
    }
    proxy.set_all(|link| *link = LinkFaults::default());
    fleet.wait_peers(&ALL, 2).await;
    fleet.owner_of(&ALL).await;

    let before = fleet.cluster.assert_digests_equal().await;
    for _ in 0..25 {
        fleet.heartbeats(0, 0.5).await;
    }
    let entries = fleet.cluster.assert_digests_equal().await - before;
    assert!(entries < 25, "100 heartbeats took {entries} log entries");

    others(0).into_iter().for_each(|node| fleet.cluster.nodes[node].kill());
    fleet.assert_load_spreads(&[0], 0.125).await;
    fleet.assert_routes(&[0]).await;
    fleet.cluster.assert_no_panic();
}

//! Which engines a gateway is sent to, with and without contact between the node and the engines.

mod departures;
mod large_pools;
mod ledgers;
mod long_prompts;
mod readings;
mod reports;
mod stalls;
mod wrong_tokens;

use crate::engines::config::EngineConfig;
use crate::engines::failures::Observer;
use crate::engines::names::EngineNames;
use crate::pick::Progress;
use crate::request::body::RequestBody;
use crate::router::request::{Given, NO_ENGINES, RouteRequest};
use crate::router::route::Route;
use crate::router::ticket::NO_RESPONSE;
use crate::router::wants::{LastResort, Wants};
use crate::router::{Router, RouterConfig};
use crate::{Freshness, IndexView, MemoryLimits, ReadIndex, Reason};
use futures::StreamExt;
use parking_lot::Mutex;
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::Delta;
use prefixd_index::engine::{EngineInfo, Registration, ReplicaId, SilentEngine};
use prefixd_index::{Index, fingerprint};
use prefixd_net::keys::ClientId;
use prefixd_net::links::SharedState;
use prefixd_proto::engine::{EngineReading, HeartbeatRequest, RankReading, ReportRequest};
use prefixd_proto::inferencecache::{CacheStateUpdate, PrefixEntry};
use prefixd_proto::ingest::DropCounts;
use prefixd_test_support::stub_engine::StubEngine;
use prefixd_tokenizer::{LocalModels, TokenLimits, Tokenizers};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const BLOCK_TOKENS: u32 = 16;
const SECOND: Duration = Duration::from_secs(1);

/// A router with an index, in virtual time.
struct Site {
    index: Index,
    router: Arc<Router>,
    freshness: Arc<Mutex<Freshness>>,
    started: Instant,
}

/// The heartbeats of an engine. They end when the value is dropped.
struct Sidecar {
    request: Arc<Mutex<HeartbeatRequest>>,
    task: tokio::task::JoinHandle<()>,
}

impl Sidecar {
    fn change(&self, change: impl FnOnce(&mut EngineReading)) {
        change(self.request.lock().reading.as_mut().unwrap());
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn now_us(started: Instant) -> u64 {
    1_000_000 + started.elapsed().as_micros() as u64
}

fn replica_id(tenant: &str, replica: &str) -> ReplicaId {
    ReplicaId { tenant: tenant.into(), model: "m".into(), replica: replica.into() }
}

fn tokens(seed: u32) -> Vec<u32> {
    (seed * 1_000..seed * 1_000 + 641).collect()
}

fn completion(seed: u32) -> Value {
    json!({"model": "m", "prompt": tokens(seed)})
}

/// A report of a replica that has cached a prompt.
fn report(replica: &str, prompt: &[u32]) -> ReportRequest {
    let hashes = fingerprint::chain(prompt, BLOCK_TOKENS as usize);
    let block_hashes: Vec<_> = hashes.map(|hash| fingerprint::to_bytes(hash).to_vec().into()).collect();
    let block_token_counts = vec![BLOCK_TOKENS as i32; block_hashes.len()];
    let update = CacheStateUpdate {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: replica.into(),
        hash_scheme: "vllm".into(),
        prefixes: vec![PrefixEntry { block_hashes, block_token_counts, ..Default::default() }],
        ..Default::default()
    };
    ReportRequest { epoch: 1, sequence: 1, update: Some(update), ..Default::default() }
}

fn request<'a>(tenant: &'a str, body: &'a RequestBody, names: &'a EngineNames<'a>) -> RouteRequest<'a> {
    RouteRequest {
        wants: Wants { takes_replica_ids: true, needs_prediction: true, ..Wants::default() },
        given: Given::default(),
        tenant,
        pool: None,
        subset: None,
        excluded: &NO_ENGINES,
        names,
        is_retry: false,
        path: "",
        body,
        body_bytes: 0,
        is_size_known: true,
        authorization: None,
        wants_token_ids: false,
        is_dry_run: false,
        is_single_step: false,
        client: Default::default(),
    }
}

impl Site {
    fn new(may_contact_engines: bool) -> Self {
        Self::with_memory(may_contact_engines, 1 << 30)
    }

    fn with_memory(may_contact_engines: bool, node_bytes: u64) -> Self {
        Self::with_models(may_contact_engines, node_bytes, LocalModels::default())
    }

    fn with_models(may_contact_engines: bool, node_bytes: u64, models: LocalModels) -> Self {
        let index = Index::new(0);
        let view = Arc::new(index.view());
        let started = Instant::now();
        let freshness = Arc::new(Mutex::new(Freshness::Current));
        let shared = Arc::clone(&freshness);
        let read: ReadIndex = Arc::new(move || IndexView {
            view: Arc::clone(&view),
            now_us: now_us(started),
            freshness: *shared.lock(),
            match_rule: Default::default(),
        });
        let engines = EngineConfig {
            tuning: Default::default(),
            default_tenant: "t".into(),
            pools: Default::default(),
            pods: Arc::default(),
            may_contact_engines,
            block_tokens: None,
            networks: Default::default(),
            own_ports: Vec::new(),
            separates_tenants: true,
            trusts_clients: false,
            has_proxy: false,
            memory: MemoryLimits::new(node_bytes),
            key: Arc::new(|| None),
            replica_timeout: 3_600 * SECOND,
        };
        let config = RouterConfig { engines, admission: Default::default(), journal: Default::default() };
        let limits = TokenLimits { max_bytes: 1 << 20, max_concurrent: 4, timeout: SECOND, request_wait: SECOND };
        let tokenizers = Arc::new(Tokenizers::new(models, limits));
        let router = Router::new(read, tokenizers, config, tokio::runtime::Handle::current());
        Self { index, router, freshness, started }
    }

    /// A site without contact, and with engines at `http://NAME.invalid:8000`.
    fn with_engines(names: &[&str]) -> Self {
        let mut site = Self::new(false);
        for name in names {
            site.register("t", name, &format!("http://{name}.invalid:8000"));
        }
        site
    }

    fn apply(&mut self, command: Command) -> u64 {
        let log_index = self.index.applied_index() + 1;
        self.index.apply(log_index, &StampedCommand { stamp_us: now_us(self.started), command });
        log_index
    }

    fn apply_delta(&mut self, delta: Delta) {
        let sequence = self.index.applied_index() + 1;
        self.apply(Command::Deltas(vec![Batch { session: 1, sequence, deltas: vec![delta] }]));
    }

    /// Registers an engine, and returns the epoch.
    fn register(&mut self, tenant: &str, replica: &str, address: &str) -> u64 {
        self.register_rank(tenant, replica, address, 0)
    }

    fn register_rank(&mut self, tenant: &str, replica: &str, address: &str, rank: u32) -> u64 {
        let info = EngineInfo {
            address: address.into(),
            engine: "vllm".into(),
            scheme: "vllm".into(),
            block_tokens: BLOCK_TOKENS,
            adapters: vec!["sql".into()],
            rank,
            ..Default::default()
        };
        let number = self.index.applied_index() + 1;
        let id = replica_id(tenant, replica);
        self.apply(Command::RegisterEngine(Box::new(Registration {
            number,
            cluster_id: 1,
            id,
            is_new_cache: true,
            info,
        })))
    }

    fn report(&mut self, report: ReportRequest) {
        let delta = prefixd_proto::engines::report(report, &mut DropCounts::default()).unwrap();
        self.apply_delta(Delta::Engine(Box::new(delta)));
    }

    /// Registers an engine of the tenant `t`, and sends a heartbeat for it every second.
    fn start_sidecar(&mut self, replica: &str) -> Sidecar {
        let epoch = self.register("t", replica, &format!("http://{replica}.invalid:8000"));
        let rank = RankReading { running_requests: Some(0), waiting_requests: Some(0), ..Default::default() };
        let rank = RankReading { work_counter: Some(0), generated_tokens: Some(0), ..rank };
        let request = Arc::new(Mutex::new(HeartbeatRequest {
            tenant_id: "t".into(),
            model_id: "m".into(),
            replica_id: replica.into(),
            epoch,
            reading: Some(EngineReading { ranks: vec![rank], ..Default::default() }),
            ..Default::default()
        }));
        let (shared, view, started) = (Arc::clone(&request), self.index.view(), self.started);
        let task = tokio::spawn(async move {
            loop {
                if let Some(reading) = &mut shared.lock().reading {
                    reading.number += 1;
                }
                let (id, heartbeat) = prefixd_proto::engines::heartbeat(&shared.lock(), now_us(started));
                view.record_heartbeat(&id, heartbeat).unwrap();
                sleep(SECOND).await;
            }
        });
        Sidecar { request, task }
    }

    /// Reports a cached prompt as ReportCacheState does.
    fn report_unregistered(&mut self, replica: &str, prompt: &[u32]) {
        let delta = prefixd_proto::engines::report(report(replica, prompt), &mut DropCounts::default()).unwrap();
        self.apply_delta(Delta::Update(delta.update));
    }

    /// Has another node hear what this node publishes, until the task is aborted.
    fn publish_to(&self, peer: &Self) -> tokio::task::AbortHandle {
        let (mut subscription, requests) = peer.router.live().subscribe(1, 2);
        let mut frames = self.router.live().serve(futures::stream::pending().boxed());
        let task = tokio::spawn(async move {
            let _requests = requests;
            while let Some(frame) = frames.next().await {
                subscription.receive(frame).unwrap();
            }
        });
        task.abort_handle()
    }

    fn body(&self, json: &Value) -> RequestBody {
        let mut body = self.router.new_body(ClientId::of_tenant("t"));
        body.push(json.to_string().into());
        body
    }

    async fn route_in(&self, tenant: &str, json: &Value, excluded: &[&str], allowed: &[&str]) -> Result<Route, Reason> {
        let owned = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
        let names = EngineNames { excluded: &owned(excluded), allowed: &owned(allowed) };
        self.router.route(&request(tenant, &self.body(json), &names)).await
    }

    async fn route(&self, json: &Value) -> Route {
        self.route_in("t", json, &[], &[]).await.unwrap()
    }

    /// The replicas that get 30 new prompts, separated by spaces.
    async fn chosen_in(&self, tenant: &str, excluded: &[&str], allowed: &[&str]) -> String {
        sleep(SECOND).await;
        let first_seed = self.started.elapsed().as_secs() as u32 * 100;
        let mut all = BTreeSet::new();
        let mut routes = Vec::new();
        for seed in first_seed..first_seed + 30 {
            routes.push(self.route_in(tenant, &completion(seed), excluded, allowed).await);
        }
        for route in routes {
            match route {
                Ok(route) => {
                    // Its load would affect the next call.
                    route.assigned.update(&Progress::Rejected);
                    all.insert(route.replica.id.to_string())
                }
                Err(reason) => all.insert(reason.as_str().to_owned()),
            };
        }
        Vec::from_iter(all).join(" ")
    }

    async fn chosen(&self) -> String {
        self.chosen_in("t", &[], &[]).await
    }

    /// Reports a status for each of several requests of the tenant `t` to a replica.
    async fn respond(&self, replica: &str, statuses: &[u16]) {
        for status in statuses {
            let mut route = self.route_in("t", &completion(0), &[], &[replica]).await.unwrap();
            let mut ticket = self.router.ticket(&mut route, None, Observer::Gateway);
            ticket.status(*status);
            ticket.complete();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_node_that_may_contact_engines_connects_to_them() {
    for may_contact_engines in [false, true] {
        let [registered, named] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let url = |listener: &TcpListener| format!("http://{}", listener.local_addr().unwrap());
        let mut site = Site::new(may_contact_engines);
        site.register("t", "a", &url(&registered));
        let chat = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}]});
        let stored = json!({"model": "m", "input": "hi", "previous_response_id": "resp_1"});
        for body in [chat, stored, json!({"model": "unknown", "prompt": "hi"})] {
            for name in [url(&registered), url(&named)] {
                if let Ok(mut route) = site.route_in("t", &body, &[], &[&name]).await {
                    site.router.ticket(&mut route, None, Observer::Gateway).status(500);
                }
            }
            sleep(20 * SECOND).await;
        }
        let was_contacted = |listener: &TcpListener| {
            listener.set_nonblocking(true).unwrap();
            listener.accept().is_ok()
        };
        assert_eq!((was_contacted(&registered), was_contacted(&named)), (may_contact_engines, false));
    }
}

#[tokio::test(start_paused = true)]
async fn the_registration_describes_an_engine_that_is_not_contacted() {
    let mut site = Site::with_engines(&["a"]);
    site.register_rank("t", "b0", "https://b.invalid", 0);
    let epoch = site.register_rank("t", "b1", "https://b.invalid", 1);
    site.report(ReportRequest { epoch, ..report("b1", &tokens(1)) });

    let route = site.route(&completion(1)).await;
    assert_eq!((&*route.replica.id, route.cached_tokens, route.is_estimate), ("b1", 640, false));
    assert_eq!(route.replica.url.as_ref().unwrap().to_string(), "https://b.invalid");
    assert_eq!(route.replica.engine.kind().name(), "vllm");
    assert_eq!(route.engine_headers(&route.replica), [(prefixd_kinds::instructions::RANK_HEADER, "1".to_owned())]);
    assert_eq!(site.route(&json!({"model": "sql", "prompt": tokens(1)})).await.cached_tokens, 0);
    assert_eq!(site.chosen().await, "a b0 b1");
    assert_eq!(site.router.findings(), []);
}

#[tokio::test(start_paused = true)]
async fn token_ids_take_memory_only_while_they_are_among_the_latest_prompts_of_an_engine() {
    // The table of turns has room for about 270 of these prompts.
    let mut site = Site::with_memory(false, 4 << 20);
    for name in ["quiet", "busy"] {
        site.register("t", name, &format!("http://{name}.invalid:8000"));
    }
    let send = async |engine, seed| {
        let mut route = site.route_in("t", &completion(seed), &[], &[engine]).await.unwrap();
        site.router.ticket(&mut route, None, Observer::Gateway).complete();
    };
    let latest = |engine| {
        let prompts = site.router.recent_prompts(&replica_id("t", engine));
        prompts.iter().map(|(_, blocks)| blocks.to_vec()).collect::<Vec<_>>()
    };
    let blocks = |seed| fingerprint::chain(&tokens(seed), BLOCK_TOKENS as usize).collect::<Vec<_>>();

    // Both engines get the first prompt. The last prompt repeats the one that it displaces.
    send("quiet", 0).await;
    let seeds: Vec<u32> = (0..500).chain([436]).collect();
    for seed in &seeds {
        send("busy", *seed).await;
    }
    assert_eq!(latest("busy"), seeds.iter().rev().take(64).map(|seed| blocks(*seed)).collect::<Vec<_>>());
    assert_eq!(latest("quiet"), [blocks(0)]);

    // The blocks of this batch are unknown, because its text can't be tokenized.
    site.route_in("t", &json!({"model": "m", "prompt": [tokens(0), "text"]}), &[], &["quiet"]).await.unwrap();
    assert_eq!(latest("quiet").last(), Some(&blocks(0)));
}

#[tokio::test(start_paused = true)]
async fn without_tokens_a_conversation_stays_with_its_engine() {
    let site = Site::with_engines(&["a", "b", "c"]);
    let mut homes = BTreeSet::new();
    for conversation in 0..6 {
        let mut messages = vec![json!({"role": "user", "content": format!("{conversation} ").repeat(4_000)})];
        let mut engines = BTreeSet::new();
        for _ in 0..4 {
            let mut route = site.route(&json!({"model": "m", "messages": messages})).await;
            site.router.ticket(&mut route, None, Observer::Gateway).complete();
            engines.insert(Arc::clone(&route.replica.id));
            messages.extend(["assistant", "user"].map(|role| json!({"role": role, "content": "more"})));
        }
        assert_eq!(engines.len(), 1, "{engines:?}");
        homes.extend(engines);
    }
    assert_eq!(homes.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_gateway_excludes_and_allows_engines_by_any_name() {
    let site = Site::with_engines(&["a", "b", "c"]);
    for name in ["a", "a.invalid:8000", "http://a.invalid:8000", "http://a.invalid:8000/v1"] {
        assert_eq!(site.chosen_in("t", &[name], &[]).await, "b c");
        assert_eq!(site.chosen_in("t", &[], &[name]).await, "a");
        assert_eq!(site.chosen_in("t", &[name], &["a"]).await, "none_allowed");
    }
    let new = "http://new.invalid:8000";
    assert_eq!(site.chosen_in("t", &[], &["a", new, "unknown"]).await, format!("a {new}"));
    assert_eq!(site.chosen_in("t", &["new.invalid:8000"], &["a", new]).await, "a");
    assert_eq!(site.chosen().await, "a b c", "other gateways don't get the unregistered engine");
    assert_eq!(Site::new(false).chosen_in("t", &[], &[new]).await, new);
}

#[tokio::test(start_paused = true)]
async fn an_allowed_url_names_no_engine_at_another_address() {
    let url = "http://allowed.invalid:8000";
    for id in [url, "allowed.invalid:8000"] {
        let mut site = Site::with_engines(&["a"]);
        site.register("t", id, "http://elsewhere.invalid:8000");
        for name in [url, "http://allowed.invalid:8000/v1"] {
            let route = site.route_in("t", &completion(1), &[], &[name]).await.unwrap();
            assert_eq!(route.replica.url.as_ref().unwrap().to_string(), url, "{name} with the id {id}");
        }
        assert_eq!(site.chosen_in("t", &[id], &[]).await, "a");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gateway_cannot_use_a_salt_that_the_proxy_sets() {
    let site = Site::with_engines(&["a"]);
    for (salt, is_matched) in [("own", true), ("prefixd-0123", false)] {
        let body = json!({"model": "m", "prompt": tokens(1), "cache_salt": salt});
        let first = site.route(&body).await;
        assert_eq!(first.summary.has_prompt, is_matched, "{salt}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_keeps_failing_is_avoided_briefly_and_only_by_its_tenant() {
    let mut site = Site::with_engines(&["a", "b"]);
    site.register("other", "a", "http://a.invalid:8000");
    site.register("other", "b", "http://b.invalid:8000");
    site.respond("a", &[500, 500, 200, 500, 500]).await;
    assert_eq!(site.chosen().await, "a b");
    for _ in 0..2 {
        site.respond("a", &[NO_RESPONSE]).await;
        assert_eq!(site.chosen().await, "b");
        assert_eq!(site.chosen_in("other", &[], &[]).await, "a b");
        assert_eq!(site.router.findings()[0].problem, r#"the engine a of the tenant "t" fails requests"#);
        sleep(10 * SECOND).await;
        assert_eq!(site.chosen().await, "a b");
    }
}

#[tokio::test(start_paused = true)]
async fn an_engine_outlives_its_sidecar_until_its_requests_fail() {
    for is_killed in [false, true] {
        let mut site = Site::with_engines(&["a"]);
        let id = replica_id("t", "b");
        let epoch = site.register("t", "b", "http://b.invalid:8000");
        site.report(ReportRequest { epoch, leaving: !is_killed, ..report("b", &tokens(1)) });
        site.apply(Command::SilenceEngine(SilentEngine { id: id.clone(), epoch, sequence: 1, since_us: 0 }));
        site.chosen().await;
        site.respond("b", &[200]).await;
        sleep(40 * SECOND).await;
        let expected = if is_killed { "a b" } else { "a" };
        assert_eq!(site.chosen().await, expected);
        assert_eq!(site.router.replicas_without_sidecars(), [], "it may have shut down with its sidecar");

        site.apply(Command::ClearReplicas(vec![id.clone()]));
        assert!(site.index.view().engine(&id).is_none());
        for _ in 0..3 {
            sleep(300 * SECOND).await;
            assert_eq!(site.router.replicas_without_sidecars(), []);
            site.respond("b", &[200]).await;
            assert_eq!(site.router.replicas_without_sidecars(), std::slice::from_ref(&id));
        }
        assert_eq!(site.chosen().await, expected);
        let route = site.route_in("t", &completion(1), &[], &["b"]).await.unwrap();
        assert_eq!((route.cached_tokens, route.is_estimate), (0, true));

        site.respond("b", &[NO_RESPONSE; 3]).await;
        sleep(60 * SECOND).await;
        assert_eq!(site.chosen().await, "a");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_engine_without_a_sidecar_stays_avoided_until_the_sidecar_returns() {
    let mut site = Site::with_engines(&["a"]);
    let epoch = site.register("t", "b", "http://b.invalid:8000");
    site.apply(Command::SilenceEngine(SilentEngine { id: replica_id("t", "b"), epoch, sequence: 0, since_us: 0 }));
    site.respond("b", &[NO_RESPONSE; 3]).await;
    sleep(60 * SECOND).await;
    assert_eq!(site.chosen().await, "a");
    site.report(ReportRequest { epoch, ..report("b", &tokens(1)) });
    assert_eq!(site.chosen().await, "a b");
}

#[tokio::test(start_paused = true)]
async fn the_last_known_engines_are_named_without_a_quorum() {
    let site = Site::with_engines(&["a", "b"]);
    site.chosen().await;
    *site.freshness.lock() = Freshness::Stale;
    sleep(3_700 * SECOND).await;
    assert_eq!(site.chosen().await, "a b");
    assert_eq!(site.route(&completion(1)).await.reason, Reason::StaleIndex);

    site.respond("a", &[NO_RESPONSE; 3]).await;
    assert_eq!(site.chosen().await, "b");
    sleep(10 * SECOND).await;
    assert_eq!(site.chosen().await, "a b");
}

#[tokio::test(start_paused = true)]
async fn failures_eject_more_than_half_of_the_engines_only_if_they_have_no_heartbeats() {
    let registered = Site::with_engines(&["a", "b", "c"]);
    let mut unregistered = Site::new(false);
    for replica in ["a", "b", "c"] {
        unregistered.report_unregistered(replica, &tokens(1));
    }
    for (site, expected) in [(registered, 2), (unregistered, 1)] {
        site.respond("b", &[NO_RESPONSE; 3]).await;
        site.respond("c", &[NO_RESPONSE; 3]).await;
        assert_eq!(site.chosen().await.split(' ').count(), expected);
    }
}

#[tokio::test]
async fn a_contacted_engine_outlives_its_registration_but_not_for_the_proxy() {
    let stub = StubEngine::with_model("m");
    let mut site = Site::new(true);
    let epoch = site.register("t", "a", &stub.url());
    site.report(ReportRequest { epoch, leaving: true, ..report("a", &tokens(1)) });
    let tenant = site.router.pools().default_tenant();
    site.apply(Command::ClearReplicas(vec![replica_id("t", "a")]));
    assert_eq!(tenant.fresh_pools().all().count(), 0);

    site.router.pools().wait_for_engines(60 * SECOND).await;
    assert_eq!(&*site.route(&completion(1)).await.replica.id, "a");
    tenant.inventory.engines()[0].record_unreachable();
    assert_eq!(tenant.fresh_pools().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn replicas_without_an_address_are_named_only_to_gateways_that_can_use_an_id() {
    for may_contact_engines in [false, true] {
        let mut site = Site::new(may_contact_engines);
        site.report_unregistered("producer", &tokens(2));
        let route = site.route(&completion(2)).await;
        assert_eq!((&*route.replica.id, route.cached_tokens), ("producer", 640));

        let epoch = site.register("t", "sidecar", "");
        site.report(ReportRequest { epoch, ..report("sidecar", &tokens(1)) });
        assert_eq!(site.chosen().await, "producer sidecar");
        sleep(60 * SECOND).await;
        for (seed, replica) in [(1, "sidecar"), (2, "producer")] {
            let route = site.route(&completion(seed)).await;
            assert_eq!((&*route.replica.id, route.reason), (replica, Reason::CachedPrefix));
            assert_eq!((route.replica.url.as_ref(), route.headers()), (None, Vec::new()));
        }

        let body = site.body(&completion(1));
        for (is_sent_by_node, last_resort) in [(true, LastResort::AnyEngine), (false, LastResort::AnyPod)] {
            let wants = Wants { is_sent_by_node, last_resort, ..Wants::default() };
            let request = RouteRequest { wants, ..request("t", &body, &EngineNames::ANY) };
            assert_eq!(site.router.route(&request).await.err(), Some(Reason::NoEngine));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_response_is_continued_on_its_engine() {
    let site = Site::with_engines(&["a", "b", "c"]);
    for replica in ["a", "b", "c"] {
        let mut route = site.route_in("t", &json!({"model": "m", "input": "hi"}), &[], &[replica]).await.unwrap();
        site.router.ticket(&mut route, None, Observer::Gateway).stored_response(replica);
        let route = site.route(&json!({"model": "m", "input": "more", "previous_response_id": replica})).await;
        assert_eq!((&*route.replica.id, route.reason), (replica, Reason::StoredResponse));
    }
}

#[tokio::test]
async fn a_report_that_follows_the_next_request_names_the_engine_that_refuses_queries() {
    let stubs = [StubEngine::with_model("m"), StubEngine::with_model("m")];
    let mut site = Site::new(true);
    site.register("t", "a", &stubs[0].url());
    site.register("t", "b", &stubs[1].url());
    let mut first = site.route_in("t", &json!({"model": "m", "input": "hi"}), &[], &["b"]).await.unwrap();
    let next = json!({"model": "m", "input": "more", "previous_response_id": "resp_1"});
    let mut next = std::pin::pin!(site.route(&next));
    assert!(futures::poll!(&mut next).is_pending());
    site.router.ticket(&mut first, None, Observer::Gateway).stored_response("resp_1");
    let route = next.await;
    assert_eq!((&*route.replica.id, route.reason), ("b", Reason::StoredResponse));
}

#[tokio::test(start_paused = true)]
async fn an_idle_tenant_is_kept_while_it_has_stored_responses_and_engines() {
    let mut site = Site::new(false);
    let first = json!({"model": "m", "input": "hi"});
    for tenant in ["owners", "clients", "neither"] {
        site.register(tenant, "a", &format!("http://{tenant}.invalid:8000"));
        let mut route = site.route_in(tenant, &first, &[], &[]).await.unwrap();
        let ticket = site.router.ticket(&mut route, None, Observer::Gateway);
        match tenant {
            "owners" => ticket.stored_response("r"),
            "clients" => route.assigned.assign_response("r", ClientId(1)),
            _ => {}
        }
    }
    let watched = |site: &Site| {
        let names = site.router.pools().tenants().into_iter().map(|tenant| tenant.name.to_string());
        names.filter(|name| name != "t").collect::<Vec<_>>()
    };
    sleep(700 * SECOND).await;
    assert_eq!(watched(&site), ["clients", "owners"]);
    let next = json!({"model": "m", "input": "more", "previous_response_id": "r"});
    assert_eq!(site.route_in("owners", &next, &[], &[]).await.unwrap().reason, Reason::StoredResponse);

    let id = replica_id("owners", "a");
    let epoch = site.register("owners", "a", "http://owners.invalid:8000");
    site.apply(Command::SilenceEngine(SilentEngine { id: id.clone(), epoch, sequence: 0, since_us: 0 }));
    site.apply(Command::ClearReplicas(vec![id.clone()]));
    assert!(site.index.view().engine(&id).is_none());
    sleep(700 * SECOND).await;
    assert_eq!(watched(&site), ["clients"]);
}

#[tokio::test(start_paused = true)]
async fn a_continuation_waits_for_the_report_of_its_response() {
    let site = Site::with_engines(&["a", "b", "c"]);
    let mut first = site.route_in("t", &json!({"model": "m", "input": "hi"}), &[], &["b"]).await.unwrap();
    let ticket = site.router.ticket(&mut first, None, Observer::Gateway);
    let report = async {
        tokio::time::sleep(SECOND / 20).await;
        ticket.stored_response("r");
    };
    let next = json!({"model": "m", "input": "more", "previous_response_id": "r"});
    let (route, ()) = tokio::join!(site.route(&next), report);
    assert_eq!((&*route.replica.id, route.reason), ("b", Reason::StoredResponse));
}

#[tokio::test(start_paused = true)]
async fn the_engines_of_stored_responses_are_saved_with_the_affinity() {
    let site = Site::with_engines(&["a", "b", "c"]);
    let mut first = site.route_in("t", &json!({"model": "m", "input": "hi"}), &[], &["b"]).await.unwrap();
    site.router.ticket(&mut first, None, Observer::Gateway).stored_response("r");
    let restarted = Site::with_engines(&["a", "b", "c"]);
    let restore = |chunk: Vec<u8>| {
        restarted.router.live().restore_affinity(&chunk, Duration::ZERO);
        Ok(())
    };
    site.router.live().export_affinity(restore).unwrap();
    let route = restarted.route(&json!({"model": "m", "input": "more", "previous_response_id": "r"})).await;
    assert_eq!((&*route.replica.id, route.reason), ("b", Reason::StoredResponse));
}

//! Provokes each cause of computed tokens, and compares the access log and the metrics with what the engines and the
//! client have seen.

use crate::chats::words;
use crate::engine::{CACHE_TOKENS, Engine, MODEL, Program, get, stream};
use crate::ports::reserve_addr;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::prefixd;
use prefixd_harness::options::seeded_rng;
use prefixd_net::metrics_text::samples;
use prefixd_routing::journal::{Cause, RequestRecord};
use prefixd_simulator::engine::{self, Config};
use prefixd_simulator::model::Profile;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// A chat template that moves all system messages to the front.
const TEMPLATE: &str = "{% for m in messages if m.role == 'system' %}{{ m.content }} {% endfor %}\
    {% for m in messages if m.role != 'system' %}{{ m.content }} {% endfor %}";
/// Each has one engine.
const POOLS: [&str; 2] = ["a", "b"];
const USER_AGENT: &str = "agent/1";

/// Nodes in front of two engines. All requests go to the first node.
struct Site {
    cluster: Cluster,
    engine_urls: [String; 2],
    rng: StdRng,
    sent: usize,
    /// Sum of the times to the first token, by the client's clock.
    waited: Duration,
    /// By their true cause: the computed tokens, and those of them that the log gives this cause.
    scores: BTreeMap<Cause, (u32, u32)>,
}

/// A conversation, and the tokens of its latest prompt.
struct Conversation {
    messages: Vec<Value>,
    tokens: u32,
}

impl Site {
    async fn start(nodes: u32, engine_urls: [String; 2]) -> Self {
        let mut cluster = Cluster::new(nodes, &[&format!("--engines=a={},b={}", engine_urls[0], engine_urls[1])]);
        let log_flag = format!("--access-log={}", cluster.root().join("access.jsonl").display());
        cluster.nodes[0].flags.push(log_flag);
        for node in &mut cluster.nodes {
            node.flags.push(format!("--proxy-addr={}:8000", node.host));
        }
        cluster.start().await;
        let (_, rng) = seeded_rng();
        Self { cluster, engine_urls, rng, sent: 0, waited: Duration::ZERO, scores: BTreeMap::new() }
    }

    fn message(&mut self, role: &str, count: usize) -> Value {
        let words: Vec<String> = words(&mut self.rng, count).iter().map(|id| format!("w{id}")).collect();
        json!({"role": role, "content": words.join(" ")})
    }

    /// Sends a chat, and returns its line of the access log.
    async fn send(&mut self, pool: &str, messages: &[Value]) -> RequestRecord {
        let url = format!("http://{}:8000", self.cluster.nodes[0].host);
        let headers = [("x-prefixd-pool", pool), ("user-agent", USER_AGENT)];
        let (answer, _) = tokio::task::block_in_place(|| stream(&url, &headers, &messages.into(), 2)).unwrap();
        self.waited += answer.time_to_first_token;
        let read = async || {
            let log = std::fs::read_to_string(self.cluster.root().join("access.jsonl")).unwrap();
            serde_json::from_str::<RequestRecord>(log.lines().nth(self.sent).unwrap_or_default())
        };
        let record = self.cluster.wait("a line of the access log", read).await;
        assert_eq!(record.cached_tokens, Some(answer.cached_tokens as u32));
        self.sent += 1;
        record
    }

    /// Waits until the index has all events of an engine so far. They keep their order, so a new prompt marks their end.
    /// A pool with one engine doesn't wait for tokens, so only the repeated prompt is looked up in the index.
    async fn wait_for_events(&mut self, engine: usize) {
        for _ in 0..100 {
            let marker = [self.message("user", 170)];
            self.send(POOLS[engine], &marker).await;
            tokio::time::sleep(Duration::from_millis(300)).await;
            if self.send(POOLS[engine], &marker).await.reason.as_deref() == Some("cached_prefix") {
                return;
            }
        }
        panic!("the events of engine {engine} don't arrive\n{}", self.cluster.logs());
    }

    async fn begin(&mut self) -> Conversation {
        let mut chat =
            Conversation { messages: vec![self.message("system", 200), self.message("user", 700)], tokens: 0 };
        self.turn("a", &mut chat, Cause::New).await;
        chat
    }

    /// Adds a turn. Of the computed tokens, those that the previous prompt had too have `cause`, and the others are new.
    async fn turn(&mut self, pool: &str, chat: &mut Conversation, cause: Cause) -> String {
        chat.messages.extend([self.message("assistant", 50), self.message("user", 100)]);
        if cause == Cause::TemplateChange {
            chat.messages.push(self.message("system", 20));
        }
        let record = self.send(pool, &chat.messages).await;
        let prompt_tokens = record.prompt_tokens.unwrap();
        let cached = record.cached_tokens.unwrap();
        let repeated = if cause == Cause::New { 0 } else { chat.tokens.saturating_sub(cached) };
        for (cause, tokens) in [(cause, repeated), (Cause::New, prompt_tokens - cached - repeated)] {
            let logged = record.computed.iter().find(|one| one.cause == cause).map_or(0, |one| one.tokens);
            let (all, right) = self.scores.entry(cause).or_default();
            *all += tokens;
            *right += tokens.min(logged);
        }
        println!("{cause:?}: {}", json!(record));
        chat.tokens = prompt_tokens;
        record.computed[0].detail.clone()
    }

    async fn node_metric(&self, name: &str) -> f64 {
        sum(&format!("http://{}:8080", self.cluster.nodes[0].host), name).await
    }

    /// The computed tokens so far according to the node, and according to the engines.
    async fn computed_tokens(&self) -> [f64; 2] {
        let mut by_engines = 0.0;
        for url in &self.engine_urls {
            by_engines += sum(url, "vllm:prefix_cache_queries_total").await;
            by_engines -= sum(url, "vllm:prefix_cache_hits_total").await;
        }
        [self.node_metric("prefixd_computed_tokens_total").await, by_engines]
    }

    async fn check_causes(&mut self, has_template: bool) {
        self.wait_for_events(0).await;
        self.wait_for_events(1).await;
        let mut moved = self.begin().await;
        self.wait_for_events(0).await;
        let before = self.computed_tokens().await;
        self.turn("b", &mut moved, Cause::OtherEngine).await;

        let mut evicted = self.begin().await;
        self.turn("a", &mut evicted, Cause::New).await;
        let mut changed = self.begin().await;
        for (at, role, count) in [(0, "system", 200), (2, "assistant", 50)] {
            changed.messages[at] = self.message(role, count);
            let detail = self.turn("a", &mut changed, Cause::ClientChange).await;
            assert_eq!(detail, format!("message {} ({role}) differed first", at + 1));
        }
        let mut reminded = self.begin().await;
        if has_template {
            for number in [7, 10] {
                let detail = self.turn("a", &mut reminded, Cause::TemplateChange).await;
                assert_eq!(detail, format!("message {number} (system) was moved to the front"));
            }
        }
        self.begin().await;
        let detail = self.turn("a", &mut evicted, Cause::Evicted).await;
        assert!(detail.contains("last used"), "{detail}");

        let after = self.computed_tokens().await;
        let [by_node, by_engines] = [0, 1].map(|at| after[at] - before[at]);
        println!("computed and rightly explained: {:?}; sum {by_node}, by the engines {by_engines}", self.scores);
        assert!(self.scores.values().all(|(all, right)| *all > 0 && 10 * right >= 9 * all));
        assert!((by_node - by_engines).abs() <= 0.05 * by_engines);
    }
}

/// Sum of all series of a metric.
async fn sum(url: &str, name: &str) -> f64 {
    let page = get(format!("{url}/metrics")).await.unwrap();
    samples(&page).filter(|sample| sample.name == name).map(|sample| sample.value).sum()
}

async fn simulated_engines() -> [String; 2] {
    let addresses = POOLS.map(|_| reserve_addr());
    for addr in addresses {
        let config =
            Config { addr, model: MODEL.into(), profile: Profile::from_rates(CACHE_TOKENS as u64, 100_000, 1_000) };
        tokio::spawn(engine::bind(&config).await.unwrap());
    }
    addresses.map(|address| format!("http://{address}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn computed_tokens_of_simulated_engines_get_their_cause() {
    Site::start(1, simulated_engines().await).await.check_causes(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_name_the_client_that_defeats_the_cache() {
    let mut site = Site::start(3, simulated_engines().await).await;
    site.wait_for_events(0).await;
    let mut chat = site.begin().await;
    for _ in 0..20 {
        chat.messages[0] = site.message("system", 200);
        site.turn("a", &mut chat, Cause::ClientChange).await;
    }
    let is_advice =
        |line: &str| line.starts_with("advice") && line.contains("message 1 (system)") && line.contains(USER_AGENT);
    for node in &site.cluster.nodes[1..] {
        let internal = format!("{}:8081", node.host);
        let has_advice = async || {
            let top = prefixd(&["top", "--internal", &internal]).await.stdout;
            if top.lines().any(is_advice) { Ok(()) } else { Err(top) }
        };
        site.cluster.wait("the advice", has_advice).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --vllm"]
async fn computed_tokens_of_real_vllm_get_their_cause() {
    let folder = tempfile::tempdir().unwrap();
    let mut engines = POOLS.map(|name| Engine::new(Program::Vllm, name, folder.path()));
    for engine in &mut engines {
        // Many CPUs only emulate bfloat16.
        let flags = ["--enable-scale-out", "--dtype=float32", "--enforce-eager", "--chat-template", TEMPLATE];
        engine.flags = flags.map(str::to_owned).into();
        engine.restart();
    }
    for engine in &mut engines {
        engine.wait_ready().await;
    }
    let mut site = Site::start(1, engines.each_ref().map(Engine::url)).await;
    site.check_causes(true).await;

    let count = site.node_metric("gen_ai_server_time_to_first_token_seconds_count").await;
    let seconds = site.node_metric("gen_ai_server_time_to_first_token_seconds_sum").await;
    println!("{count} first tokens took {seconds:.3} s, and {:.3?} by the client's clock", site.waited);
    assert_eq!(count, site.sent as f64);
    assert!((0.9..=1.0).contains(&(seconds / site.waited.as_secs_f64())));
}

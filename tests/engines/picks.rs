//! Chats through Envoy: how much of their prompts the engines have cached compared with perfect routing, how evenly the engines
//! work, and that no chat fails when a node or an engine is killed.

use crate::chats::{Chat, words};
use crate::engine::{ChatError, Engine, Program, ask};
use crate::envoy::{self, Envoy, PICKER_PORT};
use crate::process::{Process, TENANT};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::Durations;
use prefixd_harness::options::seeded_rng;
use prefixd_proto::inferencecache::GetCacheStateRequest;
use prefixd_proto::inferencecache::registered_replica::State;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const SYSTEM_MESSAGES: usize = 4;
const QUESTION_WORDS: usize = 40;
const ANSWER_TOKENS: usize = 8;
const TURNS: usize = 6;
/// Longest time that a client takes for its next turn.
const THINKING_TIME: Duration = Duration::from_millis(600);
/// Speed of the mock engines: slow enough that requests wait for each other.
const MOCK_SPEEDUP: u32 = 1;
/// Enough for all chats.
const CACHE_TOKENS: usize = 120_000;
/// Least share of the hits of perfect routing that the picker must reach.
const MIN_SHARE: f64 = 0.95;

/// Chats that consist mostly of system messages. Both engines soon have these, so the load decides the choice.
const SIMILAR_CHATS: Workload = Workload { clients: 40, system_words: 400, first_question_words: QUESTION_WORDS };
/// Chats that consist mostly of their own words, so that a hit depends on the choice. More clients would saturate a
/// small machine, and the picker would then give up hits for shorter queues.
const DISTINCT_CHATS: Workload = Workload { clients: 12, system_words: 100, first_question_words: 340 };

#[derive(Copy, Clone)]
struct Workload {
    /// Conversations at a time.
    clients: usize,
    system_words: usize,
    first_question_words: usize,
}

/// Three nodes that pick endpoints, two engines, and Envoy.
struct Deployment {
    cluster: Cluster,
    engines: Vec<Engine>,
    sidecars: Vec<Process>,
    envoy: Envoy,
    block_size: usize,
}

impl Deployment {
    async fn start(program: Program) -> Self {
        let mut cluster = Cluster::new(3, &[&format!("--default-tenant={TENANT}")]);
        let models = cluster.root().join("models");
        if program == Program::Mock {
            // The mock engine can't tokenize for others.
            std::fs::create_dir(&models).unwrap();
            std::os::unix::fs::symlink(program.folder().join("model"), models.join(crate::engine::MODEL)).unwrap();
        }
        for node in &mut cluster.nodes {
            node.flags.push(format!("--endpoint-picker-addr={}:{PICKER_PORT}", node.host));
            if program == Program::Mock {
                node.flags.push(format!("--tokenizer-models-dir={}", models.display()));
            }
        }
        let start = |name| Engine::start_with(program, name, cluster.root(), CACHE_TOKENS, MOCK_SPEEDUP);
        let mut engines: Vec<Engine> = ["engine-0", "engine-1"].map(start).into();
        cluster.start().await;
        for engine in &mut engines {
            engine.wait_ready().await;
        }
        let sidecars = engines.iter().map(|engine| Process::sidecar(engine, &cluster)).collect();
        let envoy =
            Envoy::with_picker(envoy::example(), &cluster, &engines.iter().map(Engine::port).collect::<Vec<_>>()).await;
        let deployment = Self { cluster, engines, sidecars, envoy, block_size: program.block_size() };
        deployment.wait_for_engines(2).await;
        deployment
    }

    /// Waits until all running nodes have this number of engines that report.
    async fn wait_for_engines(&self, count: usize) {
        let request = || GetCacheStateRequest { model_id: crate::engine::MODEL.into(), tenant_id: TENANT.into() };
        let attempt = async || {
            for node in self.cluster.nodes.iter().filter(|node| node.is_running()) {
                let state = node.client().get_cache_state(request()).await.map_err(|error| error.to_string())?;
                let replicas = state.into_inner().registered_replicas;
                if replicas.iter().filter(|replica| replica.state() == State::Active).count() != count {
                    return Err(format!("{}: {replicas:?}", node.name));
                }
            }
            Ok(())
        };
        self.cluster.wait("registered engines", attempt).await;
    }

    fn logs(&self) -> String {
        let logs = self.engines.iter().map(Engine::log_tail).chain(self.sidecars.iter().map(Process::log_tail));
        logs.chain([self.envoy.log_tail(), self.cluster.logs()]).collect()
    }
}

/// Prompt tokens of the chats.
#[derive(Clone, Debug, Default)]
struct Figures {
    requests: usize,
    prompt_tokens: usize,
    cached_tokens: usize,
    /// What they share with chats that were answered before, wherever that was.
    shared_tokens: usize,
    first_tokens: Durations,
    /// Answers that ended too early.
    interrupted: usize,
}

impl Figures {
    /// Share of the tokens seen before that were still cached on the engine that got them.
    fn cached_share(&self) -> f64 {
        self.cached_tokens as f64 / self.shared_tokens as f64
    }
}

/// Chats of several clients at a time.
struct Traffic {
    url: String,
    workload: Workload,
    block_size: usize,
    systems: Vec<Vec<u32>>,
    /// Prefixes of all prompts that were answered, in blocks.
    answered: Mutex<HashSet<Vec<u32>>>,
    figures: Mutex<Figures>,
}

impl Traffic {
    fn new(url: String, workload: Workload, deployment: &Deployment, rng: &mut StdRng) -> Arc<Self> {
        Arc::new(Self {
            url,
            workload,
            block_size: deployment.block_size,
            systems: (0..SYSTEM_MESSAGES).map(|_| words(rng, workload.system_words)).collect(),
            answered: Mutex::default(),
            figures: Mutex::default(),
        })
    }

    /// Number of leading tokens that a prompt shares with an answered one: full blocks, without the last token.
    fn shared_tokens(&self, prompt: &[u32]) -> usize {
        let answered = self.answered.lock().unwrap();
        let blocks = (prompt.len() - 1) / self.block_size;
        let known = (1..=blocks).take_while(|blocks| answered.contains(&prompt[..blocks * self.block_size]));
        known.last().unwrap_or(0) * self.block_size
    }

    /// Has conversations until `goes_on` returns false.
    async fn converse(self: Arc<Self>, seed: u64, goes_on: impl Fn() -> bool) {
        let mut rng = StdRng::seed_from_u64(seed);
        while goes_on() {
            let mut chat = Chat::new(self.systems[rng.random_range(..self.systems.len())].clone());
            for turn in 0..TURNS {
                let length = if turn == 0 { self.workload.first_question_words } else { QUESTION_WORDS };
                chat = chat.with(words(&mut rng, length));
                let prompt = chat.token_ids();
                let cacheable = self.shared_tokens(&prompt);
                let answer = match ask(&self.url, &chat, ANSWER_TOKENS).await {
                    Ok(answer) => answer,
                    Err(ChatError::Interrupted(_)) => {
                        self.figures.lock().unwrap().interrupted += 1;
                        break;
                    }
                    Err(error) => panic!("a chat failed: {error}"),
                };
                {
                    let mut figures = self.figures.lock().unwrap();
                    figures.requests += 1;
                    figures.prompt_tokens += prompt.len();
                    figures.cached_tokens += answer.cached_tokens;
                    figures.shared_tokens += cacheable;
                    figures.first_tokens.push(answer.time_to_first_token);
                }
                chat = chat.with_answer(&answer.text);
                tokio::time::sleep(THINKING_TIME.mul_f64(rng.random_range(0.5..1.0))).await;
                let tokens = chat.token_ids();
                let blocks =
                    (1..=tokens.len() / self.block_size).map(|blocks| tokens[..blocks * self.block_size].to_vec());
                self.answered.lock().unwrap().extend(blocks);
            }
        }
    }

    /// Runs all clients until each has had this number of conversations, and returns the figures of these.
    async fn run(self: &Arc<Self>, rng: &mut StdRng, conversations: usize) -> Figures {
        *self.figures.lock().unwrap() = Figures::default();
        let clients = (0..self.workload.clients).map(|_| {
            let left = Mutex::new(conversations);
            let goes_on = move || {
                let mut left = left.lock().unwrap();
                *left = left.wrapping_sub(1);
                *left != usize::MAX
            };
            tokio::spawn(Arc::clone(self).converse(rng.random(), goes_on))
        });
        for client in clients.collect::<Vec<_>>() {
            client.await.unwrap();
        }
        self.figures.lock().unwrap().clone()
    }
}

/// Asserts that the picker finds almost as many cached tokens as perfect routing, and that Envoy alone doesn't.
async fn assert_hits(deployment: &Deployment, rng: &mut StdRng) {
    let mut cached_share = async |url: String, conversations: usize| {
        let traffic = Traffic::new(url, DISTINCT_CHATS, deployment, rng);
        // The first conversations bring the system messages into the caches.
        traffic.run(rng, 1).await;
        traffic.run(rng, conversations).await.cached_share()
    };
    let ports: Vec<u16> = deployment.engines.iter().map(Engine::port).collect();
    let envoy_alone = Envoy::without_picker(envoy::example(), &deployment.cluster, &ports).await;
    let with_picker = cached_share(deployment.envoy.url(), 3).await;
    let without_picker = cached_share(envoy_alone.url(), 1).await;
    // With a single engine, routing is perfect.
    let perfect = cached_share(deployment.engines[0].url(), 1).await;
    println!("cached shares: {with_picker:.3} with the picker, {without_picker:.3} without, {perfect:.3} if perfect");
    assert!(with_picker >= MIN_SHARE * perfect);
    assert!(without_picker < MIN_SHARE * perfect, "these chats don't need the picker");
}

/// Requests that the nodes sent to each engine.
async fn picks(deployment: &Deployment) -> HashMap<String, f64> {
    let mut picks = HashMap::new();
    for node in &deployment.cluster.nodes {
        let page = crate::engine::get(format!("http://{}:8080/metrics", node.host)).await.unwrap();
        for line in page.lines().filter(|line| line.starts_with("prefixd_replica_route_requests_total{")) {
            let (labels, value) = line.rsplit_once(' ').unwrap();
            let replica = labels.split("replica=\"").nth(1).unwrap().split('"').next().unwrap();
            *picks.entry(replica.to_owned()).or_default() += value.parse::<f64>().unwrap();
        }
    }
    picks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an inference engine and Envoy: tests/engines/install.sh, tests/engines/install-envoy.sh"]
async fn envoy_sends_chats_where_their_prefix_is_cached() {
    let program = Program::installed();
    let (_, mut rng) = seeded_rng();
    let mut deployment = Deployment::start(program).await;
    let traffic = Traffic::new(deployment.envoy.url(), SIMILAR_CHATS, &deployment, &mut rng);
    let figures = traffic.run(&mut rng, 4).await;
    let requests = picks(&deployment).await;
    println!(
        "{} chats: {:.1}% of the prompt tokens were cached; first token after {}; requests by engine: {requests:?}",
        figures.requests,
        figures.cached_tokens as f64 / figures.prompt_tokens as f64 * 100.0,
        figures.first_tokens.summary()
    );
    let total: f64 = requests.values().sum();
    assert_eq!(total as usize, figures.requests, "not every request was picked by a node\n{}", deployment.logs());
    let mean = total / 2.0;
    assert!(requests.values().all(|count| (count - mean).abs() <= 0.1 * mean), "{requests:?}");

    assert_hits(&deployment, &mut rng).await;

    // Nodes and an engine are killed under load. No chat may fail, except those whose answer had begun.
    let is_over = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let clients: Vec<_> = (0..SIMILAR_CHATS.clients)
        .map(|_| {
            let is_over = Arc::clone(&is_over);
            let goes_on = move || !is_over.load(std::sync::atomic::Ordering::Relaxed);
            tokio::spawn(Arc::clone(&traffic).converse(rng.random(), goes_on))
        })
        .collect();
    let answers = || traffic.figures.lock().unwrap().requests;
    let wait_for_answers = async |count: usize| {
        let until = answers() + count;
        while answers() < until && !clients.iter().any(|client| client.is_finished()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    wait_for_answers(30).await;
    let leader = deployment.cluster.leader().await;
    let follower = (leader + 1) % 3;
    for node in [follower, leader] {
        println!("killing n{node} after {} answers", answers());
        deployment.cluster.nodes[node].kill();
        wait_for_answers(60).await;
        assert_eq!(traffic.figures.lock().unwrap().interrupted, 0, "node {node}");
        deployment.cluster.nodes[node].start();
        deployment.cluster.wait_ready().await;
    }
    println!("killing an engine after {} answers", answers());
    deployment.engines[0].kill();
    wait_for_answers(60).await;
    is_over.store(true, std::sync::atomic::Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    let interrupted = traffic.figures.lock().unwrap().interrupted;
    println!("{interrupted} answers were interrupted by the end of their engine");
    assert!(interrupted <= SIMILAR_CHATS.clients);
}

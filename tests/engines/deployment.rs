//! Two engines, their sidecars and three nodes; what the nodes say about an engine, and whether it is true.

use crate::chats::{Chat, words};
use crate::engine::{Engine, MODEL, Program};
use crate::process::{Process, TENANT};
use prefixd_harness::cluster::{Cluster, Node, WAIT_LIMIT};
use prefixd_harness::durations::Durations;
use prefixd_proto::inferencecache::{LookupRouteRequest, LookupRouteResponse};
use rand::rngs::StdRng;
use std::time::{Duration, Instant};

/// Time in which an event of an engine must have reached all nodes.
const FRESHNESS_LIMIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time for events that an engine sends after it has answered.
const LATE_EVENTS: Duration = Duration::from_millis(100);

/// All processes of a test.
pub struct Deployment {
    pub cluster: Cluster,
    pub engines: Vec<Engine>,
    pub sidecars: Vec<Process>,
    block_size: usize,
}

/// Result of comparing the index with the engines.
#[derive(Debug, Default)]
pub struct IndexCoverage {
    /// Prompt tokens that the engines had cached.
    pub cached_tokens: usize,
    /// Those of them that the nodes knew.
    pub known_tokens: usize,
    /// Prompt tokens that an engine could have cached, but had not.
    pub missing_tokens: usize,
    /// Times from an engine's answer until all nodes knew what it had stored.
    pub delays: Durations,
}

impl Deployment {
    /// Starts everything and waits until the nodes and the engines are ready.
    pub async fn start(program: Program, flags: &[&str]) -> Self {
        let block_size = program.block_size();
        let block_size_flag = format!("--engine-block-size={block_size}");
        let flags = [flags, &[&block_size_flag]].concat();
        let mut cluster = Cluster::new(3, &flags);
        let engines = ["engine-0", "engine-1"].map(|name| Engine::start(program, name, cluster.root()));
        cluster.start().await;
        let mut deployment = Self { cluster, engines: engines.into(), sidecars: Vec::new(), block_size };
        for engine in &mut deployment.engines {
            engine.wait_ready().await;
        }
        let start_sidecar = |engine| Process::sidecar(engine, &deployment.cluster);
        deployment.sidecars = deployment.engines.iter().map(start_sidecar).collect();
        deployment
    }

    /// Compares what each running node says about an engine's cache with what the engine says, for each of these chats.
    /// Fails if a node names tokens that the engine doesn't have.
    pub async fn compare(&self, engine: usize, chats: &[Chat], rng: &mut StdRng, result: &mut IndexCoverage) {
        // Events keep their order. When the nodes know this new prompt, they know all earlier events too. It is long enough
        // for the default of `--minimum-matched-tokens`.
        let marker = Chat::new(words(rng, 5 * self.block_size));
        self.ask_and_wait(engine, &marker, result).await;
        for chat in chats {
            // Some engines announce what they evicted for a prompt after the prompt itself.
            tokio::time::sleep(LATE_EVENTS).await;
            let mut known = Vec::new();
            for node in self.running_nodes() {
                known.push((&node.name, self.known_tokens(node, engine, chat).await));
            }
            // The engine stores what it didn't have, and may evict something else for it.
            let cached = self.ask_and_wait(engine, chat, result).await;
            for (node, known) in known {
                assert!(
                    known <= cached,
                    "{node} says that {} has {known} tokens of a prompt, but it has only {cached}\n{}",
                    self.engines[engine].name,
                    self.logs()
                );
                result.cached_tokens += cached;
                result.known_tokens += known;
                result.missing_tokens += self.cacheable_tokens(chat) - cached;
            }
        }
    }

    /// Sends a chat request, and waits until all running nodes know that the engine has the prompt. Returns the number of
    /// tokens that were cached before.
    async fn ask_and_wait(&self, engine: usize, chat: &Chat, result: &mut IndexCoverage) -> usize {
        let answer = self.engines[engine].ask(chat, 1).await;
        let answered = Instant::now();
        for node in self.running_nodes() {
            loop {
                let known = self.known_tokens(node, engine, chat).await;
                if known == self.cacheable_tokens(chat) {
                    break;
                }
                assert!(
                    answered.elapsed() < WAIT_LIMIT,
                    "{} still knows only {known} of {} tokens that {} has cached\n{}",
                    node.name,
                    self.cacheable_tokens(chat),
                    self.engines[engine].name,
                    self.logs()
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        result.delays.push(answered.elapsed());
        answer.cached_tokens
    }

    /// Number of leading tokens of a prompt that an engine has, according to a node.
    pub async fn known_tokens(&self, node: &Node, engine: usize, chat: &Chat) -> usize {
        let answer = lookup(node, chat).await;
        let score = answer.replica_scores.iter().find(|score| score.replica_id == self.engines[engine].name);
        let matched = score.filter(|_| answer.reason_code == "PREFIX_MATCH").map_or(0, |score| score.matched_tokens);
        usize::try_from(matched).unwrap().min(self.cacheable_tokens(chat))
    }

    /// The most tokens of a prompt that an engine can find in its cache: full blocks, without the last token.
    fn cacheable_tokens(&self, chat: &Chat) -> usize {
        (chat.token_ids().len() - 1) / self.block_size * self.block_size
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().filter(|node| node.is_running())
    }

    /// The last lines of all logs, for the message of a failure.
    pub fn logs(&self) -> String {
        let engines = self.engines.iter().map(Engine::log_tail);
        engines.chain(self.sidecars.iter().map(Process::log_tail)).chain([self.cluster.logs()]).collect()
    }
}

impl IndexCoverage {
    /// Asserts that the nodes knew at least 99% of what was cached, and in time.
    pub fn assert_good(&self, step: &str) {
        let share = self.known_tokens as f64 / self.cached_tokens.max(1) as f64;
        println!(
            "{step}: the nodes knew {:.2}% of {} cached tokens, {} were not cached; new ones were known after {}",
            share * 100.0,
            self.cached_tokens,
            self.missing_tokens,
            self.delays.summary()
        );
        assert!(self.cached_tokens > 0 && self.missing_tokens > 0, "{step}: the prompts don't show a difference");
        assert!(share >= 0.99, "{step}: the nodes knew only {share:.3} of the cached tokens");
        // Single ones may take longer on a busy machine.
        let median = self.delays.percentile(50.0);
        assert!(median < FRESHNESS_LIMIT, "{step}: events took {median:?} to reach all nodes");
    }
}

/// Asks a node where to send a chat.
pub async fn lookup(node: &Node, chat: &Chat) -> LookupRouteResponse {
    let request = LookupRouteRequest {
        model_id: MODEL.into(),
        tenant_id: TENANT.into(),
        hash_scheme: "vllm".into(),
        token_ids: chat.token_ids(),
        ..LookupRouteRequest::default()
    };
    node.client().lookup_route(request).await.unwrap().into_inner()
}

//! Compares the index with the caches of simulated engines, after accidents of producers, engines and nodes in random
//! order. docs/index/benchmarks.md has the results of the first test.
//!
//! - *Recall* is the found share of the cached blocks of conversations that have continued since the accident.
//! - *Excess* is the share of the found blocks that the engine doesn't hold, in all conversations.

mod engine;
mod slow_peer;

use engine::{BLOCK_TOKENS, Engine, hashes};
use prefixd_client::{Client, ClientConfig};
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_harness::command_line::{ctl, prefixd};
use prefixd_harness::http::metric;
use prefixd_harness::options::{rounds, seeded_rng};
use prefixd_index::fingerprint;
use prefixd_proto::inferencecache::LookupRouteRequest;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::fmt;

const MIN_RECALL: f64 = 0.98;
const MAX_EXCESS: f64 = 0.002;
/// Turns between an accident and the measurement, and turns that are measured.
const TURNS: usize = 45;
/// Number of the latest conversations that can continue, and that are checked for excess.
const ACTIVE_CONVERSATIONS: usize = 30;
const CHECKED_CONVERSATIONS: usize = 100;
const SYSTEM_PROMPTS: [[u32; 4 * BLOCK_TOKENS]; 2] = [[1; _], [2; _]];

#[derive(Copy, Clone, Debug)]
enum Accident {
    ProducersRestart,
    EventsAreLost,
    EnginesRestart,
    EntriesAreDropped,
    LeaderIsKilled,
    IndexIsWiped,
}

struct Conversation {
    engine: usize,
    prompt: Vec<u32>,
    /// True if a turn was looked up and computed during the measurement.
    is_proven: bool,
}

/// Counts of blocks.
#[derive(Debug, Default)]
struct Accuracy {
    proven: usize,
    recalled: usize,
    found: usize,
    excess: usize,
}

impl Accuracy {
    fn recall(&self) -> f64 {
        self.recalled as f64 / self.proven as f64
    }

    fn excess(&self) -> f64 {
        self.excess as f64 / self.found as f64
    }

    fn is_acceptable(&self) -> bool {
        self.recall() >= MIN_RECALL && self.excess() <= MAX_EXCESS
    }
}

impl fmt::Display for Accuracy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1}% | {:.2}%", 100.0 * self.recall(), 100.0 * self.excess())
    }
}

/// A gateway, its conversations and its engines.
struct Fleet {
    servers: String,
    gateway: Client,
    /// Makes dry runs, which don't help the index.
    observer: Client,
    engines: Vec<Engine>,
    conversations: Vec<Conversation>,
    rng: StdRng,
}

fn by_tokens(prompt: &[u32]) -> LookupRouteRequest {
    LookupRouteRequest {
        tenant_id: "default".into(),
        model_id: "m".into(),
        hash_scheme: "vllm".into(),
        token_ids: prompt.into(),
        ..Default::default()
    }
}

fn by_hashes(prompt: &[u32]) -> LookupRouteRequest {
    let block_hashes: Vec<_> =
        hashes(prompt).into_iter().map(|hash| fingerprint::to_bytes(hash).to_vec().into()).collect();
    let block_token_counts = vec![BLOCK_TOKENS as i32; block_hashes.len()];
    LookupRouteRequest { block_hashes, block_token_counts, ..by_tokens(&[]) }
}

impl Fleet {
    /// Creates engines whose caches are warm, and unknown to the index. All clients use only the first `nodes` nodes.
    async fn warm(cluster: &Cluster, nodes: usize) -> Self {
        let servers: Vec<String> = cluster.nodes[..nodes].iter().map(|node| format!("{}:9090", node.host)).collect();
        let config =
            ClientConfig { read_deadline: WAIT_LIMIT, write_deadline: WAIT_LIMIT, ..ClientConfig::new(&servers) };
        let gateway = Client::new(config.clone()).unwrap();
        let observer = Client::new(ClientConfig { is_dry_run: true, ..config }).unwrap();
        let engines = vec![
            Engine::with_sidecar("e0", &gateway).await,
            Engine::with_sidecar("e1", &gateway).await,
            Engine::with_contract("e2", &gateway),
        ];
        let (_, rng) = seeded_rng();
        let mut fleet = Self { servers: servers.join(","), gateway, observer, engines, conversations: Vec::new(), rng };
        fleet.lose_events().await;
        fleet
    }

    fn text(&mut self) -> Vec<u32> {
        let blocks = self.rng.random_range(1..=4);
        (0..blocks * BLOCK_TOKENS).map(|_| self.rng.random()).collect()
    }

    /// Adds a text to a conversation, and sends the prompt to its engine.
    async fn turn(&mut self, conversation: usize, text: &[u32], is_looked_up: bool) {
        let conversation = &mut self.conversations[conversation];
        conversation.prompt.extend(text);
        conversation.is_proven = is_looked_up;
        if is_looked_up {
            let request = if self.rng.random() { by_tokens } else { by_hashes };
            self.gateway.lookup(request(&conversation.prompt)).await.unwrap();
        }
        self.engines[conversation.engine].compute(&conversation.prompt).await;
    }

    async fn begin(&mut self, engine: usize, system: usize, text: &[u32], is_looked_up: bool) {
        self.conversations.push(Conversation { engine, prompt: SYSTEM_PROMPTS[system].into(), is_proven: false });
        self.turn(self.conversations.len() - 1, text, is_looked_up).await;
    }

    /// Sends one document after both system prompts, of which only the first is looked up. Then plays random turns, of
    /// which a tenth bypass the gateway.
    async fn play(&mut self) {
        let document = self.text();
        self.begin(0, 0, &document, true).await;
        self.begin(1, 1, &document, false).await;
        for turn in 0..TURNS {
            let text = self.text();
            let is_looked_up = self.rng.random_bool(0.9);
            let count = self.conversations.len();
            if turn % 2 == 0 {
                self.begin(turn / 2 % self.engines.len(), turn / 2 % SYSTEM_PROMPTS.len(), &text, is_looked_up).await;
            } else {
                let conversation = self.rng.random_range(count.saturating_sub(ACTIVE_CONVERSATIONS)..count);
                self.turn(conversation, &text, is_looked_up).await;
            }
        }
    }

    async fn lose_events(&mut self) {
        self.set_event_loss(true);
        self.play().await;
        self.set_event_loss(false);
    }

    fn set_event_loss(&mut self, loses_events: bool) {
        for engine in &mut self.engines {
            engine.loses_events = loses_events;
        }
    }

    async fn suffer(&mut self, accident: Accident, cluster: &mut Cluster) {
        match accident {
            Accident::ProducersRestart => {
                for engine in &mut self.engines {
                    engine.restart_sidecar(&self.servers);
                }
            }
            Accident::EventsAreLost => self.lose_events().await,
            Accident::EnginesRestart => {
                for engine in &mut self.engines {
                    engine.restart().await;
                }
            }
            Accident::EntriesAreDropped => {
                for engine in &self.engines {
                    engine.clear_entries().await;
                }
            }
            Accident::LeaderIsKilled => cluster.nodes[cluster.leader().await].kill(),
            Accident::IndexIsWiped => {
                cluster.kill_all();
                for node in &cluster.nodes {
                    node.delete_data();
                }
            }
        }
        cluster.start().await;
        self.wait_for_producers(cluster).await;
    }

    /// Waits until each producer has reported a new prompt without a system prompt. The prompt is repeated, because an
    /// engine drops its events until a subscriber has connected.
    async fn wait_for_producers(&mut self, cluster: &Cluster) {
        for engine in 0..self.engines.len() {
            let prompt = self.text();
            let is_reported = async || {
                if self.found_blocks(&prompt).await.contains_key(self.engines[engine].name) {
                    return Ok(());
                }
                self.engines[engine].recompute(&prompt).await;
                Err("no hint")
            };
            cluster.wait("a new prompt", is_reported).await;
        }
    }

    /// The blocks of a prompt that a lookup finds, by replica.
    async fn found_blocks(&self, prompt: &[u32]) -> BTreeMap<String, usize> {
        let scores = self.observer.lookup(by_hashes(prompt)).await.unwrap().message.replica_scores;
        let matches = scores.into_iter().filter(|score| score.matched_tokens > 0);
        matches.map(|score| (score.replica_id, score.matched_tokens as usize / BLOCK_TOKENS)).collect()
    }

    /// Returns the accuracy for the engines with a sidecar, and for the others.
    async fn measure(&self) -> [Accuracy; 2] {
        let mut with_sidecar = Accuracy::default();
        let mut with_contract = Accuracy::default();
        for conversation in self.conversations.iter().rev().take(CHECKED_CONVERSATIONS) {
            let found = self.found_blocks(&conversation.prompt).await;
            for (number, engine) in self.engines.iter().enumerate() {
                let accuracy = if engine.has_sidecar() { &mut with_sidecar } else { &mut with_contract };
                let found = found.get(engine.name).copied().unwrap_or(0);
                let cached = engine.cached_blocks(&conversation.prompt);
                accuracy.found += found;
                accuracy.excess += found.saturating_sub(cached);
                if conversation.is_proven && conversation.engine == number {
                    accuracy.proven += cached;
                    accuracy.recalled += found.min(cached);
                }
            }
        }
        [with_sidecar, with_contract]
    }

    /// Plays traffic, and waits without further traffic until the index is accurate. Prints a row of the table.
    async fn assert_heals(&mut self, cluster: &Cluster, accident: &str) {
        self.play().await;
        self.wait_for_producers(cluster).await;
        for conversation in &mut self.conversations {
            conversation.is_proven = false;
        }
        self.play().await;
        self.wait_for_producers(cluster).await;
        let is_accurate = async || {
            let measured = self.measure().await;
            if measured.iter().all(Accuracy::is_acceptable) { Ok(measured) } else { Err(format!("{measured:?}")) }
        };
        let [with_sidecar, with_contract] = cluster.wait(&format!("accuracy after {accident}"), is_accurate).await;
        println!("| {accident} | {with_sidecar} | {with_contract} |");
    }
}

/// Starts three nodes that return every match.
async fn start_cluster(match_rule: &str) -> Cluster {
    let flags = ["--minimum-matched-tokens=0", "--routing-floor-score=0", "--match-rule", match_rule];
    let mut cluster = Cluster::new(3, &flags);
    cluster.start().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_index_agrees_with_the_engines_after_any_accident() {
    use Accident::*;
    let mut cluster = start_cluster("deepest-block").await;
    let mut fleet = Fleet::warm(&cluster, 3).await;
    fleet.suffer(ProducersRestart, &mut cluster).await;
    fleet.assert_heals(&cluster, "StartBesideWarmEngines").await;
    let mut accidents =
        [ProducersRestart, EventsAreLost, EnginesRestart, EntriesAreDropped, LeaderIsKilled, IndexIsWiped];
    for _ in 0..rounds(1, 20) {
        accidents.shuffle(&mut fleet.rng);
        for accident in accidents {
            fleet.suffer(accident, &mut cluster).await;
            fleet.assert_heals(&cluster, &format!("{accident:?}")).await;
        }
    }
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_says_what_the_index_lacks() {
    let mut cluster = start_cluster("leading-run").await;
    let mut fleet = Fleet::warm(&cluster, 1).await;
    fleet.suffer(Accident::ProducersRestart, &mut cluster).await;
    let has_both_findings = async || {
        let text = fleet.text();
        fleet.begin(0, 0, &text, false).await;
        let text = fleet.text();
        fleet.begin(2, 0, &text, true).await;
        fleet.turn(fleet.conversations.len() - 1, &text, true).await;
        let status = ctl(&cluster, 2, &["status"]).await.text();
        let parts = ["% on replica \"e0\"", "most often for replica \"e2\"", "--match-rule deepest-block"];
        if parts.iter().all(|part| status.contains(part)) { Ok(()) } else { Err(status) }
    };
    cluster.wait("findings on a node without clients", has_both_findings).await;
    assert!(metric(&cluster.nodes[0], r#"prefixd_lookup_samples_total{result="gap"}"#).await >= 10.0);
    assert!(metric(&cluster.nodes[2], r#"prefixd_replica_unplaced_blocks_ratio{model="m",replica="e0"}"#).await > 0.0);

    let tokens: Vec<String> = fleet.conversations.last().unwrap().prompt.iter().map(u32::to_string).collect();
    let lookup = ["lookup", "--explain", "--server", &fleet.servers, "--model=m", "--tokens", &tokens.join(",")];
    let explanation = prefixd(&lookup).await.text();
    assert!(explanation.contains("\"e2\" holds block") && explanation.contains("deepest-block"), "{explanation}");
}

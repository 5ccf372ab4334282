//! Compares the index with the caches of simulated engines, after accidents of producers, engines and nodes in random
//! order. docs/contributing/reliability.md has the results of the first test.
//!
//! - *Recall* is the found share of the cached blocks, in all conversations or in those that have continued.
//! - *Excess* is the share of the found blocks that the engine doesn't hold, in all conversations.

mod cache;
mod engine;
mod slow_peer;

use engine::{BLOCK_TOKENS, Delivery, Engine, Kind, hashes};
use futures::{StreamExt, stream};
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
use std::collections::{BTreeMap, BTreeSet};

const MIN_RECALL: f64 = 0.98;
const MAX_EXCESS: f64 = 0.002;
/// Turns between an accident and the measurement, and turns that are measured.
const TURNS: usize = 55;
/// Number of the latest conversations that can continue.
const ACTIVE_CONVERSATIONS: usize = 30;
/// Number of the latest conversations that are measured. Only a run with several rounds of accidents has more.
const CHECKED_CONVERSATIONS: usize = 500;
/// Blocks that an engine keeps under memory pressure: fewer than it stores between an accident and the measurement.
const BLOCKS_UNDER_PRESSURE: usize = 40;
const CONCURRENT_LOOKUPS: usize = 16;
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
    has_continued: bool,
}

/// A part of some blocks.
#[derive(Debug, Default)]
struct Share {
    part: usize,
    total: usize,
}

impl Share {
    fn add(&mut self, part: usize, total: usize) {
        self.part += part;
        self.total += total;
    }

    /// NaN without any block, which meets no limit.
    fn ratio(&self) -> f64 {
        self.part as f64 / self.total as f64
    }
}

#[derive(Debug, Default)]
struct Accuracy {
    continued_recall: Share,
    recall: Share,
    /// Cached blocks of system prompts in use that a new conversation wouldn't find. Only sidecars recover them.
    missing_system_blocks: usize,
    excess: Share,
    /// The excess without the matches that end at one of [`Engine::lost_evictions`].
    avoidable_excess: Share,
}

impl Accuracy {
    fn has_little_excess(&self) -> bool {
        self.avoidable_excess.ratio() <= MAX_EXCESS
    }

    fn has_healed(&self) -> bool {
        self.continued_recall.ratio() >= MIN_RECALL && self.missing_system_blocks == 0 && self.has_little_excess()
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
    /// The engine and the system prompt of each first turn that was looked up during the measurement.
    first_turns: BTreeSet<(usize, usize)>,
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
            Engine::new("e0", Kind::Dense, &gateway).await,
            Engine::new("e1", Kind::Dense, &gateway).await,
            Engine::new("e2", Kind::Unregistered, &gateway).await,
            Engine::new("e3", Kind::Window, &gateway).await,
            Engine::new("e4", Kind::Linear, &gateway).await,
        ];
        let (_, rng) = seeded_rng();
        let mut fleet = Self {
            servers: servers.join(","),
            gateway,
            observer,
            engines,
            conversations: Vec::new(),
            first_turns: BTreeSet::new(),
            rng,
        };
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
        conversation.has_continued = is_looked_up;
        if is_looked_up {
            let request = if self.rng.random() { by_tokens } else { by_hashes };
            self.gateway.lookup(request(&conversation.prompt)).await.unwrap();
        }
        self.engines[conversation.engine].compute(&conversation.prompt).await;
    }

    async fn begin(&mut self, engine: usize, system: usize, text: &[u32], is_looked_up: bool) {
        if is_looked_up {
            self.first_turns.insert((engine, system));
        }
        self.conversations.push(Conversation { engine, prompt: SYSTEM_PROMPTS[system].into(), has_continued: false });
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
                let engine = turn / 2 % self.engines.len();
                let system = turn / 2 / self.engines.len() % SYSTEM_PROMPTS.len();
                self.begin(engine, system, &text, is_looked_up).await;
            } else {
                let conversation = self.rng.random_range(count.saturating_sub(ACTIVE_CONVERSATIONS)..count);
                self.turn(conversation, &text, is_looked_up).await;
            }
        }
    }

    async fn lose_events(&mut self) {
        self.set_delivery(Delivery::Lost);
        self.play().await;
        self.shrink_caches().await;
        self.set_delivery(Delivery::Complete);
    }

    fn set_delivery(&mut self, delivery: Delivery) {
        for engine in &mut self.engines {
            engine.delivery = delivery;
        }
    }

    async fn shrink_caches(&mut self) {
        for engine in &mut self.engines {
            engine.shrink_to(BLOCKS_UNDER_PRESSURE).await;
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

    async fn measure(&self) -> BTreeMap<Kind, Accuracy> {
        let mut measured = BTreeMap::<Kind, Accuracy>::new();
        let conversations = self.conversations.iter().rev().take(CHECKED_CONVERSATIONS);
        let lookups = conversations.clone().map(|conversation| self.found_blocks(&conversation.prompt));
        let matches: Vec<_> = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).collect().await;
        for (conversation, found) in conversations.zip(matches) {
            let hashes = hashes(&conversation.prompt);
            for (number, engine) in self.engines.iter().enumerate() {
                let accuracy = measured.entry(engine.kind).or_default();
                let found = found.get(engine.name).copied().unwrap_or(0);
                let cached = engine.cached_blocks(&conversation.prompt);
                let excess = found.saturating_sub(cached);
                if conversation.engine == number {
                    accuracy.recall.add(found.min(cached), cached);
                    if conversation.has_continued {
                        accuracy.continued_recall.add(found.min(cached), cached);
                    }
                } else if excess == 0 {
                    // The system prompts on the other engines would dilute the excess.
                    continue;
                }
                accuracy.excess.add(excess, found);
                if hashes[..found].last().is_none_or(|hash| !engine.lost_evictions.contains(hash)) {
                    accuracy.avoidable_excess.add(excess, found);
                }
            }
        }
        for &(engine, system) in &self.first_turns {
            let engine = &self.engines[engine];
            if engine.kind != Kind::Unregistered {
                let found = self.found_blocks(&SYSTEM_PROMPTS[system]).await.remove(engine.name).unwrap_or(0);
                let cached = engine.cached_blocks(&SYSTEM_PROMPTS[system]);
                measured.entry(engine.kind).or_default().missing_system_blocks += cached.saturating_sub(found);
            }
        }
        measured
    }

    /// Waits, while no conversation continues, until each kind of engine meets a condition.
    async fn wait_for(
        &mut self,
        cluster: &Cluster,
        what: &str,
        meets: fn(&Accuracy) -> bool,
    ) -> BTreeMap<Kind, Accuracy> {
        self.wait_for_producers(cluster).await;
        let attempt = async || {
            let measured = self.measure().await;
            if measured.values().all(meets) { Ok(measured) } else { Err(format!("{measured:?}")) }
        };
        cluster.wait(what, attempt).await
    }

    /// Plays traffic, and waits until the index is accurate. Most accidents remove the old entries, so the excess is
    /// measured again after the eviction of newer blocks.
    async fn assert_heals(&mut self, cluster: &Cluster, accident: &str) {
        self.play().await;
        self.wait_for_producers(cluster).await;
        self.first_turns.clear();
        for conversation in &mut self.conversations {
            conversation.has_continued = false;
        }
        self.play().await;
        let healed = self.wait_for(cluster, &format!("accuracy after {accident}"), Accuracy::has_healed).await;
        self.shrink_caches().await;
        let shrunk = self.wait_for(cluster, &format!("evictions after {accident}"), Accuracy::has_little_excess).await;
        for (kind, accuracy) in healed {
            let continued = 100.0 * accuracy.continued_recall.ratio();
            let all = 100.0 * accuracy.recall.ratio();
            let excess = 100.0 * accuracy.excess.ratio().max(shrunk[&kind].excess.ratio());
            println!(
                "{accident}, {kind:?}: recall {continued:.1}% of continued, {all:.1}% of all; excess {excess:.2}%"
            );
        }
    }

    /// The control: without evictions, each kind of engine must exceed the limit.
    async fn assert_needs_evictions(&mut self, cluster: &Cluster) {
        self.set_delivery(Delivery::WithoutEvictions);
        self.play().await;
        self.shrink_caches().await;
        self.wait_for_producers(cluster).await;
        for (kind, accuracy) in self.measure().await {
            println!("EvictionsAreWithheld, {kind:?}: excess {:.2}%", 100.0 * accuracy.excess.ratio());
            assert!(accuracy.avoidable_excess.ratio() > MAX_EXCESS, "{kind:?}: {accuracy:?}");
        }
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
    fleet.assert_needs_evictions(&cluster).await;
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
        let parts = ["\"e0\" (", "most often for replica \"e2\"", "--match-rule deepest-block"];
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

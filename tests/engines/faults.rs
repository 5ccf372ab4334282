//! The index follows the engines through evictions, resets, and kills of engines, sidecars and nodes.

use crate::chats::{Chat, ChatSource};
use crate::deployment::{Deployment, IndexCoverage};
use crate::engine::{Engine, Program};
use futures::future::join_all;
use prefixd_harness::cluster::WAIT_LIMIT;
use prefixd_harness::options::{rounds, seeded_rng};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use std::time::{Duration, Instant};

/// `--replica-timeout` of the nodes.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which the sidecar of an engine that ended says so, with room for a busy machine.
const LEAVE_LIMIT: Duration = Duration::from_secs(10);
const ANSWER_TOKENS: usize = 20;
const CONCURRENT_REQUESTS: usize = 4;
/// Compared chats of each engine after each step.
const COMPARED_CHATS: usize = 12;
/// More than an engine has room for.
const RECENT_CHATS: usize = 60;

/// Chats with both engines.
struct Traffic {
    rng: StdRng,
    source: ChatSource,
    /// What each engine was asked, the oldest first.
    asked: Vec<Vec<Chat>>,
}

impl Traffic {
    /// Sends chat requests, several at a time.
    async fn send(&mut self, engines: &[Engine], requests: usize) {
        for _ in 0..requests / CONCURRENT_REQUESTS {
            let chats: Vec<Chat> = (0..CONCURRENT_REQUESTS).map(|_| self.source.next(&mut self.rng)).collect();
            let requests =
                chats.iter().zip(engines.iter().cycle()).map(|(chat, engine)| engine.ask(chat, ANSWER_TOKENS));
            let answers = join_all(requests).await;
            for (i, (chat, answer)) in chats.into_iter().zip(answers).enumerate() {
                self.asked[i % engines.len()].push(chat.clone());
                self.source.answered(chat, &answer.text);
            }
        }
    }

    /// Chats that an engine may have cached, and some that were sent to another one.
    fn samples(&mut self, engine: usize) -> Vec<Chat> {
        let recent = |engine: usize| &self.asked[engine][self.asked[engine].len().saturating_sub(RECENT_CHATS)..];
        let newest = self.asked[engine].iter().rev().take(COMPARED_CHATS / 3);
        let older = recent(engine).sample(&mut self.rng, COMPARED_CHATS / 3);
        let mut chats: Vec<Chat> = newest.chain(older).cloned().collect();
        chats.extend(recent((engine + 1) % self.asked.len()).sample(&mut self.rng, COMPARED_CHATS / 3).cloned());
        chats.shuffle(&mut self.rng);
        chats
    }

    /// A moment while requests are in flight.
    fn moment(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(0..100))
    }
}

struct Scenario {
    deployment: Deployment,
    traffic: Traffic,
}

impl Scenario {
    async fn chat(&mut self, requests: usize) {
        self.traffic.send(&self.deployment.engines, requests).await;
    }

    /// Compares the index with both engines.
    async fn compare(&mut self, step: &str) {
        let mut result = IndexCoverage::default();
        for engine in 0..self.deployment.engines.len() {
            let chats = self.traffic.samples(engine);
            self.deployment.compare(engine, &chats, &mut self.traffic.rng, &mut result).await;
        }
        result.assert_good(step);
    }

    async fn restart_engine(&mut self, engine: usize) {
        let engine = &mut self.deployment.engines[engine];
        engine.kill();
        engine.restart();
        engine.wait_ready().await;
    }

    /// Waits until no node recommends an engine, and returns how long that took.
    async fn wait_without_hints(&self, engine: usize) -> Duration {
        let began = Instant::now();
        let chat = self.traffic.asked[engine].last().unwrap();
        for node in &self.deployment.cluster.nodes {
            while self.deployment.known_tokens(node, engine, chat).await > 0 {
                let logs = || self.deployment.logs();
                assert!(began.elapsed() < WAIT_LIMIT, "{} still recommends engine-{engine}\n{}", node.name, logs());
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        began.elapsed()
    }

    async fn engine_faults(&mut self) {
        if self.deployment.engines[0].reset_cache().await {
            self.compare("after a cache reset").await;
        }

        self.deployment.engines[0].kill();
        let elapsed = self.wait_without_hints(0).await;
        println!("hints ended {elapsed:?} after the engine was killed");
        assert!(elapsed < LEAVE_LIMIT, "hints ended only {elapsed:?} after the engine was killed");
        self.deployment.engines[0].restart();
        self.deployment.engines[0].wait_ready().await;
        self.compare("after a restart of an engine").await;

        // When the sidecar continues, the new engine has sent more events than the old one.
        self.deployment.sidecars[0].pause();
        self.restart_engine(0).await;
        self.chat(80).await;
        self.deployment.sidecars[0].resume();
        self.compare("after a restart that the sidecar didn't see").await;
    }

    async fn sidecar_faults(&mut self) {
        let Self { deployment, traffic } = self;
        let (moment, sidecar) = (traffic.moment(), &mut deployment.sidecars[1]);
        let kill = async {
            tokio::time::sleep(moment).await;
            sidecar.kill();
        };
        tokio::join!(traffic.send(&deployment.engines, 40), kill);
        deployment.sidecars[1].start();
        self.compare("after a restart of a sidecar").await;

        self.deployment.sidecars[1].kill();
        self.restart_engine(1).await;
        self.chat(8).await;
        self.deployment.sidecars[1].start();
        self.compare("after a restart of an engine and its sidecar").await;

        self.deployment.sidecars[0].kill();
        let elapsed = self.wait_without_hints(0).await;
        println!("hints ended {elapsed:?} after the sidecar was killed");
        assert!(elapsed < 2 * REPLICA_TIMEOUT, "hints ended only {elapsed:?} after the sidecar was killed");
        self.deployment.sidecars[0].start();
        self.compare("after a silent replica").await;
    }

    async fn node_faults(&mut self) {
        let leader = self.deployment.cluster.leader().await;
        let Self { deployment, traffic } = self;
        let (moment, node) = (traffic.moment(), &deployment.cluster.nodes[leader]);
        let kill = async {
            tokio::time::sleep(moment).await;
            node.kill();
        };
        tokio::join!(traffic.send(&deployment.engines, 40), kill);
        deployment.cluster.leader().await;
        self.compare("without the old leader").await;
        self.deployment.cluster.start().await;

        self.deployment.cluster.kill_all();
        self.chat(40).await;
        self.deployment.cluster.start().await;
        self.compare("after a restart of all nodes").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an inference engine: tests/engines/install.sh"]
async fn the_index_follows_the_engines() {
    let program = Program::installed();
    let (_, mut rng) = seeded_rng();
    let timeout = format!("--replica-timeout={}s", REPLICA_TIMEOUT.as_secs());
    // All that an engine has is found, however little it is.
    let flags = ["--minimum-matched-tokens=0", "--routing-floor-score=0", &timeout];
    let deployment = Deployment::start(program, &flags).await;
    let source = ChatSource::new(&mut rng, 6, 150);
    let asked = vec![Vec::new(); deployment.engines.len()];
    let mut scenario = Scenario { deployment, traffic: Traffic { rng, source, asked } };

    scenario.chat(20).await;
    scenario.compare("after the first chats").await;
    for _ in 0..rounds(1, 20) {
        scenario.chat(100).await;
        scenario.compare("after evictions").await;
        scenario.engine_faults().await;
        scenario.sidecar_faults().await;
        scenario.node_faults().await;
    }
    scenario.deployment.cluster.assert_digests_equal().await;
    scenario.deployment.cluster.assert_no_panic();
}

//! Nodes that subscribe to the engines of `--engines` themselves. Each engine has one, and what is known of its cache survives
//! the loss of that node and of all nodes, even if the engine can't repeat its old events.

use futures::future::join_all;
use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::http::metric;
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_simulator::engine::events::EventPublisher;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;

/// So many that all belong to one node in one of 20,000 runs.
const ENGINES: u32 = 10;
const BLOCK: u32 = 16;
/// Blocks of one event.
const STEP: u32 = 8;

/// An engine that has one prompt, which grows.
struct Engine {
    number: u32,
    url: String,
    events: EventPublisher,
    blocks: u32,
}

impl Engine {
    async fn start(number: u32) -> Self {
        let events = EventPublisher::bind("tcp://127.0.0.1:0", "tcp://127.0.0.1:0").await.unwrap();
        let [endpoint, replay] = events.ports().map(|port| format!("tcp://*:{port}"));
        let source = json!({"0": {"enable_kv_cache_events": true, "endpoint": endpoint, "replay_endpoint": replay}});
        let stub = StubEngine::with_model("m");
        stub.set_page("/kv_event_sources", source);
        Self { number, url: stub.url(), events, blocks: 0 }
    }

    fn tokens(&self) -> Vec<u32> {
        (0..self.blocks * BLOCK).map(|at| self.number * 10_000 + at).collect()
    }

    /// Stores further blocks. Only a node that knows their parent can report them.
    async fn grow(&mut self) {
        let first = self.blocks;
        self.blocks += STEP;
        let names: Vec<u64> = (first..self.blocks).map(u64::from).collect();
        let tokens = self.tokens().split_off((first * BLOCK) as usize);
        self.events.store(first.checked_sub(1).map(u64::from), &names, &tokens).await;
    }

    /// The running nodes that subscribe to this engine.
    async fn subscribers(&self, cluster: &Cluster) -> Vec<usize> {
        let series = format!("prefixd_sidecar_reporting{{replica=\"{}\"}}", self.url);
        let subscribes = async |node: &Node| node.is_running() && metric(node, &series).await == 1.0;
        let all = join_all(cluster.nodes.iter().map(subscribes)).await;
        (0..all.len()).filter(|at| all[*at]).collect()
    }
}

/// Waits until each engine has one subscriber, and all running nodes know its whole prompt. Returns the subscribers.
async fn wait_subscribed(cluster: &Cluster, engines: &[Engine]) -> Vec<usize> {
    let attempt = async || {
        let mut subscribers = Vec::new();
        for engine in engines {
            match engine.subscribers(cluster).await[..] {
                [one] => subscribers.push(one),
                ref others => return Err(format!("{} has the subscribers {others:?}", engine.url)),
            }
            let [tenant_id, model_id, hash_scheme] = ["default", "m", "vllm"].map(str::to_owned);
            let request = LookupRouteRequest {
                tenant_id,
                model_id,
                hash_scheme,
                token_ids: engine.tokens(),
                ..Default::default()
            };
            for node in cluster.nodes.iter().filter(|node| node.is_running()) {
                let answer = node.client().lookup_route(request.clone()).await.map_err(|error| error.to_string())?;
                let best = answer.into_inner().replica_scores.into_iter().next().unwrap_or_default();
                if (&best.replica_id, best.matched_tokens as u32) != (&engine.url, engine.blocks * BLOCK) {
                    return Err(format!("{} has {best:?} for {}", node.name, engine.url));
                }
            }
        }
        Ok(subscribers)
    };
    cluster.wait("one subscriber for each engine, and all blocks in the index", attempt).await
}

/// Waits until the current and the next subscriber have the blocks of each engine on their disks.
async fn wait_copies(cluster: &Cluster) {
    let files = |node: &Node| {
        let folders = std::fs::read_dir(node.data_dir.join("engines")).into_iter().flatten().flatten();
        let files = folders.flat_map(|folder| std::fs::read_dir(folder.path()).unwrap().flatten());
        files.filter(|file| file.path().extension().is_some_and(|extension| extension == "blocks")).count()
    };
    let attempt = async || match cluster.nodes.iter().map(files).sum::<usize>() {
        count if count >= 2 * ENGINES as usize => Ok(()),
        count => Err(format!("{count} files")),
    };
    cluster.wait("two copies of the blocks of each engine", attempt).await;
}

async fn grow_all(engines: &mut [Engine]) {
    join_all(engines.iter_mut().map(Engine::grow)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_takes_over_with_all_blocks() {
    let mut engines = join_all((0..ENGINES).map(Engine::start)).await;
    grow_all(&mut engines).await;
    grow_all(&mut engines).await;
    let urls: Vec<&str> = engines.iter().map(|engine| &*engine.url).collect();
    let mut cluster = Cluster::new(3, &[&format!("--engines={}", urls.join(","))]);
    cluster.start().await;
    wait_subscribed(&cluster, &engines).await;
    wait_copies(&cluster).await;
    let subscribers = wait_subscribed(&cluster, &engines).await;
    assert!(subscribers.iter().any(|node| *node != subscribers[0]), "one node subscribes to all engines");
    engines.iter_mut().for_each(|engine| engine.events.keep_only_last());

    cluster.nodes[subscribers[0]].kill();
    grow_all(&mut engines).await;
    wait_subscribed(&cluster, &engines).await;

    cluster.nodes[subscribers[0]].start();
    cluster.wait_ready().await;
    let is_back =
        async || Some(engines[0].subscribers(&cluster).await).filter(|now| *now == [subscribers[0]]).ok_or("not yet");
    cluster.wait("the first node to subscribe to its engine again", is_back).await;
    grow_all(&mut engines).await;
    wait_subscribed(&cluster, &engines).await;

    cluster.kill_all();
    grow_all(&mut engines).await;
    cluster.start().await;
    wait_subscribed(&cluster, &engines).await;
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
}

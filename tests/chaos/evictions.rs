//! Many times more entries than the cap and the quotas allow, in LRU tenants, LFU tenants and one that changes its
//! policy, with lookups on every node and kills. Evictions are decided by the log alone, so digests stay equal. Chains
//! that only one node is asked for survive on all nodes, which shows that access counts are replicated.

use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_harness::http::{metric, push_policies};
use prefixd_harness::options::{number, sized};
use prefixd_harness::producer::Availability;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prefixd_proto::inferencecache::{CacheStateUpdate, LookupRouteRequest, PrefixEntry};
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tonic::Code;
use tonic::transport::Channel;

const NODES: usize = 3;
const MAX_ENTRIES: u64 = 20_000;
const QUOTA: u64 = 2_000;
const BLOCKS: u64 = 32;
const BLOCK_TOKENS: i32 = 16;
const CHAINS_PER_UPDATE: u64 = 8;
const UPDATES_PER_CALL: u64 = 8;
/// Tenants whose chains are reported once; the policy of `mixed` changes at every kill.
const TENANTS: [&str; 5] = ["lru", "lfu", "lru-quota", "lfu-quota", "mixed"];
/// Number of the chain of each node that is reported once and looked up all the time, on that node only.
const HOT_CHAIN: u64 = 1 << 40;
/// Of the other chains, one in this many is looked up.
const LOOKUP_INTERVAL: u64 = 64;
const EVICTIONS_BETWEEN_KILLS: u64 = 20_000;

/// State that the producers and gateways share with the test.
#[derive(Clone)]
struct Load {
    available: Availability,
    stop: Arc<AtomicBool>,
    /// By node: number of the next chain that its producer reports.
    next_chain: Arc<Vec<AtomicU64>>,
    /// Acknowledged entries, all different.
    entries: Arc<AtomicU64>,
    /// By node: lookups that found something.
    matches: Arc<Vec<AtomicU64>>,
}

fn policies(mixed: &str) -> serde_json::Value {
    let policy = |namespace: &str, eviction: &str| json!({"namespace": namespace, "eviction": eviction});
    let quota = |tenant: &str| json!({"tenantID": tenant, "maxIndexEntries": QUOTA});
    json!({
        "version": 7,
        "policies": [policy("lfu", "lfu"), policy("lfu-quota", "lfu"), policy("mixed", mixed)],
        "tenants": [quota("lru-quota"), quota("lfu-quota")],
    })
}

fn hashes(tenant: &str, node: usize, chain: u64) -> Vec<bytes::Bytes> {
    let hash = |block| format!("{tenant}/{node}/{chain}/{block}").into();
    (0..BLOCKS).map(hash).collect()
}

fn update(tenant: &str, node: usize, chains: impl Iterator<Item = u64>) -> CacheStateUpdate {
    let entry = |chain| PrefixEntry {
        block_hashes: hashes(tenant, node, chain),
        block_token_counts: vec![BLOCK_TOKENS; BLOCKS as usize],
        ..Default::default()
    };
    CacheStateUpdate {
        replica_id: format!("replica-{node}"),
        model_id: "model".into(),
        tenant_id: tenant.into(),
        hash_scheme: "vllm".into(),
        prefixes: chains.map(entry).collect(),
        ..Default::default()
    }
}

/// Tokens that the best replica matches of a chain that the producer of `reporter` reported; `None` if the lookup
/// fails.
async fn matched_tokens(
    client: &mut InferenceCacheClient<Channel>,
    tenant: &str,
    reporter: usize,
    chain: u64,
) -> Option<i32> {
    let request = LookupRouteRequest {
        model_id: "model".into(),
        tenant_id: tenant.into(),
        hash_scheme: "vllm".into(),
        block_hashes: hashes(tenant, reporter, chain),
        block_token_counts: vec![BLOCK_TOKENS; BLOCKS as usize],
        ..Default::default()
    };
    let answer = client.lookup_route(request).await.ok()?.into_inner();
    Some(answer.replica_scores.first().map_or(0, |score| score.matched_tokens))
}

/// Reports new chains of all tenants to one node.
async fn run_producer(load: Load, mut client: InferenceCacheClient<Channel>, node: usize) {
    let mut chain = 0;
    while !load.stop.load(Ordering::SeqCst) {
        if load.available.run(node).is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        }
        for tenant in TENANTS {
            let updates = (0..UPDATES_PER_CALL).map(|at| {
                let first = chain + at * CHAINS_PER_UPDATE;
                update(tenant, node, first..first + CHAINS_PER_UPDATE)
            });
            let updates: Vec<_> = updates.collect();
            if client.report_cache_state(tokio_stream::iter(updates)).await.is_err() {
                break;
            }
            load.entries.fetch_add(UPDATES_PER_CALL * CHAINS_PER_UPDATE * BLOCKS, Ordering::SeqCst);
        }
        chain += UPDATES_PER_CALL * CHAINS_PER_UPDATE;
        load.next_chain[node].store(chain, Ordering::SeqCst);
    }
}

/// Looks up the node's hot chain and some recent chains of all producers, on one node.
async fn run_gateway(load: Load, mut client: InferenceCacheClient<Channel>, node: usize) {
    for round in 1_usize.. {
        if load.stop.load(Ordering::SeqCst) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        if load.available.run(node).is_none() {
            continue;
        }
        let reporter = round % NODES;
        let next = load.next_chain[reporter].load(Ordering::SeqCst);
        let recent = next.saturating_sub(1) / LOOKUP_INTERVAL * LOOKUP_INTERVAL;
        let tenant = TENANTS[round % TENANTS.len()];
        for (tenant, reporter, chain) in [("lfu", node, HOT_CHAIN), (tenant, reporter, recent)] {
            if matched_tokens(&mut client, tenant, reporter, chain).await.is_some_and(|tokens| tokens > 0) {
                load.matches[node].fetch_add(1, Ordering::SeqCst);
            }
        }
    }
}

impl Load {
    fn new() -> Self {
        let counters = || Arc::new((0..NODES).map(|_| AtomicU64::new(0)).collect());
        Self {
            available: Availability::new([true; NODES]),
            stop: Arc::default(),
            next_chain: counters(),
            entries: Arc::default(),
            matches: counters(),
        }
    }

    /// Lower bound of the number of evicted entries: all that came, less those that may still be there.
    fn evicted(&self) -> u64 {
        self.entries.load(Ordering::SeqCst).saturating_sub(MAX_ENTRIES + NODES as u64 * BLOCKS)
    }

    /// Waits for a number of evictions. Fails when there is no progress for [`WAIT_LIMIT`].
    async fn wait_evicted(&self, target: u64, cluster: &Cluster) {
        let (mut last, mut since) = (self.evicted(), Instant::now());
        while last < target {
            tokio::time::sleep(Duration::from_millis(20)).await;
            if self.evicted() > last {
                (last, since) = (self.evicted(), Instant::now());
            }
            assert!(since.elapsed() < WAIT_LIMIT, "no more evictions after {last}\n{}", cluster.logs());
        }
    }

    /// Kills these nodes, starts them again, and asserts that all digests are equal.
    async fn kill_and_restart(&self, cluster: &mut Cluster, nodes: &[usize]) {
        for node in nodes {
            self.available.set(*node, false);
            cluster.nodes[*node].kill();
        }
        cluster.start().await;
        nodes.iter().for_each(|node| self.available.set(*node, true));
        cluster.assert_digests_equal().await;
    }
}

/// Reports a node's hot chain, looks it up, and waits until that access is in the log.
async fn report_hot_chain(cluster: &Cluster, node: usize) {
    let mut client = cluster.nodes[node].client();
    let attempt = async || {
        let updates = tokio_stream::once(update("lfu", node, HOT_CHAIN..HOT_CHAIN + 1));
        let result = client.report_cache_state(updates).await;
        // A busy machine may cost the cluster its leader for a moment.
        assert!(result.as_ref().err().is_none_or(|status| status.code() == Code::Unavailable), "{result:?}");
        result
    };
    cluster.wait("the hot chain to be acknowledged", attempt).await;
    let before = cluster.nodes[node].status().await.unwrap().digest;
    assert_eq!(matched_tokens(&mut client, "lfu", node, HOT_CHAIN).await, Some(BLOCK_TOKENS * BLOCKS as i32));
    // The digest covers access counts. Sweeps that find nothing leave it as it is.
    cluster.wait_status(node, "another digest, with the access", |status| status.digest != before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn digests_stay_equal_through_evictions_and_kills() {
    let max_entries = format!("--max-index-entries={MAX_ENTRIES}");
    let flags = [max_entries.as_str(), "--snapshot-log-entries=300", "--keep-log-entries=50", "--sweep-interval=2s"];
    let mut cluster = Cluster::new(NODES as u32, &flags);
    cluster.start().await;
    push_policies(&cluster.nodes[1].host, &policies("lru")).await.unwrap();
    for node in 0..NODES {
        report_hot_chain(&cluster, node).await;
    }
    let (load, began) = (Load::new(), Instant::now());
    let mut tasks = Vec::new();
    for (i, node) in cluster.nodes.iter().enumerate() {
        tasks.push(tokio::spawn(run_producer(load.clone(), node.client(), i)));
        tasks.push(tokio::spawn(run_gateway(load.clone(), node.client(), i)));
    }
    let target = number("PREFIXD_CHAOS_EVICTIONS").unwrap_or(sized(60_000, 300_000));
    let mut kills = 0;
    for step in 0_usize.. {
        load.wait_evicted(target.min(load.evicted() + EVICTIONS_BETWEEN_KILLS), &cluster).await;
        if load.evicted() >= target {
            break;
        }
        let leader = cluster.leader().await;
        let killed: &[usize] = match step % 3 {
            0 => &[(leader + 1) % NODES],
            1 => &[leader],
            _ => &[0, 1, 2],
        };
        load.kill_and_restart(&mut cluster, killed).await;
        kills += killed.len();
        // A push may be refused while the leader changes again. Pushes are tested elsewhere.
        let _: Result<(), String> = push_policies(&cluster.nodes[2].host, &policies(["lfu", "lru"][step % 2])).await;
        println!("{} evicted, {kills} kills, {:.0} s", load.evicted(), began.elapsed().as_secs_f64());
    }
    // The counters began at 0 with each restart, so each algorithm evicts again while all nodes run. Only the leader counts.
    for (algorithm, tenant) in [("lru", "lru-quota"), ("lfu", "lfu-quota")] {
        let push = async || push_policies(&cluster.nodes[2].host, &policies(algorithm)).await;
        cluster.wait("the policies to be pushed", push).await;
        for series in [
            format!("inferencecache_index_evictions_total{{algorithm=\"{algorithm}\",reason=\"cap\"}}"),
            format!("inferencecache_tenant_evictions_total{{tenant_id=\"{tenant}\",reason=\"over_entries\"}}"),
        ] {
            let total = async || {
                let counts = cluster.nodes.iter().map(|node| metric(node, &series));
                futures::future::join_all(counts).await.into_iter().sum::<f64>()
            };
            let counted = async || if total().await > 0.0 { Ok(()) } else { Err("it is 0 on all nodes") };
            cluster.wait(&format!("a node to count {series}"), counted).await;
        }
    }
    load.stop.store(true, Ordering::SeqCst);
    for task in tasks {
        task.await.unwrap();
    }
    let index = cluster.assert_digests_equal().await;
    for node in &cluster.nodes {
        let (mut client, name) = (node.client(), &node.name);
        for reporter in 0..NODES {
            let matched = matched_tokens(&mut client, "lfu", reporter, HOT_CHAIN).await;
            assert_eq!(matched, Some(BLOCK_TOKENS * BLOCKS as i32), "{name} evicted the hot chain of n{reporter}");
        }
        let status = node.status().await.unwrap();
        assert!(status.entries <= MAX_ENTRIES && status.entries > MAX_ENTRIES / 2, "{status:?}");
    }
    assert!(load.matches.iter().all(|matches| matches.load(Ordering::SeqCst) > 0), "{:?}", load.matches);
    cluster.assert_no_panic();
    println!(
        "CHAOS evictions | {} entries evicted, {kills} kills | {:.0} s | digests equal at log index {index}",
        load.evicted(),
        began.elapsed().as_secs_f64()
    );
}

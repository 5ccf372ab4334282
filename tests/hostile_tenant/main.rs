//! A tenant that sends the most expensive valid messages all the time. Memory stays within the bounds of
//! docs/limits.md, and a tenant that keeps its quota loses nothing, and waits little longer than beside an equally busy
//! tenant that sends ordinary messages.
//!
//! These tests compare consecutive phases, so other tests must not change the load of the machine in between. That is why
//! they aren't among the chaos tests, which run in parallel.

mod resources;

use futures::future::join_all;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::Durations;
use prefixd_harness::http::{metric, push_policies};
use prefixd_harness::options::{is_long, seconds};
use prefixd_harness::producer::Producer;
use prefixd_proto::inferencecache as wire;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prost::Message;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Builder;
use tokio::sync::Mutex;
use tonic::Code;
use tonic::transport::Channel;

const NODES: usize = 3;
const MIB: u64 = 1 << 20;
const HONEST_CHAINS: u64 = 50;
const QUOTA: u64 = 5_000;
/// Replicas on which the attacker's most expensive block is cached.
const REPLICAS: usize = 500;
/// Growth of a node's memory under attack: twice the budgets of calls and queues below, the index, and what the
/// allocator keeps.
const MAX_GROWTH_BYTES: u64 = (2 * (24 + 24) + 100) * MIB;
/// CPU time for each byte of the attacker, compared with that of ordinary messages.
const MAX_CPU_RATIO: f64 = 5.0;
/// The same ratio for [`crowded`]. The work depends on the number of blocks, and its blocks take 5 bytes instead of 19.
const MAX_CROWDED_CPU_RATIO: f64 = MAX_CPU_RATIO * 19.0 / 5.0;
/// Time of the honest tenant's reports beside the attacker, compared with that beside a tenant with ordinary messages.
const MAX_LATENCY_RATIO: f64 = 2.5;
/// Replicas that share the blocks of [`crowded`], and the blocks.
const CROWDED_REPLICAS: u64 = 2_000;
const CROWDED_BLOCKS: u16 = 91;
/// Messages in one round of [`crowded`].
const CROWDED_MESSAGES: u64 = 50;
/// Time between two reports of the honest tenant.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// Held by the test that runs.
static MACHINE: Mutex<()> = Mutex::const_new(());

/// Call of the attacker or of another tenant.
#[derive(Clone)]
enum Call {
    Lookup(wire::LookupRouteRequest),
    Report(Vec<wire::CacheStateUpdate>),
    Event(wire::CacheEvent),
    State(wire::GetCacheStateRequest),
}

impl Call {
    fn bytes(&self) -> usize {
        match self {
            Call::Lookup(message) => message.encoded_len(),
            Call::Report(messages) => messages.iter().map(Message::encoded_len).sum(),
            Call::Event(message) => message.encoded_len(),
            Call::State(message) => message.encoded_len(),
        }
    }

    /// Makes the call. Failures are expected: the node limits what a tenant may do.
    async fn send(self, client: &mut InferenceCacheClient<Channel>) {
        let _answered = match self {
            Call::Lookup(message) => client.lookup_route(message).await.is_ok(),
            Call::Report(messages) => client.report_cache_state(tokio_stream::iter(messages)).await.is_ok(),
            Call::Event(message) => client.publish_event(message).await.is_ok(),
            Call::State(message) => client.get_cache_state(message).await.is_ok(),
        };
    }
}

fn update(tenant: &str, replica: &str, prefixes: Vec<wire::PrefixEntry>) -> wire::CacheStateUpdate {
    wire::CacheStateUpdate {
        replica_id: replica.into(),
        model_id: "model".into(),
        tenant_id: tenant.into(),
        hash_scheme: "vllm".into(),
        prefixes,
        ..Default::default()
    }
}

fn chain(hashes: Vec<bytes::Bytes>) -> wire::PrefixEntry {
    wire::PrefixEntry { block_token_counts: vec![16; hashes.len()], block_hashes: hashes, ..Default::default() }
}

fn lookup(tenant: &str, hashes: Vec<bytes::Bytes>) -> Call {
    Call::Lookup(wire::LookupRouteRequest {
        model_id: "model".into(),
        tenant_id: tenant.into(),
        hash_scheme: "vllm".into(),
        block_token_counts: vec![16; hashes.len()],
        block_hashes: hashes,
        ..Default::default()
    })
}

/// Ordinary messages: chains of 100 blocks, reported and looked up.
fn ordinary(round: u64) -> Vec<Call> {
    let hashes = |of: u64| (0..100).map(|block: u64| format!("{of:08}{block:08}").into()).collect::<Vec<_>>();
    let report =
        Call::Report((0..10).map(|of| update("busy", "r", vec![chain(hashes(round % 100 * 10 + of))])).collect());
    (0..10).map(|of| lookup("busy", hashes(round % 100 * 10 + of))).chain([report]).collect()
}

/// The most expensive messages that are known.
fn hostile(round: u64) -> Vec<Call> {
    let shared = bytes::Bytes::from_static(b"shared block");
    let on_replicas = (0..REPLICAS).map(|r| update("hostile", &format!("r{r}"), vec![chain(vec![shared.clone()])]));
    let small = |at: u32| wire::PrefixEntry {
        prefix_hash: at.to_be_bytes().to_vec().into(),
        token_count: 1,
        ..Default::default()
    };
    let long_adapter = wire::CacheStateUpdate {
        adapter_id: format!("{round:01000}"),
        ..update("hostile", "r", (0..5_000).map(small).collect())
    };
    // These soon reach the tenant's limit of replicas. They have their own tenant, so that the other reports are still applied.
    let stats = |r: usize| wire::CacheStateUpdate {
        stats: Some(wire::ReplicaStats::default()),
        ..update("stats", &format!("{round}-{r}"), Vec::new())
    };
    let cleared = wire::CacheEvent {
        r#type: wire::cache_event::Type::AllCleared.into(),
        replica_id: "r".into(),
        model_id: "model".into(),
        tenant_id: "hostile".into(),
        ..Default::default()
    };
    vec![
        Call::Report(on_replicas.collect()),
        lookup("hostile", vec![shared; 8_000]),
        lookup("hostile", vec![bytes::Bytes::new(); 1 << 19]),
        Call::Report(vec![long_adapter]),
        Call::Report((0..500).map(stats).collect()),
        Call::State(wire::GetCacheStateRequest { model_id: "model".into(), tenant_id: "stats".into() }),
        Call::Event(cleared),
    ]
}

/// Small reports of blocks that many replicas hold, while the index is full: each entry that they add or evict changes a long list.
fn crowded(round: u64) -> Vec<Call> {
    let hashes: Vec<bytes::Bytes> = (0..CROWDED_BLOCKS).map(|block| block.to_be_bytes().to_vec().into()).collect();
    let prefix =
        wire::PrefixEntry { block_token_counts: vec![0; hashes.len()], block_hashes: hashes, ..Default::default() };
    let report = |at: u64| {
        let replica = (round * CROWDED_MESSAGES + at) % CROWDED_REPLICAS;
        update("crowded", &format!("r{replica}"), vec![prefix.clone()])
    };
    vec![Call::Report((0..CROWDED_MESSAGES).map(report).collect())]
}

/// Sends [`crowded`] until the index is full. This also shows that the nodes apply these reports.
async fn fill_index(cluster: &Cluster) {
    const EVICTIONS: &str = r#"inferencecache_index_evictions_total{algorithm="lru",reason="cap"}"#;
    let evictions = async || join_all(cluster.nodes.iter().map(|node| metric(node, EVICTIONS))).await;
    let (before, mut client) = (evictions().await, cluster.nodes[0].client());
    // Other replicas than those with which the phase begins.
    let mut round = CROWDED_REPLICAS / CROWDED_MESSAGES / 2;
    let report = async || {
        round += 1;
        for call in crowded(round) {
            call.send(&mut client).await;
        }
        (evictions().await != before).then_some(()).ok_or("nothing was evicted")
    };
    cluster.wait("the index to be full", report).await;
}

/// Cost of a phase.
struct Phase {
    /// CPU time of all nodes for each MiB that was sent.
    cpu_per_mib: f64,
    /// Times of the honest tenant's calls.
    lookups: Durations,
    reports: Durations,
    /// Most resident memory of a node.
    memory: u64,
}

/// Sends rounds of calls to each node for some time, while the honest tenant reports its chains and looks them up.
async fn run_phase(cluster: &Cluster, honest: &Producer, calls: fn(u64) -> Vec<Call>, duration: Duration) -> Phase {
    // An attacker delays the reports to a follower more than those to the leader.
    let follower = &cluster.nodes[(cluster.leader().await + 1) % NODES];
    let (stop, bytes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let cpu = || cluster.nodes.iter().map(|node| node.cpu_time().as_secs_f64()).sum::<f64>();
    let (cpu_before, began) = (cpu(), Instant::now());
    // A thread of their own: encoding large messages must not delay the lookups that are measured.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let senders: Vec<_> = (0..NODES)
        .map(|node| {
            let _in_runtime = runtime.enter();
            let (mut client, stop, bytes) = (cluster.nodes[node].client(), stop.clone(), bytes.clone());
            runtime.spawn(async move {
                for round in (node as u64..).step_by(NODES) {
                    for call in calls(round) {
                        if stop.load(Ordering::SeqCst) {
                            return;
                        }
                        bytes.fetch_add(call.bytes() as u64, Ordering::SeqCst);
                        call.send(&mut client).await;
                    }
                }
            })
        })
        .collect();
    let (reporter, reports_stop, mut reporting) = (honest.clone(), stop.clone(), follower.client());
    let reports = tokio::spawn(async move {
        let mut reports = Durations::default();
        for of in (0..HONEST_CHAINS).cycle() {
            if reports_stop.load(Ordering::SeqCst) {
                break;
            }
            let sent = Instant::now();
            // Only the time of these reports counts. New chains would exceed the tenant's quota.
            match reporting.report_cache_state(tokio_stream::once(reporter.update(of))).await {
                Ok(_) => reports.push(sent.elapsed()),
                // A busy machine may cost the cluster its leader for a moment.
                Err(error) => assert!(matches!(error.code(), Code::Unavailable | Code::ResourceExhausted), "{error}"),
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
        reports
    });
    let (mut lookups, mut memory, mut client) = (Durations::default(), 0, cluster.nodes[0].client());
    for of in (0..HONEST_CHAINS).cycle() {
        if began.elapsed() >= duration {
            break;
        }
        let sent = Instant::now();
        let answer = client.lookup_route(honest.lookup(of)).await.unwrap().into_inner();
        lookups.push(sent.elapsed());
        assert_eq!(answer.reason_code, "PREFIX_MATCH", "an honest tenant lost chain {of}");
        memory = cluster.nodes.iter().map(|node| node.resident_bytes()).fold(memory, u64::max);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    stop.store(true, Ordering::SeqCst);
    for sender in senders {
        sender.await.unwrap();
    }
    runtime.shutdown_background();
    let mib = bytes.load(Ordering::SeqCst) as f64 / MIB as f64;
    Phase { cpu_per_mib: (cpu() - cpu_before) / mib, lookups, reports: reports.await.unwrap(), memory }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hostile_tenant_stays_within_its_limits() {
    let _alone = MACHINE.lock().await;
    let flags = [
        "--max-index-entries=50000",
        "--max-message-bytes=4MiB",
        "--max-call-bytes=24MiB",
        "--snapshot-log-entries=1000",
    ];
    let mut cluster = Cluster::new(NODES as u32, &flags);
    cluster.start().await;
    let quota = |tenant: &str| json!({"tenantID": tenant, "maxIndexEntries": QUOTA});
    let quotas = ["tenant-0", "busy", "hostile", "crowded"].map(quota);
    let policies = json!({"version": 7, "tenants": quotas});
    let push = async || push_policies(&cluster.nodes[0].host, &policies).await;
    cluster.wait("the quotas to be in force", push).await;
    let honest = Producer::new(0);
    honest.report_all(&cluster, 0, 0..HONEST_CHAINS).await;
    let min_seconds = if is_long() { 60 } else { 10 };
    let duration = seconds(min_seconds, 300);
    let mut busy = run_phase(&cluster, &honest, ordinary, duration / 2).await;
    let large = run_phase(&cluster, &honest, hostile, duration).await;
    // The speed of a virtual machine drifts, so half of the baseline comes after the first attack.
    busy.reports.extend(run_phase(&cluster, &honest, ordinary, duration / 2).await.reports.all());
    fill_index(&cluster).await;
    let many = run_phase(&cluster, &honest, crowded, duration).await;
    honest.assert_all_found(&cluster).await;
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
    let phases = [("a busy tenant", &busy), ("large messages", &large), ("blocks on many replicas", &many)];
    for (name, phase) in phases {
        println!(
            "CHAOS beside {name} | CPU {:.3} s/MiB | memory {} MiB | others' lookups {} | reports {}",
            phase.cpu_per_mib,
            phase.memory / MIB,
            phase.lookups.summary(),
            phase.reports.summary(),
        );
    }
    // In a short run, p99 would be the slowest of some dozen reports.
    let percent = if duration.as_secs() >= 60 { 99.0 } else { 75.0 };
    for (name, phase) in phases {
        let growth = phase.memory.saturating_sub(busy.memory);
        assert!(growth <= MAX_GROWTH_BYTES, "{name}: memory grew by {growth} bytes");
        let ratio = phase.reports.percentile(percent).div_duration_f64(busy.reports.percentile(percent));
        assert!(ratio <= MAX_LATENCY_RATIO, "{name}: p{percent} of the others' reports is {ratio:.1} times as long");
    }
    assert!(large.cpu_per_mib <= busy.cpu_per_mib * MAX_CPU_RATIO, "the bytes of large messages are too expensive");
}

/// Sends calls to the first node, several times. Returns the CPU time of a round and the growth of the log on disk.
async fn cost(cluster: &Cluster, calls: impl Fn(u64) -> Vec<Call>) -> (Duration, f64) {
    const ROUNDS: u32 = 20;
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].client());
    let (cpu, log) = (node.cpu_time(), metric(node, "prefixd_storage_log_bytes").await);
    for round in 0..ROUNDS {
        for call in calls(u64::from(round)) {
            call.send(&mut client).await;
        }
    }
    let log = metric(node, "prefixd_storage_log_bytes").await - log;
    ((node.cpu_time() - cpu) / ROUNDS, log / f64::from(ROUNDS))
}

/// The CPU time is at most that of some small calls and some ordinary messages of the same size. docs/limits.md states
/// the bound on the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_most_expensive_messages_cost_what_the_documentation_says() {
    let _alone = MACHINE.lock().await;
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let size = |calls: &[Call]| calls.iter().map(Call::bytes).sum::<usize>();
    let small = |_| vec![Call::Report(vec![update("busy", "r", vec![chain(vec!["block".into()])])]); 20];
    let per_call = cost(&cluster, small).await.0 / 20;
    let per_byte = cost(&cluster, ordinary).await.0.as_secs_f64() / size(&ordinary(0)) as f64;
    for at in 0..hostile(0).len() {
        let calls = |round: u64| vec![hostile(round).swap_remove(at)];
        let (messages, bytes) = match &calls(0)[0] {
            Call::Report(updates) => (updates.len(), size(&calls(0))),
            _ => (1, size(&calls(0))),
        };
        let (cpu, log) = cost(&cluster, calls).await;
        let (cpu, expected) = (cpu.as_secs_f64(), per_call.as_secs_f64() + per_byte * (bytes + 100 * messages) as f64);
        println!(
            "message {at}: {messages} of {bytes} bytes, CPU {:.1} of {:.1} ms, log {log:.0}",
            cpu * 1e3,
            expected * 1e3
        );
        // The last one also removes thousands of entries.
        assert!(cpu <= MAX_CPU_RATIO * expected + 0.03, "message {at} takes {cpu} s, expected {expected} s");
        // The file grows in steps.
        let most = 3.0 * (2 * bytes + 100 * (messages + 1)) as f64 + MIB as f64;
        assert!(log <= most, "message {at} of {bytes} bytes takes {log} bytes of the log");
    }
}

/// CPU time that a node has needed for some calls, and their size.
#[derive(Default)]
struct CpuUsage {
    cpu: Duration,
    bytes: usize,
}

impl CpuUsage {
    /// Sends calls to the first node, and adds their cost.
    async fn measure(&mut self, cluster: &Cluster, calls: Vec<Call>) {
        let node = &cluster.nodes[0];
        let mut client = node.client();
        let cpu_before = node.cpu_time();
        for call in calls {
            self.bytes += call.bytes();
            call.send(&mut client).await;
        }
        self.cpu += node.cpu_time() - cpu_before;
    }

    fn seconds_per_byte(&self) -> f64 {
        self.cpu.as_secs_f64() / self.bytes as f64
    }
}

/// Measures a fixed number of reports without other tenants. The log throttles these reports, so in a phase of fixed
/// length the CPU time for the honest tenant would be attributed to few bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_of_blocks_on_many_replicas_take_bounded_cpu_time() {
    let _alone = MACHINE.lock().await;
    let mut baseline_cluster = Cluster::new(1, &[]);
    baseline_cluster.start().await;
    let mut crowded_cluster = Cluster::new(1, &["--max-index-entries=50000"]);
    crowded_cluster.start().await;
    fill_index(&crowded_cluster).await;
    let mut baseline_usage = CpuUsage::default();
    let mut crowded_usage = CpuUsage::default();
    // The speed of a virtual machine drifts, so the two nodes take turns. CPU time is counted in steps of 10 ms, so a
    // turn of the baseline has several rounds.
    for turn in 0..20 {
        let ordinary_calls = (5 * turn..5 * (turn + 1)).flat_map(ordinary).collect();
        baseline_usage.measure(&baseline_cluster, ordinary_calls).await;
        crowded_usage.measure(&crowded_cluster, crowded(turn)).await;
    }
    let baseline = baseline_usage.seconds_per_byte();
    let ratio = crowded_usage.seconds_per_byte() / baseline;
    println!("a byte takes {ratio:.1} times the {:.0} ns of an ordinary byte", baseline * 1e9);
    assert!(ratio <= MAX_CROWDED_CPU_RATIO, "a byte takes {ratio:.1} times the CPU time of an ordinary byte");
}

//! Callers that try to take the calls, the connections or the memory of the others.

use super::*;
use bytes::Bytes;
use h2::client::ResponseFuture;
use prefixd_harness::cluster::Node;
use prefixd_harness::command_line::ctl;
use prefixd_test_support::certs::TestFiles;
use tokio::net::TcpStream;
use tonic::codegen::http;

const LOOKUP: &str = "/inferencecache.v1alpha1.InferenceCache/LookupRoute";
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
const EMPTY_MESSAGE: &[u8] = &[0; 5];

struct OpenCall {
    request: h2::SendStream<Bytes>,
    response: ResponseFuture,
}

/// Begins calls on a new connection, and leaves no room for their responses.
async fn open_calls(node: &Node, path: &str, token: &str, body: &[u8], count: usize) -> Vec<OpenCall> {
    let tcp = TcpStream::connect((node.host.as_str(), 9090)).await.unwrap();
    let (mut sender, connection) = h2::client::Builder::new().initial_window_size(0).handshake(tcp).await.unwrap();
    tokio::spawn(connection);
    let mut calls = Vec::new();
    for _ in 0..count {
        let head = http::Request::post(format!("http://node{path}")).header("authorization", format!("Bearer {token}"));
        sender = sender.ready().await.unwrap();
        let (response, mut request) = sender.send_request(head.body(()).unwrap(), false).unwrap();
        // The node may have refused the call as soon as it read the headers.
        _ = request.send_data(Bytes::copy_from_slice(body), false);
        calls.push(OpenCall { request, response });
    }
    calls
}

/// Ends the requests, and returns the number of calls that weren't refused.
async fn count_admitted(calls: &mut [OpenCall]) -> usize {
    for call in calls.iter_mut() {
        // The node may have refused the call.
        _ = call.request.send_data(Bytes::new(), true);
    }
    let mut admitted = 0;
    for call in calls {
        let response = (&mut call.response).await.unwrap();
        admitted += usize::from(!response.headers().contains_key("grpc-status"));
    }
    admitted
}

fn with_honest_token<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("authorization", "Bearer honest-token".parse().unwrap());
    request
}

fn hashes(first: u64, count: u64) -> Vec<Bytes> {
    (first..first + count).map(|hash| Bytes::copy_from_slice(&hash.to_be_bytes())).collect()
}

async fn report(node: &Node, updates: Vec<wire::CacheStateUpdate>) {
    node.client().report_cache_state(with_honest_token(tokio_stream::iter(updates))).await.unwrap();
}

/// Checks a report, a lookup and a health check, each on a new connection.
async fn assert_others_are_served(node: &Node) {
    report(node, vec![update("honest", "r", vec![chain(hashes(0, 8))])]).await;
    let Call::Lookup(message) = lookup("honest", hashes(0, 8)) else { unreachable!() };
    let answer = node.client().lookup_route(with_honest_token(message)).await.unwrap();
    assert_eq!(answer.get_ref().reason_code, "PREFIX_MATCH");
    assert_eq!(count_admitted(&mut open_calls(node, HEALTH_CHECK, "", EMPTY_MESSAGE, 1).await).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_takes_the_calls_or_the_connections_of_the_others() {
    let _alone = MACHINE.lock().await;
    let files = TestFiles::new();
    let tokens = files.write("tokens", "honest-token honest\nhostile-token hostile\n");
    let mut cluster = Cluster::new(1, &["--tenant-token-file", &tokens, "--max-connections=48"]);
    cluster.start().await;
    let node = &cluster.nodes[0];
    assert_others_are_served(node).await;

    let symbol = b"inferencecache.v1alpha1.InferenceCache";
    let question = [&[0, 0, 0, 0, 40, 0x22, 38][..], symbol].concat();
    let memory_before = node.resident_bytes();
    let mut held = open_calls(node, REFLECTION, "", &question.repeat(16), 250).await;
    for _ in 0..10 {
        held.extend(open_calls(node, HEALTH_WATCH, "", EMPTY_MESSAGE, 200).await);
    }
    assert!(count_admitted(&mut held).await <= 512);
    assert!(node.resident_bytes() < memory_before + 32 * MIB);
    assert_others_are_served(node).await;

    for _ in 0..17 {
        held.extend(open_calls(node, LOOKUP, "hostile-token", &[0], 1_000).await);
    }
    let is_refused = async || metric(node, r#"prefixd_grpc_calls_shed_total{kind="lookup"}"#).await > 0.0;
    cluster.wait("a refused lookup", async || is_refused().await.then_some(()).ok_or("none")).await;
    assert_others_are_served(node).await;

    for token in ["hostile-token", "unknown"] {
        for _ in 0..48 {
            let mut calls = open_calls(node, LOOKUP, token, EMPTY_MESSAGE, 1).await;
            count_admitted(&mut calls).await;
            held.extend(calls);
        }
        assert_others_are_served(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expensive_entries_displace_only_their_own_tenant() {
    const HONEST_BLOCKS: u64 = 30_000;
    let _alone = MACHINE.lock().await;
    let mut cluster = Cluster::new(1, &["--max-index-bytes=2MiB"]);
    cluster.start().await;
    let node = &cluster.nodes[0];
    report(node, vec![update("honest", "r", vec![chain(hashes(0, HONEST_BLOCKS))])]).await;

    let single = |prefix_hash| wire::PrefixEntry { prefix_hash, token_count: 16, ..Default::default() };
    let long_names = (0..2_000).map(|at| wire::PrefixEntry { adapter_id: format!("{at:01024}"), ..single("h".into()) });
    let long_hashes = chain((0..20_000).map(|at| format!("{at:0128}").into()).collect());
    let unrelated = hashes(0, 20_000).into_iter().map(single);
    for prefixes in [long_names.collect(), vec![long_hashes], unrelated.collect()] {
        report(node, vec![update("hostile", "r", prefixes)]).await;
        cluster.wait_status(0, "the index to fit", |status| status.index_bytes <= 2 * MIB).await;
        let request = wire::GetCacheStateRequest { tenant_id: "honest".into(), model_id: "model".into() };
        let state = node.client().get_cache_state(request).await.unwrap().into_inner();
        assert_eq!(state.summary.unwrap().total_prefixes as u64, HONEST_BLOCKS);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_neither_inflate_a_scrape_nor_forge_lines() {
    let _alone = MACHINE.lock().await;
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let node = &cluster.nodes[0];
    let mut updates = Vec::new();
    for replica in 0..64 {
        let prefix = wire::PrefixEntry { block_token_counts: vec![16 + replica; 3], ..chain(hashes(0, 3)) };
        let mut update = update(&"t".repeat(1_024), &format!("\nforged{replica:01000}"), vec![prefix]);
        update.model_id = "m".repeat(1_024);
        update.stats = Some(wire::ReplicaStats::default());
        updates.extend(
            (0..100).map(|scheme| wire::CacheStateUpdate { hash_scheme: scheme.to_string(), ..update.clone() }),
        );
    }
    report(node, updates).await;
    let conflicts = r#"prefixd_findings{code="block_sizes_differ",severity="degraded"}"#;
    let growth = node.peak_growth(async { assert_eq!(metric(node, conflicts).await, 1.0) }).await;
    assert!(growth < 12 * MIB, "a scrape took {growth} bytes");
    for command in ["status", "replicas", "entries"] {
        let text = ctl(&cluster, 0, &[command]).await.text();
        assert!(text.contains("forged") && !text.contains("\nforged"), "{command}: {text}");
    }
}

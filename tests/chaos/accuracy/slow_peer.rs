//! A search for ancestors waits for a slow node, which may know a second candidate.

use prefixd_harness::cluster::{Cluster, channel};
use prefixd_harness::options::seeded_rng;
use prefixd_index::fingerprint;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{FindAncestorsRequest, Orphan, RegisterRequest};
use prefixd_proto::inferencecache::{LookupRouteRequest, RegisteredReplica};
use std::time::Duration;

const DOCUMENT: [u64; 2] = [7, 8];

/// A lookup of the document after a system prompt of one block.
fn lookup(system_prompt: u64) -> LookupRouteRequest {
    let hashes = fingerprint::chain_of_contents(None, [system_prompt].into_iter().chain(DOCUMENT));
    LookupRouteRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        hash_scheme: "vllm".into(),
        block_hashes: hashes.map(|hash| hash.to_be_bytes().to_vec().into()).collect(),
        block_token_counts: vec![16; 3],
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lookups_of_a_slow_node_are_searched() {
    let (mut cluster, proxy) = Cluster::with_proxy(3, &["--replica-timeout=5m"], seeded_rng().0);
    cluster.start().await;
    let reports = EngineReportsClient::new(channel(&cluster.nodes[0].host, 9090));
    let replica = RegisteredReplica {
        replica_id: "e".into(),
        hash_scheme: "vllm".into(),
        block_tokens: 16,
        ..Default::default()
    };
    let registration = RegisterRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica: Some(replica),
        new_cache: true,
        registration_id: 1,
    };
    reports.clone().register(registration).await.unwrap();
    let search = FindAncestorsRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: "e".into(),
        orphans: vec![Orphan { content_hashes: DOCUMENT.into(), ..Default::default() }],
    };
    let find = async || reports.clone().find_ancestors(search.clone()).await.unwrap().into_inner().ancestors.remove(0);
    let look_up_and_find = async || {
        cluster.nodes[0].client().lookup_route(lookup(1)).await.unwrap();
        cluster.nodes[1].client().lookup_route(lookup(2)).await.unwrap();
        if find().await.ambiguous { Ok(()) } else { Err("a node doesn't remember lookups yet") }
    };
    cluster.wait("two candidates", look_up_and_find).await;

    proxy.set(0, 1, |faults| faults.delay = Duration::from_millis(600));
    let found = find().await;
    assert!(found.prefix_hashes.is_empty(), "{found:?}");
}

//! Registered engines: what late and repeated reports, restarts and silence do to lookups.

use super::*;
use prefixd_index::fingerprint;
use prefixd_index::limits::{MAX_HASH_BYTES, MAX_ID_BYTES, MAX_REGISTRATION_BYTES, RESERVED_TENANT};
use prefixd_proto::engine as api;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::engines::MAX_ORPHANS;
use prefixd_proto::inferencecache::RegisteredReplica;
use prefixd_proto::inferencecache::registered_replica::State;
use tonic::Code;

const BLOCK_TOKENS: u32 = 32;

/// Sidecar of the replica `r1`.
struct Sidecar {
    client: EngineReportsClient<Channel>,
    epoch: u64,
    sequence: u64,
}

fn registration(registration_id: u64, new_cache: bool) -> api::RegisterRequest {
    let replica = RegisteredReplica {
        replica_id: "r1".into(),
        address: format!("http://engine-{registration_id}:8000"),
        engine: "vllm".into(),
        block_tokens: BLOCK_TOKENS,
        hash_scheme: "vllm".into(),
        ..Default::default()
    };
    let (tenant_id, model_id) = ("t".into(), "m".into());
    api::RegisterRequest { tenant_id, model_id, replica: Some(replica), new_cache, registration_id }
}

impl Sidecar {
    async fn register(server: &Server, registration_id: u64, new_cache: bool) -> Self {
        let mut client = EngineReportsClient::new(server.channel().await);
        let response = client.register(registration(registration_id, new_cache)).await.unwrap().into_inner();
        assert!(response.period > 0);
        Self { client, epoch: response.epoch, sequence: 0 }
    }

    /// Reports that `stored` was added and `removed` removed.
    async fn report(&mut self, stored: &[&str], removed: &[&str]) -> ReportResult {
        let request = self.next(stored, removed);
        self.send(request).await
    }

    fn next(&mut self, stored: &[&str], removed: &[&str]) -> api::ReportRequest {
        self.sequence += 1;
        let prefixes = stored.iter().flat_map(|hash| update(hash, 100).prefixes).collect();
        let prefix_hashes: Vec<_> = removed.iter().map(|hash| (*hash).to_owned().into()).collect();
        api::ReportRequest {
            epoch: self.epoch,
            sequence: self.sequence,
            removed: vec![api::RemovedPrefixes { prefix_hashes, ..Default::default() }],
            update: Some(wire::CacheStateUpdate { prefixes, ..update("", 0) }),
            ..Default::default()
        }
    }

    /// Sends a heartbeat. Returns true if the node wants a report.
    async fn heartbeat(&mut self, pressure: f32, report_delay_ms: u64) -> bool {
        let (tenant_id, model_id, replica_id) = ("t".into(), "m".into(), "r1".into());
        let (epoch, stats) = (self.epoch, Some(wire::ReplicaStats { pressure, ..Default::default() }));
        let request = api::HeartbeatRequest {
            tenant_id,
            model_id,
            replica_id,
            epoch,
            stats,
            report_delay_ms,
            ..Default::default()
        };
        self.client.heartbeat(request).await.unwrap().into_inner().needs_report
    }

    async fn send(&mut self, request: api::ReportRequest) -> ReportResult {
        self.client.report(request).await.unwrap().into_inner().result()
    }
}

/// Tokens that the replica `r1` matches.
async fn matched(server: &Server, request: wire::LookupRouteRequest) -> Option<i32> {
    let response = server.client().await.lookup_route(request).await.unwrap().into_inner();
    response.replica_scores.first().filter(|score| score.matched_tokens > 0).map(|score| score.matched_tokens)
}

async fn state(server: &Server) -> Option<RegisteredReplica> {
    let request = wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "m".into() };
    server.client().await.get_cache_state(request).await.unwrap().into_inner().registered_replicas.pop()
}

#[tokio::test]
async fn late_and_repeated_reports_change_nothing() {
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    let stored = sidecar.next(&["a", "b"], &[]);
    assert_eq!(sidecar.send(stored.clone()).await, ReportResult::Accepted);
    assert_eq!(sidecar.send(stored.clone()).await, ReportResult::Accepted, "it was applied before");
    assert_eq!(matched(&server, lookup("a")).await, Some(100));
    assert_eq!(sidecar.report(&[], &["a"]).await, ReportResult::Accepted);
    assert_eq!(matched(&server, lookup("a")).await, None);
    assert_eq!(sidecar.send(stored).await, ReportResult::NotRegistered, "a later report was applied");
    assert_eq!(matched(&server, lookup("a")).await, None, "a repeated report must not bring back what was removed");

    let mut next = Sidecar::register(&server, 2, false).await;
    assert!(next.epoch > sidecar.epoch);
    assert_eq!(matched(&server, lookup("b")).await, Some(100), "the cache is the same");
    assert_eq!(sidecar.report(&["c"], &["b"]).await, ReportResult::Replaced);
    assert_eq!((matched(&server, lookup("b")).await, matched(&server, lookup("c")).await), (Some(100), None));
    assert_eq!(next.report(&["d"], &[]).await, ReportResult::Accepted);
    assert_eq!(matched(&server, lookup("b")).await, Some(100));
    assert!(server.metric("prefixd_engine_stale_reports_total").await.unwrap() >= 2.0);

    let mut restarted = Sidecar::register(&server, 3, true).await;
    assert_eq!(restarted.report(&["e"], &[]).await, ReportResult::Accepted);
    assert_eq!((matched(&server, lookup("b")).await, matched(&server, lookup("e")).await), (None, Some(100)));
    let unknown = wire::CacheStateUpdate { replica_id: "r2".into(), ..update("", 0) };
    let unregistered = api::ReportRequest { update: Some(unknown), ..restarted.next(&[], &[]) };
    assert_eq!(restarted.send(unregistered).await, ReportResult::NotRegistered);
    server.stop().await;
}

#[tokio::test]
async fn a_late_report_to_an_earlier_cluster_does_not_hide_the_reports_of_a_new_registration() {
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    // Epochs are log indexes, so the earlier cluster can have given out the same one.
    let late = api::ReportRequest { sequence: 97, ..sidecar.next(&["evicted"], &[]) };
    sidecar.send(late).await;
    let empty = api::ReportRequest { removed: Vec::new(), ..sidecar.next(&[], &[]) };
    assert_eq!(sidecar.send(empty).await, ReportResult::NotRegistered, "an idle producer would count past 97");
    assert_eq!(sidecar.report(&["a"], &[]).await, ReportResult::NotRegistered);

    let mut sidecar = Sidecar::register(&server, 2, true).await;
    assert_eq!(sidecar.report(&["a"], &[]).await, ReportResult::Accepted);
    assert_eq!((matched(&server, lookup("a")).await, matched(&server, lookup("evicted")).await), (Some(100), None));
    server.stop().await;
}

#[tokio::test]
async fn a_silent_engine_is_not_recommended_but_keeps_its_entries() {
    let server = Server::start_with(&[("replica_timeout", "3s")]).await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    sidecar.report(&["a"], &[]).await;
    wait_until("the engine is silent", async || state(&server).await.unwrap().state() == State::Silent).await;
    assert_eq!(matched(&server, lookup("a")).await, None);
    let is_found_after_a_report = async || {
        assert_eq!(sidecar.report(&[], &[]).await, ReportResult::Accepted);
        matched(&server, lookup("a")).await == Some(100)
    };
    wait_until("the entries are found again", is_found_after_a_report).await;
    server.stop().await;
}

#[tokio::test]
async fn a_leaving_engine_is_not_recommended() {
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    sidecar.report(&["a"], &[]).await;
    assert_eq!(matched(&server, lookup("a")).await, Some(100));
    let leaving = api::ReportRequest { leaving: true, ..sidecar.next(&[], &[]) };
    assert_eq!(sidecar.send(leaving).await, ReportResult::Accepted);
    assert_eq!(matched(&server, lookup("a")).await, None);
    assert_eq!(state(&server).await.unwrap().state(), State::Leaving);
    server.stop().await;
}

#[tokio::test]
async fn lookups_see_the_load_although_it_is_not_logged() {
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    assert!(sidecar.heartbeat(0.0, 0).await, "the first report must be logged");
    sidecar.report(&["a"], &[]).await;
    let score =
        async || server.client().await.lookup_route(lookup("a")).await.unwrap().into_inner().replica_scores[0].score;
    let (idle, before) = (score().await, server.running.node.applied_index());
    for _ in 0..20 {
        assert!(!sidecar.heartbeat(0.25, 0).await);
        let mut report = sidecar.next(&[], &[]);
        report.update.as_mut().unwrap().stats = Some(wire::ReplicaStats { pressure: 0.5, ..Default::default() });
        assert_eq!(sidecar.send(report).await, ReportResult::Accepted);
    }
    assert!((score().await / idle - 0.5).abs() < 0.05, "the pressure halves the score");
    let request = wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "m".into() };
    assert_eq!(server.client().await.get_cache_state(request).await.unwrap().into_inner().replicas[0].pressure, 0.5);
    assert!(server.running.node.applied_index() - before < 20, "the leader logs a few entries by itself");
    assert_eq!(server.running.node.totals().stats_rows, 0, "the replicated state has no stats");
    server.stop().await;
}

#[tokio::test]
async fn heartbeats_keep_an_engine_active_only_while_its_reports_arrive() {
    let server = Server::start_with(&[("replica_timeout", "3s")]).await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    sidecar.report(&["a"], &[]).await;
    let reported_us = state(&server).await.unwrap().last_report_us;
    sidecar.heartbeat(0.0, 0).await;
    assert!(state(&server).await.unwrap().last_report_us > reported_us, "this decides who is silent");
    let sidecar = tokio::sync::Mutex::new(sidecar);
    wait_until("the node wants a report", async || sidecar.lock().await.heartbeat(0.0, 60_000).await).await;
    assert_eq!(state(&server).await.unwrap().state(), State::Silent);
    server.stop().await;
}

#[tokio::test]
async fn token_ids_are_hashed_with_the_registered_block_size_and_the_salt() {
    use fingerprint::{chain_from, salt_root, to_bytes};
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    let token_ids: Vec<u32> = (0..BLOCK_TOKENS * 4).collect();
    let entry = |salt: &str, blocks: usize| {
        let root = (!salt.is_empty()).then(|| salt_root(salt));
        let hashes = chain_from(root, &token_ids, BLOCK_TOKENS as usize).take(blocks);
        wire::PrefixEntry {
            block_hashes: hashes.map(|hash| to_bytes(hash).to_vec().into()).collect(),
            block_token_counts: vec![BLOCK_TOKENS as i32; blocks],
            ..Default::default()
        }
    };
    let mut report = sidecar.next(&[], &[]);
    report.update.as_mut().unwrap().prefixes = vec![entry("", 2), entry("secret", 3)];
    assert_eq!(sidecar.send(report).await, ReportResult::Accepted);
    for (cache_salt, tokens) in [("", Some(64)), ("secret", Some(96)), ("other", None)] {
        let request = wire::LookupRouteRequest {
            prefix_hash: Default::default(),
            token_ids: token_ids.clone(),
            cache_salt: cache_salt.into(),
            ..lookup("")
        };
        assert_eq!(matched(&server, request).await, tokens, "salt {cache_salt:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn conflicts_and_invalid_registrations_are_named() {
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    sidecar.report(&["a"], &[]).await;
    let mut other = registration(2, true);
    (other.replica.as_mut().unwrap().replica_id, other.replica.as_mut().unwrap().block_tokens) = ("r2".into(), 16);
    let response = sidecar.client.register(other).await.unwrap().into_inner();
    assert!(response.conflict.contains("16 tokens") && response.conflict.contains("r1"), "{}", response.conflict);
    let response = sidecar.client.register(registration(3, true)).await.unwrap().into_inner();
    assert!(response.conflict.contains("http://engine-1:8000"), "{}", response.conflict);

    let mut producer = server.client().await;
    let ack = producer.report_cache_state(tokio_stream::iter([update("short", 32)])).await.unwrap().into_inner();
    assert!(ack.accepted && ack.warning.contains("5 bytes"), "{ack:?}");

    let nameless = api::RegisterRequest { tenant_id: String::new(), ..registration(4, true) };
    let empty = api::RegisterRequest { replica: None, ..registration(4, true) };
    for (request, field) in [(nameless, "tenant_id"), (empty, "replica"), (registration(0, true), "registration_id")] {
        let status = sidecar.client.register(request).await.unwrap_err();
        assert!(status.code() == Code::InvalidArgument && status.message().contains(field), "{status:?}");
    }
    let status = sidecar.client.report(api::ReportRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    server.stop().await;
}

#[tokio::test]
async fn a_new_engine_takes_the_place_of_one_that_has_left() {
    let server = Server::start_with(&[("tenant_max_replicas", "1")]).await;
    let mut first = Sidecar::register(&server, 1, true).await;
    first.report(&["a"], &[]).await;
    let mut other = registration(2, true);
    other.replica.as_mut().unwrap().replica_id = "r2".into();
    assert_eq!(first.client.register(other.clone()).await.unwrap_err().code(), Code::ResourceExhausted);
    let leaving = api::ReportRequest { leaving: true, ..first.next(&[], &[]) };
    first.send(leaving).await;
    first.client.register(other).await.unwrap();
    assert_eq!(state(&server).await.unwrap().replica_id, "r2");
    assert_eq!(first.report(&["b"], &[]).await, ReportResult::NotRegistered);
    server.stop().await;
}

#[tokio::test]
async fn refuses_an_address_that_a_gateway_could_not_use() {
    let server = Server::start().await;
    let mut client = EngineReportsClient::new(server.channel().await);
    for address in ["http://engine:8000/admin", "not a URL", "http://169.254.169.254"] {
        let mut request = registration(1, true);
        request.replica.as_mut().unwrap().address = address.into();
        assert_eq!(client.register(request).await.unwrap_err().code(), Code::InvalidArgument, "{address}");
    }
    server.stop().await;
}

#[tokio::test]
async fn refuses_each_invalid_field_of_a_registration_or_a_report() {
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    let changes: [fn(&mut api::RegisterRequest); 7] = [
        |request| request.registration_id = 0,
        |request| request.tenant_id = RESERVED_TENANT.into(),
        |request| request.tenant_id = "x".repeat(MAX_ID_BYTES + 1),
        |request| request.model_id = "x".repeat(MAX_ID_BYTES + 1),
        |request| request.replica.as_mut().unwrap().replica_id.clear(),
        |request| request.replica.as_mut().unwrap().hash_scheme.clear(),
        |request| request.replica.as_mut().unwrap().adapters = vec!["x".repeat(MAX_REGISTRATION_BYTES / 32); 32],
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut request = registration(2, true);
        change(&mut request);
        assert!(prefixd_proto::engines::registration(request, 1).is_err(), "registration {number}");
    }
    let changes: [fn(&mut api::ReportRequest); 5] = [
        |request| request.sequence = 0,
        |request| request.update.as_mut().unwrap().replica_id = "x".repeat(MAX_ID_BYTES + 1),
        |request| request.removed[0].adapter_id = "x".repeat(MAX_ID_BYTES + 1),
        |request| request.removed[0].prefix_hashes[0] = "x".repeat(MAX_HASH_BYTES + 1).into(),
        |request| request.removed[0].prefix_hashes[0].clear(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut request = sidecar.next(&["a"], &["b"]);
        change(&mut request);
        assert_eq!(sidecar.client.report(request).await.unwrap_err().code(), Code::InvalidArgument, "report {number}");
    }
}

#[tokio::test]
async fn all_nodes_learn_what_an_engine_lacks_and_search_their_lookups_for_it() {
    let server = Server::start().await;
    let Sidecar { mut client, epoch, .. } = Sidecar::register(&server, 1, true).await;
    let heartbeat = api::HeartbeatRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: "r1".into(),
        epoch,
        needs_lookups: true,
        cache_incomplete: true,
        stored_blocks: 4,
        unplaced_blocks: 3,
        ..Default::default()
    };
    client.heartbeat(heartbeat.clone()).await.unwrap();
    let block = |token: u32| [token; BLOCK_TOKENS as usize];
    let prompt = |first: u32| wire::LookupRouteRequest { token_ids: [first, 7, 8].map(block).concat(), ..lookup("") };
    let content_hashes = vec![fingerprint::content_hash(&block(7))];
    let orphan = api::Orphan { adapter_id: String::new(), content_hashes };
    let search = |count: usize| api::FindAncestorsRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: "r1".into(),
        orphans: vec![orphan.clone(); count],
    };
    matched(&server, prompt(1)).await;
    let found = client.find_ancestors(search(MAX_ORPHANS)).await.unwrap().into_inner();
    assert_eq!(found.ancestors[0].prefix_hashes, [fingerprint::content_hash(&block(1))]);
    assert_eq!(client.find_ancestors(search(MAX_ORPHANS + 1)).await.unwrap_err().code(), Code::InvalidArgument);

    let peers = format!("prefixd={}", server.bound.node);
    let peer = Server::start_unready(&[("peers", &peers), ("node_name", "new"), ("bootstrap", "never")]).await;
    wait_until("the peer knows what the index lacks", async || {
        client.heartbeat(heartbeat.clone()).await.unwrap();
        let known = peer.running.node.view().heartbeats().pop();
        known.is_some_and(|(_, known)| known.is_cache_incomplete && known.unplaced_share() == Some(0.75))
    })
    .await;
    // The first heartbeat may have been part of the peer's snapshot.
    for (unplaced_blocks, share) in [(2, 0.5), (1, 0.25)] {
        wait_until("the peer gets a later heartbeat", async || {
            client.heartbeat(api::HeartbeatRequest { unplaced_blocks, ..heartbeat.clone() }).await.unwrap();
            let known = peer.running.node.view().heartbeats().pop();
            known.is_some_and(|(_, known)| known.unplaced_share() == Some(share))
        })
        .await;
    }
    wait_until("the peer contributes another candidate", async || {
        matched(&peer, prompt(2)).await;
        client.find_ancestors(search(1)).await.unwrap().into_inner().ancestors[0].ambiguous
    })
    .await;

    peer.stop().await;
    wait_until("the search continues without the stopped peer", async || {
        matched(&server, prompt(1)).await;
        client.find_ancestors(search(1)).await.unwrap().into_inner().ancestors[0] == found.ancestors[0]
    })
    .await;
}

#[tokio::test]
async fn each_registration_replaces_the_address() {
    let server = Server::start().await;
    for id in 1..=3 {
        let mut sidecar = Sidecar::register(&server, id, false).await;
        assert_eq!(sidecar.report(&["a"], &[]).await, ReportResult::Accepted);
        assert_eq!(state(&server).await.unwrap().address, format!("http://engine-{id}:8000"));
    }
    server.stop().await;
}

#[tokio::test]
async fn no_report_is_accepted_if_its_write_fails() {
    let server = Server::start().await;
    let mut sidecar = Sidecar::register(&server, 1, true).await;
    assert_eq!(sidecar.report(&["a"], &[]).await, ReportResult::Accepted);
    // Only Raft stops, so the gRPC port still takes reports.
    server.running.node.stop().await;
    for request in [
        api::ReportRequest { removed: Vec::new(), ..sidecar.next(&["b"], &[]) },
        sidecar.next(&[], &["a"]),
        sidecar.next(&["b"], &["a"]),
        api::ReportRequest { cleared: true, ..sidecar.next(&[], &[]) },
    ] {
        assert_eq!(sidecar.client.report(request).await.unwrap_err().code(), Code::Unavailable);
    }
}

#[tokio::test]
async fn the_increases_of_an_engines_counters_are_its_measured_hits() {
    let server = Server::start().await;
    let Sidecar { mut client, mut epoch, .. } = Sidecar::register(&server, 1, true).await;
    // The engine is warm. It gets a new sidecar after the first heartbeat, and restarts after the second.
    for (queried_tokens, found_tokens) in [(9_000, 9_000), (9_100, 9_020), (10, 0), (110, 50)] {
        if queried_tokens == 9_100 {
            epoch = Sidecar::register(&server, 2, false).await.epoch;
        }
        let heartbeat = api::HeartbeatRequest {
            tenant_id: "t".into(),
            model_id: "m".into(),
            replica_id: "r1".into(),
            epoch,
            counters: Some(api::CacheCounters { queried_tokens, found_tokens, ..Default::default() }),
            ..Default::default()
        };
        client.heartbeat(heartbeat).await.unwrap();
    }
    let tokens = async |kind: &str| {
        server.metric(&format!("prefixd_registered_engine_prompt_tokens_total{{kind=\"{kind}\"}}")).await
    };
    wait_until("the hits are counted", async || tokens("found").await == Some(70.0)).await;
    assert_eq!(tokens("queried").await, Some(210.0));
    assert_eq!(server.metric("prefixd_registered_engines{state=\"active\"}").await, Some(1.0));
    server.stop().await;
}

#[tokio::test]
async fn a_further_name_finds_exactly_the_engines_that_serve_it() {
    let server = Server::start().await;
    let mut client = EngineReportsClient::new(server.channel().await);
    for (replica, model, other_names) in [("r1", "m", vec!["chat"]), ("r2", "m", vec![]), ("r3", "n", vec!["chat"])] {
        let mut request = api::RegisterRequest { model_id: model.into(), ..registration(1, true) };
        request.replica.as_mut().unwrap().replica_id = replica.into();
        let epoch = client.register(request).await.unwrap().into_inner().epoch;
        let (replica_id, model_id) = (replica.to_owned(), model.to_owned());
        let stored = wire::CacheStateUpdate { replica_id, model_id, ..update(replica, 100) };
        let report = api::ReportRequest { epoch, sequence: 1, update: Some(stored), ..Default::default() };
        client.report(report).await.unwrap();
        let heartbeat = api::HeartbeatRequest {
            tenant_id: "t".into(),
            model_id: model.into(),
            replica_id: replica.into(),
            epoch,
            other_model_names: other_names.into_iter().map(str::to_owned).collect(),
            ..Default::default()
        };
        client.heartbeat(heartbeat).await.unwrap();
    }
    for (hash, expected) in [("r1", Some(100)), ("r2", None), ("r3", Some(100))] {
        let request = wire::LookupRouteRequest { model_id: "chat".into(), ..lookup(hash) };
        assert_eq!(matched(&server, request).await, expected, "{hash}");
        let (tenant_id, model_id) = ("t".into(), "chat".into());
        let request = wire::LookupPdRouteRequest {
            tenant_id,
            model_id,
            prefix_hash: hash.into(),
            prefix_token_count: 100,
            ..Default::default()
        };
        let chosen = server.client().await.lookup_pd_route(request).await.unwrap().into_inner().prefill_replica_id;
        assert_eq!(chosen == hash, expected.is_some(), "{hash}");
    }
    let request = wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "chat".into() };
    let registered = server.client().await.get_cache_state(request).await.unwrap().into_inner().registered_replicas;
    assert_eq!(registered.iter().map(|replica| replica.replica_id.as_str()).collect::<Vec<_>>(), ["r1", "r3"]);
    server.stop().await;
}

#[tokio::test]
async fn a_local_rank_counts_from_the_first_rank_of_its_server() {
    let server = Server::start().await;
    let mut client = EngineReportsClient::new(server.channel().await);
    let mut request = registration(1, true);
    request.replica.as_mut().unwrap().data_parallel_rank = 6;
    let epoch = client.register(request).await.unwrap().into_inner().epoch;
    assert_eq!(state(&server).await.unwrap().local_rank, None);
    // The other ranks of the server aren't registered.
    for (first_rank, ranks, local_rank) in [(4, 4, Some(2)), (0, 8, Some(6)), (6, 1, None)] {
        let heartbeat = api::HeartbeatRequest {
            tenant_id: "t".into(),
            model_id: "m".into(),
            replica_id: "r1".into(),
            epoch,
            first_rank,
            ranks,
            ..Default::default()
        };
        client.heartbeat(heartbeat).await.unwrap();
        assert_eq!(state(&server).await.unwrap().local_rank, local_rank);
    }
    server.stop().await;
}

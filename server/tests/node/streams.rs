//! StreamCacheEvents and StreamMetrics.

use super::*;
use prefixd_proto::inferencecache::cache_event::Type;
use std::collections::BTreeSet;
use tonic::{Code, Streaming};

fn request() -> wire::StreamEventsRequest {
    wire::StreamEventsRequest { tenant_id: "t".into(), ..Default::default() }
}

async fn next(events: &mut Streaming<wire::CacheEvent>) -> wire::CacheEvent {
    tokio::time::timeout(TIMEOUT, events.message()).await.unwrap().unwrap().unwrap()
}

/// Kind, replica and hash of an event.
fn content(event: &wire::CacheEvent) -> (Type, &str, &[u8]) {
    (event.r#type(), &event.replica_id, &event.prefix_hash)
}

async fn report(server: &Server, updates: Vec<wire::CacheStateUpdate>) {
    let ack = server.client().await.report_cache_state(tokio_stream::iter(updates)).await.unwrap().into_inner();
    assert!(ack.accepted);
}

/// Blocks of a [`chain_update`].
const CHAIN_BLOCKS: u32 = 4_000;

fn block_hash(chain: u32, block: u32) -> Vec<u8> {
    [chain, block].map(u32::to_le_bytes).concat()
}

/// Update of replica `r1` with a long chain.
fn chain_update(chain: u32) -> wire::CacheStateUpdate {
    let block_hashes: Vec<_> = (0..CHAIN_BLOCKS).map(|block| block_hash(chain, block).into()).collect();
    let entry =
        wire::PrefixEntry { block_token_counts: vec![16; block_hashes.len()], block_hashes, ..Default::default() };
    wire::CacheStateUpdate { prefixes: vec![entry], ..update("", 0) }
}

#[tokio::test]
async fn streams_events_of_one_tenant_and_continues_after_any() {
    let server = Server::start().await;
    let mut client = server.client().await;
    report(&server, vec![update("before", 100)]).await;
    let events = client.stream_cache_events(request()).await.unwrap();
    let start = events.metadata().get("x-prefixd-applied-index").unwrap().to_str().unwrap().parse().unwrap();
    let mut events = events.into_inner();
    report(&server, vec![wire::CacheStateUpdate { tenant_id: "other".into(), ..update("x", 100) }]).await;
    report(&server, vec![update("a", 100), update("b", 100)]).await;
    // A stream has only the result of each log entry, so the eviction needs an entry of its own.
    client.publish_event(prefixd_harness::producer::committed(eviction("a"))).await.unwrap();
    client.publish_event(wire::CacheEvent { r#type: Type::AllCleared as i32, ..eviction("") }).await.unwrap();
    let mut all = Vec::new();
    for expected in [
        (Type::PrefixAdded, "r1", &b"a"[..]),
        (Type::PrefixAdded, "r1", b"b"),
        (Type::PrefixEvicted, "r1", b"a"),
        (Type::AllCleared, "r1", b""),
    ] {
        let event = next(&mut events).await;
        assert_eq!(content(&event), expected, "{event:?}");
        all.push(event);
    }
    assert_eq!((&*all[0].hash_scheme, &*all[0].model_id, &*all[0].tenant_id), ("vllm", "m", "t"));
    for (at, event) in all.iter().enumerate() {
        let (after_log_index, after_log_position) = (event.log_index, event.log_position);
        let after = wire::StreamEventsRequest { after_log_index, after_log_position, ..request() };
        let mut rest = client.stream_cache_events(after).await.unwrap().into_inner();
        for expected in &all[at + 1..] {
            assert_eq!(next(&mut rest).await, *expected, "after {event:?}");
        }
    }
    let types = vec![Type::AllCleared as i32];
    let cleared = wire::StreamEventsRequest { types, after_log_index: all[0].log_index, ..request() };
    let mut cleared = client.stream_cache_events(cleared).await.unwrap().into_inner();
    assert_eq!(next(&mut cleared).await, all[3]);
    assert_eq!(server.metric("prefixd_event_streams").await.map(|open| open >= 2.0), Some(true));
    let all_tenants =
        wire::StreamEventsRequest { after_log_index: start, after_log_position: u32::MAX, ..Default::default() };
    let mut all_tenants = client.stream_cache_events(all_tenants).await.unwrap().into_inner();
    assert_eq!(next(&mut all_tenants).await.tenant_id, "other");
    server.stop().await;
    let end = loop {
        match events.message().await {
            Ok(Some(_)) => {}
            end => break end,
        }
    };
    assert_eq!(end.unwrap_err().code(), Code::Unavailable, "the client should use another node");
}

#[tokio::test]
async fn a_slow_reader_is_told_that_it_missed_events() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let mut events = client.stream_cache_events(request()).await.unwrap().into_inner();
    // More than a node keeps.
    for chain in 0..100_u32 {
        report(&server, vec![chain_update(chain)]).await;
    }
    report(&server, vec![update("last", 100)]).await;
    let (mut missed, mut received, mut before) = (0, 0, (0, 0));
    loop {
        let event = next(&mut events).await;
        assert!((event.log_index, event.log_position) > before, "{event:?} after {before:?}");
        before = (event.log_index, event.log_position);
        missed += u64::from(event.missed_events);
        received += 1;
        if *event.prefix_hash == *b"last" {
            break;
        }
    }
    assert!(missed > 0 && received < 100 * 4_000, "missed {missed}, received {received}");
    assert_eq!(server.metric("prefixd_event_streams_behind_total").await, Some(missed as f64));
    server.stop().await;
}

/// Chains of a listing that is far larger than the buffers of a [`narrow_client`].
const LISTED_CHAINS: u32 = 4;

/// Replicas and hashes.
type Entries = BTreeSet<(String, Vec<u8>)>;

/// Client with a small flow-control window, so that a listing pauses when the test doesn't read.
async fn narrow_client(server: &Server) -> InferenceCacheClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", server.bound.grpc)).unwrap();
    InferenceCacheClient::new(endpoint.initial_stream_window_size(16_384_u32).connect().await.unwrap())
}

/// Reports the chains for a long listing, and returns their entries.
async fn report_listed_chains(server: &Server) -> Entries {
    let mut entries = Entries::new();
    for chain in 0..LISTED_CHAINS {
        report(server, vec![chain_update(chain)]).await;
        entries.extend((0..CHAIN_BLOCKS).map(|block| ("r1".to_owned(), block_hash(chain, block))));
    }
    entries
}

/// A reader that follows the rules of inferencecache.proto.
struct Watcher {
    events: Streaming<wire::CacheEvent>,
    entries: Entries,
    listings: u32,
}

impl Watcher {
    /// Opens a stream, and reads it up to the first entry of the listing.
    async fn start(client: &mut InferenceCacheClient<Channel>) -> Self {
        let listing = wire::StreamEventsRequest { send_initial_entries: true, ..request() };
        let events = client.stream_cache_events(listing).await.unwrap().into_inner();
        let mut watcher = Self { events, entries: Entries::new(), listings: 0 };
        assert!(watcher.apply_next().await.listing_started);
        assert_eq!(watcher.apply_next().await.r#type(), Type::PrefixAdded);
        watcher
    }

    async fn apply_next(&mut self) -> wire::CacheEvent {
        let event = next(&mut self.events).await;
        let entry = (event.replica_id.clone(), event.prefix_hash.to_vec());
        if event.listing_started {
            self.entries.clear();
            self.listings += 1;
        }
        match event.r#type() {
            Type::PrefixAdded => _ = self.entries.insert(entry),
            Type::PrefixEvicted => _ = self.entries.remove(&entry),
            Type::AllCleared => self.entries.retain(|(replica, _)| *replica != event.replica_id),
            Type::Unspecified | Type::ReplicaUpdated => {}
        }
        event
    }

    /// Reads the rest of the listing, and returns the event that finishes it.
    async fn finish_listing(&mut self) -> wire::CacheEvent {
        loop {
            let event = self.apply_next().await;
            if event.listing_finished {
                return event;
            }
            assert_eq!((event.log_index, event.missed_events), (0, false), "{event:?}");
        }
    }
}

#[tokio::test]
async fn a_listing_includes_the_changes_during_it_and_is_continued_without_a_gap() {
    let server = Server::start().await;
    report(&server, vec![wire::CacheStateUpdate { replica_id: "cleared".into(), ..update("x", 100) }]).await;
    report(&server, vec![wire::CacheStateUpdate { tenant_id: "other".into(), ..update("secret", 100) }]).await;
    let mut expected = report_listed_chains(&server).await;
    let mut client = narrow_client(&server).await;
    let mut watcher = Watcher::start(&mut client).await;

    // The listing has passed the first two entries, and hasn't reached the third.
    for (kind, replica, hash) in [
        (Type::AllCleared, "cleared", Vec::new()),
        (Type::PrefixEvicted, "r1", block_hash(0, 0)),
        (Type::PrefixEvicted, "r1", block_hash(LISTED_CHAINS - 1, CHAIN_BLOCKS - 1)),
    ] {
        expected.remove(&(replica.to_owned(), hash.clone()));
        let event = wire::CacheEvent {
            r#type: kind as i32,
            replica_id: replica.into(),
            model_id: "m".into(),
            tenant_id: "t".into(),
            prefix_hash: hash.into(),
            ..Default::default()
        };
        client.publish_event(event).await.unwrap();
    }
    report(&server, vec![update("during", 100)]).await;
    expected.insert(("r1".to_owned(), b"during".to_vec()));
    let finished = watcher.finish_listing().await;
    assert_eq!(watcher.entries.symmetric_difference(&expected).next(), None);
    assert_eq!(watcher.listings, 1);

    report(&server, vec![update("after", 100)]).await;
    let after = watcher.apply_next().await;
    assert_eq!(content(&after), (Type::PrefixAdded, "r1", &b"after"[..]));
    let resume = wire::StreamEventsRequest {
        send_initial_entries: true,
        after_cluster_id: finished.cluster_id.clone(),
        after_log_index: finished.log_index,
        after_log_position: finished.log_position,
        ..request()
    };
    let mut resumed = client.stream_cache_events(resume).await.unwrap().into_inner();
    assert_eq!(next(&mut resumed).await, after);
    server.stop().await;
}

#[tokio::test]
async fn a_listing_starts_over_after_missed_changes() {
    let server = Server::start().await;
    let expected = report_listed_chains(&server).await;
    let mut watcher = Watcher::start(&mut narrow_client(&server).await).await;
    // More than a node keeps.
    for _ in 0..70 {
        report(&server, vec![wire::CacheStateUpdate { tenant_id: "other".into(), ..chain_update(99) }]).await;
    }
    let finished = watcher.finish_listing().await;
    assert_eq!(watcher.entries.symmetric_difference(&expected).next(), None);
    assert_eq!(watcher.listings, 2);
    assert!(finished.log_index > 70, "{finished:?}");

    let listing = wire::StreamEventsRequest {
        send_initial_entries: true,
        after_log_index: 1,
        after_cluster_id: finished.cluster_id,
        ..request()
    };
    let mut too_late = server.client().await.stream_cache_events(listing).await.unwrap().into_inner();
    assert!(next(&mut too_late).await.listing_started);
    drop(too_late);
    server.stop().await;
}

#[tokio::test]
async fn stalled_listings_do_not_delay_other_callers() {
    let listing_page_timeout = 10 * TIMEOUT;
    let server = Server::start_with_limits(&[], FixedLimits { listing_page_timeout, ..FixedLimits::default() }).await;
    report_listed_chains(&server).await;
    let stalled = stall_four_listings(&mut narrow_client(&server).await).await;
    Watcher::start(&mut server.client().await).await.finish_listing().await;
    drop(stalled);
    server.stop().await;
}

async fn stall_four_listings(client: &mut InferenceCacheClient<Channel>) -> Vec<Watcher> {
    let mut stalled = Vec::new();
    for _ in 0..4 {
        stalled.push(Watcher::start(client).await);
    }
    stalled
}

#[tokio::test]
async fn stalled_listings_delay_their_caller_until_they_are_ended() {
    let listing_page_timeout = Duration::from_secs(3);
    let server = Server::start_with_limits(&[], FixedLimits { listing_page_timeout, ..FixedLimits::default() }).await;
    report_listed_chains(&server).await;
    let mut client = narrow_client(&server).await;
    let began = Instant::now();
    let stalled = stall_four_listings(&mut client).await;
    Watcher::start(&mut client).await;
    assert!(began.elapsed() >= listing_page_timeout, "one caller had five listings");
    drop(stalled);
    server.stop().await;
}

#[tokio::test]
async fn streams_metrics_by_name() {
    let server = Server::start().await;
    report(&server, vec![update("a", 100)]).await;
    let mut client = server.client().await;
    let names = vec!["inferencecache_index_entries".to_owned()];
    let request = wire::StreamMetricsRequest { names, interval_ms: 1 };
    let mut metrics = client.stream_metrics(request).await.unwrap().into_inner();
    let mut next = async || tokio::time::timeout(TIMEOUT, metrics.message()).await.unwrap().unwrap().unwrap();
    let metric = next().await;
    assert_eq!((&*metric.name, &*metric.r#type, metric.value), ("inferencecache_index_entries", "gauge", 1.0));
    assert_eq!(metric.labels["model"], "m");
    assert!(metric.timestamp_us > 0);
    report(&server, vec![update("b", 100)]).await;
    wait_until("a later message has the new value", async || next().await.value == 2.0).await;
    let mut all = client.stream_metrics(wire::StreamMetricsRequest::default()).await.unwrap().into_inner();
    let first = all.message().await.unwrap().unwrap();
    assert!(first.name.starts_with("inferencecache_"), "{first:?}");
    server.stop().await;
}

/// Readers of the test below. One of them reads nothing.
const READERS: usize = 100;
const REPORTS: u32 = 500;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_readers_get_all_events_while_one_is_stalled() {
    let reports = prefixd_test_seeds::scaled(REPORTS.into()) as u32;
    let server = Server::start().await;
    let _stalled = server.client().await.stream_cache_events(request()).await.unwrap().into_inner();
    let mut readers = tokio::task::JoinSet::new();
    for _ in 1..READERS {
        let mut events = server.client().await.stream_cache_events(request()).await.unwrap().into_inner();
        readers.spawn(async move {
            let mut delays = Vec::new();
            for expected in 0..reports {
                let event = next(&mut events).await;
                let (number, sent_us) = event.prefix_hash.split_at(4);
                assert_eq!(number, expected.to_be_bytes(), "{event:?}");
                delays.push(now_us().saturating_sub(u64::from_be_bytes(sent_us.try_into().unwrap())));
            }
            delays
        });
    }
    let mut client = server.client().await;
    for number in 0..reports {
        let mut report = update("", 100);
        report.prefixes[0].prefix_hash = [&number.to_be_bytes()[..], &now_us().to_be_bytes()].concat().into();
        client.report_cache_state(tokio_stream::iter([report])).await.unwrap();
    }
    let mut delays = readers.join_all().await.concat();
    delays.sort_unstable();
    let [p50, p99] = [50, 99].map(|percent| delays[delays.len() * percent / 100] as f64 / 1e3);
    println!("{READERS} readers: an event arrives {p50:.1} ms (median) or {p99:.1} ms (p99) after it was sent");
    server.stop().await;
}

fn now_us() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    u64::try_from(now.as_micros()).unwrap()
}

#[tokio::test]
async fn a_position_of_another_cluster_is_not_continued() {
    let server = Server::start().await;
    assert_serving(&server).await;
    let mut client = server.client().await;
    for (cluster, send_initial_entries) in [("another", true), ("", true), ("another", false)] {
        let request = wire::StreamEventsRequest {
            after_log_index: server.running.node.applied_index(),
            after_cluster_id: cluster.into(),
            send_initial_entries,
            ..request()
        };
        let first = next(&mut client.stream_cache_events(request).await.unwrap().into_inner()).await;
        assert_eq!(first.listing_started, send_initial_entries, "{first:?}");
        assert_eq!(first.missed_events, !send_initial_entries, "{first:?}");
    }
    server.stop().await;
}

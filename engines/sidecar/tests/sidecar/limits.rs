//! Engines that exceed the limits, and tasks that fail.

use crate::engine::{BLOCK, publish_events, reserve_socket_addrs, serve_http};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prefixd_proto::engine::{
    FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};
use prefixd_sidecar::blocks::BlockMap;
use prefixd_sidecar::budget::Budget;
use prefixd_sidecar::decode::{Adapter, Attention, Event, ExtraKey, Stored, decode};
use prefixd_sidecar::drops::DropReason;
use prefixd_sidecar::engine_http::EngineApi;
use prefixd_sidecar::reporter::Identity;
use prefixd_sidecar::state_file::{saved_files, store_copy, trim_folder};
use prefixd_sidecar::{CallError, Cluster, EngineSettings, Replicas, subscribe};
use prefixd_simulator::engine::events::EventPublisher;
use prometheus_client::registry::Registry;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A cluster that never answers, and may panic at the first registration.
struct Silent {
    panics: Mutex<bool>,
}

impl Cluster for Silent {
    fn register(&self, _: RegisterRequest) -> BoxFuture<'_, Result<RegisterResponse, CallError>> {
        Box::pin(async move {
            let panics = std::mem::take(&mut *self.panics.lock());
            assert!(!panics, "an injected failure");
            std::future::pending().await
        })
    }

    fn report(&self, _: ReportRequest) -> BoxFuture<'_, Result<ReportResponse, CallError>> {
        Box::pin(std::future::pending())
    }

    fn heartbeat(&self, _: HeartbeatRequest) -> BoxFuture<'_, Option<HeartbeatResponse>> {
        Box::pin(async move { None })
    }

    fn find_ancestors(&self, _: FindAncestorsRequest) -> BoxFuture<'_, FindAncestorsResponse> {
        Box::pin(async move { FindAncestorsResponse::default() })
    }

    fn replaced<'a>(&'a self, _: &'a Identity) -> BoxFuture<'a, ()> {
        Box::pin(async move {})
    }

    fn has_next_subscriber(&self) -> bool {
        true
    }
}

/// An engine, and the metrics of its subscription.
struct Subscribed {
    events: EventPublisher,
    metrics: Registry,
}

impl Subscribed {
    async fn start(budget: &Arc<Budget>, panics: bool) -> Self {
        let sockets = reserve_socket_addrs();
        let sockets = [sockets[0].as_str(), sockets[1].as_str()];
        let events = publish_events(sockets).await;
        let api = EngineApi::new(&serve_http(sockets, true), None).unwrap();
        let settings = EngineSettings { budget: Arc::clone(budget), ..EngineSettings::new(api) };
        let replicas = Arc::new(Replicas::default());
        let mut metrics = Registry::default();
        Arc::clone(&replicas).register(&mut metrics);
        let cluster = Arc::new(Silent { panics: Mutex::new(panics) });
        tokio::spawn(subscribe(settings, cluster, replicas, CancellationToken::new()));
        Self { events, metrics }
    }

    async fn store(&mut self, names: Range<u64>) {
        let names: Vec<u64> = names.collect();
        let tokens: Vec<u32> = names.iter().flat_map(|name| [*name as u32; BLOCK]).collect();
        self.events.store(None, &names, &tokens).await;
    }

    async fn wait_for(&self, metric: &str, value: f64) {
        let mut page = String::new();
        for _ in 0..3_000 {
            page.clear();
            prometheus_client::encoding::text::encode(&mut page, &self.metrics).unwrap();
            let mut samples = prefixd_net::metrics_text::samples(&page);
            if samples.any(|sample| sample.name.ends_with(metric) && sample.value == value) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{metric} isn't {value}: {page}");
    }
}

#[tokio::test]
async fn a_subscription_starts_again_after_a_panic() {
    let mut engine = Subscribed::start(&Arc::default(), true).await;
    engine.wait_for("restarts_total", 1.0).await;
    engine.store(0..3).await;
    engine.wait_for("held_blocks", 3.0).await;
}

#[tokio::test]
async fn an_engine_cannot_take_the_memory_of_another() {
    let budget = Arc::new(Budget::new(1_000 * 64));
    let mut greedy = Subscribed::start(&budget, false).await;
    greedy.store(0..2_000).await;
    for first in (0..2_000).step_by(200) {
        greedy.store(first..first + 200).await;
    }
    greedy.wait_for("oversized_messages_total", 1.0).await;
    greedy.wait_for("dropped_blocks_total", 1_200.0).await;
    greedy.wait_for("held_blocks", 800.0).await;
    let mut modest = Subscribed::start(&budget, false).await;
    modest.store(0..200).await;
    modest.wait_for("held_blocks", 200.0).await;
    greedy.wait_for("held_blocks", 0.0).await;
}

fn block(name: u64) -> Stored {
    Stored { hashes: vec![name], tokens: vec![name as u32], block_size: 1, ..Stored::default() }
}

#[test]
fn no_kind_of_event_grows_a_full_map() {
    const MAX_BYTES: usize = 32 << 10;
    let floods: [fn(u64) -> Stored; 5] = [
        block,
        |name| Stored { hashes: vec![name], ..block(name / 2) },
        |name| Stored { attention: Attention::State, group: 1, ..block(name) },
        |name| Stored { adapter: Adapter::Named(format!("{name:0500}")), ..block(0) },
        |name| Stored { parent: Some(u64::MAX), extra_keys: vec![vec![ExtraKey::Other; 100]], ..block(name) },
    ];
    for flood in floods {
        let mut map = BlockMap::default();
        map.set_max_bytes(MAX_BYTES);
        let mut peak = 0;
        for name in 0..2_000 {
            map.apply(&Event::Stored(flood(name)));
            peak = peak.max(map.bytes());
        }
        assert!((MAX_BYTES / 2..MAX_BYTES + 1_024).contains(&peak), "{peak} bytes for {:?}", flood(0));
        map.apply(&Event::Cleared);
        assert_eq!(map.bytes(), 0);
    }
}

#[test]
fn an_event_with_too_many_keys_is_dropped() {
    let mut message = b"\x92\0\x91\x82\xa4type\xabBlockStored\xaaextra_keys\x92".to_vec();
    for _ in 0..2 {
        rmp::encode::write_array_len(&mut message, 140_000).unwrap();
        message.resize(message.len() + 140_000, 0);
    }
    assert_eq!(decode(&message).unwrap().drops.get(DropReason::Malformed), 1);
}

#[test]
fn only_the_newest_files_of_an_engine_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    store_copy(dir.path(), "a.blocks", 2_000_000, &[0; 10]).unwrap();
    store_copy(dir.path(), "b.blocks", 1_000_000, &[0; 10]).unwrap();
    trim_folder(dir.path(), 15);
    assert_eq!(saved_files(dir.path()).into_keys().collect::<Vec<_>>(), ["a.blocks"]);
}

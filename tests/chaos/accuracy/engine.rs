//! A cache that announces each block once and evicts prompts from their ends, as vLLM does, with one of two producers.

use futures::future::try_join_all;
use prefixd_client::Client;
use prefixd_index::fingerprint;
use prefixd_proto::inferencecache::cache_event::Type;
use prefixd_proto::inferencecache::{CacheEvent, CacheStateUpdate, PrefixEntry};
use prefixd_simulator::engine::events::EventPublisher;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::process::Stdio;
use tokio::process::{Child, Command};

pub(super) const BLOCK_TOKENS: usize = 16;
const CACHE_BLOCKS: usize = 250;

/// The ports of an engine, and the sidecar that reads them. The engine can't replay its events.
struct Sidecar {
    http: StubEngine,
    events: EventPublisher,
    process: Option<Child>,
}

pub(super) struct Engine {
    pub(super) name: &'static str,
    /// While true, the announcements of stored blocks are lost.
    pub(super) loses_events: bool,
    /// Prefix hashes, the least recently used first.
    cache: Vec<u64>,
    /// Without a sidecar, the engine forwards its events with the calls of the contract.
    sidecar: Option<Sidecar>,
    client: Client,
}

pub(super) fn hashes(prompt: &[u32]) -> Vec<u64> {
    fingerprint::chain(prompt, BLOCK_TOKENS).collect()
}

/// The engine's own names of some blocks.
fn names(hashes: &[u64]) -> Vec<u64> {
    hashes.iter().map(|hash| !hash).collect()
}

async fn publish_events(http: &StubEngine) -> EventPublisher {
    let events = EventPublisher::bind("tcp://127.0.0.1:0", "tcp://127.0.0.1:0").await.unwrap();
    let source = json!({"enable_kv_cache_events": true, "endpoint": format!("tcp://*:{}", events.ports()[0])});
    http.set_page("/kv_event_sources", json!({"0": source}));
    events
}

impl Engine {
    pub(super) fn with_contract(name: &'static str, client: &Client) -> Self {
        Self { name, loses_events: false, cache: Vec::new(), sidecar: None, client: client.clone() }
    }

    /// The sidecar isn't started yet.
    pub(super) async fn with_sidecar(name: &'static str, client: &Client) -> Self {
        let http = StubEngine::start();
        http.set_page("/v1/models", json!({"data": [{"id": "m", "owned_by": "vllm"}]}));
        let events = publish_events(&http).await;
        Self { sidecar: Some(Sidecar { http, events, process: None }), ..Self::with_contract(name, client) }
    }

    pub(super) fn has_sidecar(&self) -> bool {
        self.sidecar.is_some()
    }

    /// Kills the sidecar, and starts another one without any state.
    pub(super) fn restart_sidecar(&mut self, servers: &str) {
        let Some(sidecar) = &mut self.sidecar else { return };
        let mut command = Command::new(prefixd_harness::binary());
        command.args(["sidecar", "--engine", &sidecar.http.url(), "--server", servers, "--replica-id", self.name]);
        sidecar.process = Some(command.stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap());
    }

    pub(super) async fn restart(&mut self) {
        self.cache.clear();
        match &mut self.sidecar {
            Some(sidecar) => sidecar.events = publish_events(&sidecar.http).await,
            None => self.clear_entries().await,
        }
    }

    /// Removes the engine's entries from the index, without telling its sidecar.
    pub(super) async fn clear_entries(&self) {
        self.client.publish(self.event(Type::AllCleared, &[])).await.unwrap();
    }

    pub(super) fn cached_blocks(&self, prompt: &[u32]) -> usize {
        hashes(prompt).iter().take_while(|hash| self.cache.contains(hash)).count()
    }

    /// Evicts a prompt that shares no block with another, and caches it again.
    pub(super) async fn recompute(&mut self, prompt: &[u32]) {
        let hashes = hashes(prompt);
        self.cache.retain(|hash| !hashes.contains(hash));
        if let Some(sidecar) = &mut self.sidecar {
            sidecar.events.remove(&names(&hashes)).await;
        }
        self.compute(prompt).await;
    }

    /// Caches a prompt, and announces the changes.
    pub(super) async fn compute(&mut self, prompt: &[u32]) {
        let hits = self.cached_blocks(prompt);
        let hashes = hashes(prompt);
        self.cache.retain(|hash| !hashes.contains(hash));
        self.cache.extend(hashes.iter().rev());
        let evicted: Vec<u64> = self.cache.drain(..self.cache.len().saturating_sub(CACHE_BLOCKS)).collect();
        match &mut self.sidecar {
            Some(sidecar) if self.loses_events => sidecar.events.lose(),
            Some(sidecar) => {
                let parent = names(&hashes[..hits]).pop();
                sidecar.events.remove(&names(&evicted)).await;
                sidecar.events.store(parent, &names(&hashes[hits..]), &prompt[hits * BLOCK_TOKENS..]).await;
            }
            None => self.forward(&hashes, hits, &evicted).await,
        }
    }

    async fn forward(&self, hashes: &[u64], hits: usize, evicted: &[u64]) {
        let events = evicted.iter().map(|hash| self.event(Type::PrefixEvicted, &fingerprint::to_bytes(*hash)));
        try_join_all(events.map(|event| self.client.publish(event))).await.unwrap();
        if self.loses_events {
            return;
        }
        let entries = hashes.iter().zip(1..).skip(hits).map(|(hash, blocks)| PrefixEntry {
            prefix_hash: fingerprint::to_bytes(*hash).to_vec().into(),
            token_count: blocks * BLOCK_TOKENS as i32,
            ..Default::default()
        });
        let update = CacheStateUpdate {
            tenant_id: "default".into(),
            model_id: "m".into(),
            replica_id: self.name.into(),
            hash_scheme: "vllm".into(),
            prefixes: entries.collect(),
            ..Default::default()
        };
        self.client.report(vec![update]).await.unwrap();
    }

    fn event(&self, kind: Type, hash: &[u8]) -> CacheEvent {
        CacheEvent {
            r#type: kind.into(),
            tenant_id: "default".into(),
            model_id: "m".into(),
            replica_id: self.name.into(),
            prefix_hash: hash.to_vec().into(),
            ..Default::default()
        }
    }
}

//! An engine that announces each block once, as vLLM does, and its producer.

use super::cache::{Block, Cache, Group, WINDOW_BLOCKS};
use futures::future::try_join_all;
use prefixd_client::Client;
use prefixd_index::fingerprint;
use prefixd_proto::inferencecache::cache_event::Type;
use prefixd_proto::inferencecache::{CacheEvent, CacheStateUpdate, PrefixEntry};
use prefixd_simulator::engine::events::EventPublisher;
use prefixd_test_support::stub_engine::StubEngine;
use rmp::encode;
use serde_json::{Value, json};
use std::ops::Range;
use std::process::Stdio;
use tempfile::TempDir;
use tokio::process::{Child, Command};

pub(super) const BLOCK_TOKENS: usize = 16;
const CACHE_BLOCKS: usize = 120;

/// The kinds of engines, which are measured separately.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Kind {
    /// A model with full attention, and a sidecar.
    Dense,
    /// A model with a sliding window, and a sidecar.
    Window,
    /// A model with linear attention, and a sidecar.
    Linear,
    /// A model with full attention, whose events are forwarded with the calls of the contract.
    Unregistered,
}

/// What happens to an engine's events.
#[derive(Copy, Clone, PartialEq)]
pub(super) enum Delivery {
    Complete,
    /// All events are lost, which leaves a gap in their sequence numbers.
    Lost,
    /// Evictions are withheld without a gap, as if the index never applied them.
    WithoutEvictions,
}

/// The ports of an engine, and the sidecar that reads them. The engine can't replay its events.
struct Sidecar {
    http: StubEngine,
    events: EventPublisher,
    /// The process and its state directory.
    process: Option<(Child, TempDir)>,
}

pub(super) struct Engine {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) delivery: Delivery,
    /// Prefix hashes whose latest event was a lost eviction. Empty with a sidecar, which must notice the loss.
    pub(super) lost_evictions: Vec<u64>,
    cache: Cache,
    sidecar: Option<Sidecar>,
    client: Client,
}

pub(super) fn hashes(prompt: &[u32]) -> Vec<u64> {
    fingerprint::chain(prompt, BLOCK_TOKENS).collect()
}

/// The engine's own name of a block.
fn name(hash: u64) -> u64 {
    !hash
}

fn names(blocks: &[Block], group: Group) -> Vec<u64> {
    blocks.iter().filter(|block| block.group == group).map(|block| name(block.hash)).collect()
}

fn write_msgpack(bytes: &mut Vec<u8>, value: &Value) -> Option<()> {
    match value {
        Value::Null => encode::write_nil(bytes).ok(),
        Value::Bool(value) => encode::write_bool(bytes, *value).ok(),
        Value::Number(number) => encode::write_u64(bytes, number.as_u64()?).ok(),
        Value::String(text) => encode::write_str(bytes, text).ok(),
        Value::Array(items) => {
            encode::write_array_len(bytes, items.len() as u32).ok()?;
            items.iter().try_for_each(|item| write_msgpack(bytes, item))
        }
        Value::Object(fields) => {
            encode::write_map_len(bytes, fields.len() as u32).ok()?;
            for (key, value) in fields {
                encode::write_str(bytes, key).ok()?;
                write_msgpack(bytes, value)?;
            }
            Some(())
        }
    }
}

async fn publish_events(http: &StubEngine) -> EventPublisher {
    let events = EventPublisher::bind("tcp://127.0.0.1:0", "tcp://127.0.0.1:0").await.unwrap();
    let source = json!({"enable_kv_cache_events": true, "endpoint": format!("tcp://*:{}", events.ports()[0])});
    http.set_page("/kv_event_sources", json!({"0": source}));
    events
}

impl Sidecar {
    async fn new() -> Self {
        let http = StubEngine::start();
        http.set_page("/v1/models", json!({"data": [{"id": "m", "owned_by": "vllm"}]}));
        let events = publish_events(&http).await;
        Self { http, events, process: None }
    }

    async fn send(&mut self, events: &[Value], delivery: Delivery) {
        if delivery == Delivery::Lost {
            self.events.lose();
        } else {
            let write = |bytes: &mut Vec<u8>| events.iter().try_for_each(|event| write_msgpack(bytes, event));
            self.events.send(events.len() as u32, write).await;
        }
    }
}

impl Engine {
    /// The sidecar isn't started yet.
    pub(super) async fn new(name: &'static str, kind: Kind, client: &Client) -> Self {
        let cache = match kind {
            Kind::Window => Cache::new(&[Group::FullAttention, Group::SlidingWindow]),
            Kind::Linear => Cache::new(&[Group::FullAttention, Group::State]),
            Kind::Dense | Kind::Unregistered => Cache::new(&[Group::FullAttention]),
        };
        let sidecar = if kind == Kind::Unregistered { None } else { Some(Sidecar::new().await) };
        Self {
            name,
            kind,
            delivery: Delivery::Complete,
            lost_evictions: Vec::new(),
            cache,
            sidecar,
            client: client.clone(),
        }
    }

    /// Kills the sidecar, and starts another one without any state.
    pub(super) fn restart_sidecar(&mut self, servers: &str) {
        let Some(sidecar) = &mut self.sidecar else { return };
        let mut command = Command::new(prefixd_harness::binary());
        command.args(["sidecar", "--engine", &sidecar.http.url(), "--server", servers, "--replica-id", self.name]);
        let state_dir = TempDir::new().unwrap();
        command.arg("--state-dir").arg(state_dir.path());
        sidecar.process = Some((command.stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap(), state_dir));
    }

    pub(super) async fn restart(&mut self) {
        self.cache.shrink_to(0);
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
        self.cache.hits(&hashes(prompt))
    }

    /// Evicts a prompt that shares no block with another, and caches it again.
    pub(super) async fn recompute(&mut self, prompt: &[u32]) {
        let evicted = self.cache.evict(&hashes(prompt));
        if self.sidecar.is_some() {
            self.announce_evicted(&evicted).await;
        }
        self.compute(prompt).await;
    }

    /// Evicts the least recently used blocks, as an engine does whose running requests need the memory.
    pub(super) async fn shrink_to(&mut self, blocks: usize) {
        let evicted = self.cache.shrink_to(blocks);
        self.announce_evicted(&evicted).await;
    }

    /// Caches a prompt, and announces the changes.
    pub(super) async fn compute(&mut self, prompt: &[u32]) {
        let hashes = hashes(prompt);
        let hits = self.cache.hits(&hashes);
        let stored = self.cache.store(&hashes);
        self.shrink_to(CACHE_BLOCKS).await;
        let Some(sidecar) = &mut self.sidecar else { return self.report(&hashes, hits).await };
        let event = |group: Group, names: Vec<u64>, blocks: Range<usize>| {
            let kind = match group {
                Group::FullAttention => "full_attention",
                Group::SlidingWindow => "sliding_window",
                Group::State => "mamba",
            };
            json!({
                "type": "BlockStored",
                "block_hashes": names,
                "parent_block_hash": hashes[..blocks.start].last().copied().map(name),
                "token_ids": prompt[blocks.start * BLOCK_TOKENS..blocks.end * BLOCK_TOKENS],
                "block_size": BLOCK_TOKENS,
                "group_idx": group as u8,
                "kv_cache_spec_kind": kind,
                "kv_cache_spec_sliding_window": (group == Group::SlidingWindow).then_some(WINDOW_BLOCKS * BLOCK_TOKENS),
            })
        };
        // As in vLLM 0.36, the full attention comes last, and the final state has an event of its own.
        let mut events = Vec::new();
        for &group in self.cache.groups.iter().rev() {
            let mut names = names(&stored, group);
            if group == Group::State
                && let Some(last) = names.pop()
            {
                events.push(event(group, vec![last], hashes.len() - 1..hashes.len()));
            }
            events.push(event(group, names, hits..hashes.len()));
        }
        sidecar.send(&events, self.delivery).await;
    }

    async fn announce_evicted(&mut self, blocks: &[Block]) {
        if blocks.is_empty() || self.delivery == Delivery::WithoutEvictions {
            return;
        }
        let hashes = blocks.iter().map(|block| block.hash);
        if let Some(sidecar) = &mut self.sidecar {
            for &group in self.cache.groups {
                let event =
                    json!({"type": "BlockRemoved", "block_hashes": names(blocks, group), "group_idx": group as u8});
                sidecar.send(&[event], self.delivery).await;
            }
        } else if self.delivery == Delivery::Lost {
            self.lost_evictions.extend(hashes);
        } else {
            let events = hashes.map(|hash| self.event(Type::PrefixEvicted, &fingerprint::to_bytes(hash)));
            try_join_all(events.map(|event| self.client.publish(event))).await.unwrap();
        }
    }

    /// Reports the blocks after the first `hits` with the call of the contract.
    async fn report(&mut self, hashes: &[u64], hits: usize) {
        self.lost_evictions.retain(|hash| !hashes.contains(hash));
        if self.delivery == Delivery::Lost {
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

//! The index that all nodes of a simulation read. A write takes effect after a delay, in place of its replication.

use crate::engine::{Behavior, Connector, Control};
use crate::simulation;
use bytes::Bytes;
use parking_lot::Mutex;
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::Delta;
use prefixd_index::{Index, View, fingerprint};
use prefixd_net::environment;
use prefixd_proto::engine::{HeartbeatRequest, RegisterRequest, RemovedPrefixes, ReportRequest};
use prefixd_proto::engines;
use prefixd_proto::inferencecache::registered_replica::Role;
use prefixd_proto::inferencecache::{CacheStateUpdate, PrefixEntry, RegisteredReplica};
use prefixd_routing::admin::Propose;
use prefixd_routing::{Freshness, IndexView, ReadIndex};
use prefixd_simulator::engine::events::CacheEvent;
use prefixd_simulator::engine::{Config, block_salt};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The tenant of all engines and requests.
pub(super) const TENANT: &str = "default";
const HASH_SCHEME: &str = "vllm";
const CLUSTER_ID: u128 = 1;
/// Most events in one write.
const MAX_EVENTS: usize = 256;
/// The evictions that end a gap in the events, as a share of the known blocks. The sidecar has the same rule.
const TURNOVER_SHARE: f64 = 0.03;

pub(super) struct SharedIndex {
    index: Mutex<Index>,
    view: Arc<View>,
}

impl Default for SharedIndex {
    fn default() -> Self {
        let index = Index::new(environment::random());
        Self { view: Arc::new(index.view()), index: Mutex::new(index) }
    }
}

impl SharedIndex {
    pub(super) fn reader(&self) -> ReadIndex {
        let view = Arc::clone(&self.view);
        Arc::new(move || IndexView {
            view: Arc::clone(&view),
            now_us: now_us(),
            freshness: Freshness::Current,
            match_rule: Default::default(),
        })
    }

    pub(super) fn proposer(self: Arc<Self>) -> Propose {
        Box::new(move |overrides| {
            let index = Arc::clone(&self);
            Box::pin(async move {
                index.commit(Command::SetEngineOverrides(overrides)).await;
                Ok(())
            })
        })
    }

    /// Registers an engine with an empty cache, and reports its changes as a subscribing node does.
    pub(super) async fn subscribe(
        self: Arc<Self>,
        config: Config,
        behavior: Behavior,
        control: Arc<Control>,
        mut events: mpsc::UnboundedReceiver<CacheEvent>,
    ) {
        let url = format!("http://{}", config.addr);
        let role = match behavior.connector {
            Some(Connector::SglangPrefill) => Role::Prefill,
            Some(Connector::SglangDecode) => Role::Decode,
            _ => Role::Both,
        };
        let replica = RegisteredReplica {
            replica_id: url.clone(),
            address: url.clone(),
            engine: "vllm".into(),
            block_tokens: config.profile.block_tokens as u32,
            hash_scheme: HASH_SCHEME.into(),
            adapters: behavior.adapters,
            role: role.into(),
            ..RegisteredReplica::default()
        };
        let request = RegisterRequest {
            tenant_id: TENANT.into(),
            model_id: config.model.clone(),
            replica: Some(replica),
            new_cache: true,
            registration_id: now_us(),
        };
        let mut registration = engines::registration(request, CLUSTER_ID).expect("the registration is valid");
        registration.info.is_from_node = true;
        let id = registration.id.clone();
        self.commit(Command::RegisterEngine(Box::new(registration))).await;
        let epoch = self.view.epoch_and_cluster_id(&id).expect("the engine is registered").epoch;

        let session = environment::random();
        let mut blocks = CachedBlocks {
            block_tokens: config.profile.block_tokens as i32,
            reported: HashMap::new(),
            evicted_in_gap: None,
        };
        let mut sequence = 0;
        let mut received = Vec::new();
        while events.recv_many(&mut received, MAX_EVENTS).await > 0 {
            let was_incomplete = blocks.evicted_in_gap.is_some();
            let mut has_gap = control.take_gap();
            if has_gap {
                blocks.reported.clear();
                blocks.evicted_in_gap = Some(0);
            }
            let mut batches = Vec::new();
            for event in received.drain(..) {
                sequence += 1;
                let (removed, prefixes) = blocks.apply(event);
                let update = CacheStateUpdate {
                    tenant_id: TENANT.into(),
                    model_id: config.model.clone(),
                    replica_id: url.clone(),
                    hash_scheme: HASH_SCHEME.into(),
                    prefixes,
                    ..CacheStateUpdate::default()
                };
                let cleared = std::mem::take(&mut has_gap);
                let request = ReportRequest {
                    epoch,
                    sequence,
                    cleared,
                    removed,
                    update: Some(update),
                    ..ReportRequest::default()
                };
                let report = engines::report(request, &mut Default::default()).expect("the report is valid");
                batches.push(Batch { session, sequence, deltas: vec![Delta::Engine(Box::new(report))] });
            }
            let cache_incomplete = blocks.evicted_in_gap.is_some();
            if cache_incomplete != was_incomplete {
                let message = HeartbeatRequest { epoch, cache_incomplete, ..HeartbeatRequest::default() };
                let (_, heartbeat) = engines::heartbeat(&message, now_us());
                _ = self.view.record_heartbeat(&id, heartbeat);
            }
            self.commit(Command::Deltas(batches)).await;
        }
    }

    async fn commit(&self, command: Command) {
        tokio::time::sleep(simulation::delay()).await;
        let mut index = self.index.lock();
        let position = index.applied_index() + 1;
        index.apply(position, &StampedCommand { stamp_us: now_us(), command });
    }
}

fn now_us() -> u64 {
    environment::unix_time().as_micros() as u64
}

/// The blocks on an engine's GPUs, as far as its subscriber knows them.
struct CachedBlocks {
    block_tokens: i32,
    /// The adapter of each block in the index, by the name of the block.
    reported: HashMap<u64, Option<Arc<str>>>,
    /// Known blocks that were evicted since a gap; `None` unless the engine may hold unknown blocks.
    evicted_in_gap: Option<usize>,
}

impl CachedBlocks {
    /// Returns what an event removes from the index, and what it adds.
    fn apply(&mut self, event: CacheEvent) -> (Vec<RemovedPrefixes>, Vec<PrefixEntry>) {
        match event {
            CacheEvent::Evicted(names) => {
                let known_before = self.reported.len();
                let mut by_adapter: BTreeMap<_, Vec<u64>> = BTreeMap::new();
                for name in names {
                    if let Some(adapter) = self.reported.remove(&name) {
                        by_adapter.entry(adapter).or_default().push(name);
                    }
                }
                if let Some(earlier) = self.evicted_in_gap {
                    let evicted = earlier + known_before - self.reported.len();
                    let has_turned_over = evicted as f64 > TURNOVER_SHARE * known_before as f64;
                    self.evicted_in_gap = (!has_turned_over).then_some(evicted);
                }
                let removed = by_adapter.iter().map(|(adapter, names)| RemovedPrefixes {
                    adapter_id: adapter.as_deref().unwrap_or_default().to_owned(),
                    prefix_hashes: hashes(names, adapter.as_deref()),
                });
                (removed.collect(), Vec::new())
            }
            CacheEvent::Stored { names, new, adapter, .. } => {
                // After a gap, a subscriber learns the earlier blocks from the nodes that have routed the prompt.
                let last_known = names[..new.start].iter().rposition(|name| self.reported.contains_key(name));
                let names = &names[last_known.map_or(0, |position| position + 1)..new.end];
                self.reported.extend(names.iter().map(|name| (*name, adapter.clone())));
                let entry = PrefixEntry {
                    adapter_id: adapter.as_deref().unwrap_or_default().to_owned(),
                    block_token_counts: vec![self.block_tokens; names.len()],
                    block_hashes: hashes(names, adapter.as_deref()),
                    ..PrefixEntry::default()
                };
                (Vec::new(), vec![entry])
            }
            CacheEvent::EvictedFromHost(_) | CacheEvent::StoredOnHost(_) => Default::default(),
        }
    }
}

/// Returns the hashes that blocks have in the index.
fn hashes(names: &[u64], adapter: Option<&str>) -> Vec<Bytes> {
    let salt = block_salt(adapter);
    names.iter().map(|name| Bytes::copy_from_slice(&fingerprint::to_bytes(name ^ salt))).collect()
}

//! The index that all nodes of a simulation read. A write takes effect after a delay, in place of its replication.

use crate::engine::{BLOCK, CacheChange, Config};
use bytes::Bytes;
use parking_lot::Mutex;
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::Delta;
use prefixd_index::{Index, View, fingerprint};
use prefixd_net::{environment, simulation};
use prefixd_proto::engine::{RegisterRequest, RemovedPrefixes, ReportRequest};
use prefixd_proto::engines;
use prefixd_proto::inferencecache::{CacheStateUpdate, PrefixEntry, RegisteredReplica};
use prefixd_routing::admin::Propose;
use prefixd_routing::{Freshness, IndexView, ReadIndex};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The tenant of all engines and requests.
pub(super) const TENANT: &str = "default";
const HASH_SCHEME: &str = "vllm";
const CLUSTER_ID: u128 = 1;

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
            stale_us: 0,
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
        adapter: Option<String>,
        mut changes: mpsc::UnboundedReceiver<CacheChange>,
    ) {
        let url = format!("http://{}", config.addr);
        let replica = RegisteredReplica {
            replica_id: url.clone(),
            address: url.clone(),
            engine: "vllm".into(),
            block_tokens: BLOCK as u32,
            hash_scheme: HASH_SCHEME.into(),
            adapters: adapter.into_iter().collect(),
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
        let (epoch, _) = self.view.epoch(&id).expect("the engine is registered");

        let session = environment::random();
        for sequence in 1.. {
            let Some(CacheChange { evicted, stored }) = changes.recv().await else { return };
            let entry = PrefixEntry {
                block_token_counts: vec![BLOCK as i32; stored.len()],
                block_hashes: encoded(&stored),
                ..PrefixEntry::default()
            };
            let update = CacheStateUpdate {
                tenant_id: TENANT.into(),
                model_id: config.model.clone(),
                replica_id: url.clone(),
                hash_scheme: HASH_SCHEME.into(),
                prefixes: vec![entry],
                ..CacheStateUpdate::default()
            };
            let removed = vec![RemovedPrefixes { adapter_id: String::new(), prefix_hashes: encoded(&evicted) }];
            let request = ReportRequest { epoch, sequence, removed, update: Some(update), ..ReportRequest::default() };
            let report = engines::report(request, &mut Default::default()).expect("the report is valid");
            let deltas = vec![Delta::Engine(Box::new(report))];
            self.commit(Command::Deltas(vec![Batch { session, sequence, deltas }])).await;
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

fn encoded(hashes: &[u64]) -> Vec<Bytes> {
    hashes.iter().map(|hash| Bytes::copy_from_slice(&fingerprint::to_bytes(*hash))).collect()
}

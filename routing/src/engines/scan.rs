//! Finds the replicas that report with the contract's calls, and so have no registration.

use parking_lot::Mutex;
use prefixd_index::engine::{EngineInfo, RegisteredEngine, Registration};
use prefixd_index::{RankConfig, ReplicaStatus, View};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between two scans of the index's replicas. It grows with their number, to limit the CPU time.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
const SCAN_INTERVAL_PER_REPLICA: Duration = Duration::from_millis(1);

/// The unregistered replicas of all tenants, which share one scan.
#[derive(Default)]
pub(super) struct UnregisteredReplicas(Mutex<Scan>);

#[derive(Default)]
struct Scan {
    by_tenant: HashMap<String, Vec<ReplicaStatus>>,
    next_at: Option<Instant>,
}

impl UnregisteredReplicas {
    /// Describes a tenant's unregistered replicas as if they had registered without an address. `block_tokens` is the
    /// node's setting.
    pub(super) fn of_tenant(&self, view: &View, tenant: &str, block_tokens: Option<u32>) -> Vec<RegisteredEngine> {
        let mut scan = self.0.lock();
        if scan.next_at.is_none_or(|at| at <= Instant::now()) {
            *scan = Scan::of(view);
        }
        let config = RankConfig { block_size: block_tokens, ..RankConfig::default() };
        let mut all = Vec::new();
        for ReplicaStatus { id, scheme, .. } in scan.by_tenant.get(tenant).into_iter().flatten() {
            let mut info = EngineInfo::default();
            if let Some(scheme) = scheme {
                info.scheme = scheme.to_string();
                info.block_tokens = view.block_size(tenant, &id.model, scheme, &config).tokens;
            }
            // The replica may have registered since the scan.
            if view.epoch_and_cluster_id(id).is_none() {
                let registration = Registration { number: 0, cluster_id: 0, id: id.clone(), is_new_cache: false, info };
                all.push(RegisteredEngine { registration, epoch: 0, registered_us: u64::MAX, displaced: None });
            }
        }
        all
    }
}

impl Scan {
    fn of(view: &View) -> Self {
        let replicas = view.replicas();
        let count = u32::try_from(replicas.len()).unwrap_or(u32::MAX);
        let mut by_tenant: HashMap<String, Vec<ReplicaStatus>> = HashMap::new();
        for replica in replicas.into_iter().filter(|replica| replica.engine.is_none()) {
            by_tenant.entry(replica.id.tenant.clone()).or_default().push(replica);
        }
        Self { by_tenant, next_at: Some(Instant::now() + SCAN_INTERVAL.max(SCAN_INTERVAL_PER_REPLICA * count)) }
    }
}

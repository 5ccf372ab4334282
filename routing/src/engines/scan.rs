//! The periodic scan of the whole index, which all tenants share. It finds the replicas that report with the contract's
//! calls and so have no registration, and the registrations at each address.

use crate::engines::name_set::normalized;
use parking_lot::{Mutex, MutexGuard};
use prefixd_index::engine::{EngineInfo, RegisteredEngine, Registration, ReplicaId};
use prefixd_index::{RankConfig, ReplicaStatus, View};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between two scans. It grows with the number of replicas, to limit the CPU time.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
const SCAN_INTERVAL_PER_REPLICA: Duration = Duration::from_millis(1);

/// The result of the latest scan.
#[derive(Default)]
pub(super) struct IndexScan(Mutex<Scan>);

#[derive(Default)]
struct Scan {
    unregistered: HashMap<String, Vec<ReplicaStatus>>,
    /// The replica and the epoch of each registration, by its [`address_of`].
    by_address: HashMap<String, Vec<(ReplicaId, u64)>>,
    next_at: Option<Instant>,
}

impl IndexScan {
    /// The latest epoch in which another tenant or model has registered the address of an engine; 0 if none has. A
    /// registration counts only if it was made or has reported since the cluster time `since_us`.
    pub(super) fn latest_other_epoch(&self, view: &View, engine: &RegisteredEngine, since_us: u64) -> u64 {
        let own = &engine.registration.id;
        let scan = self.current(view);
        let at_address = address_of(engine).and_then(|address| scan.by_address.get(&address)).into_iter().flatten();
        let others = at_address.filter(|(id, _)| id.tenant != own.tenant || id.model != own.model);
        let is_later = |id| view.engine(id).is_some_and(|other| other.state.last_report_us >= since_us);
        others.filter(|(id, _)| is_later(id)).map(|(_, epoch)| *epoch).max().unwrap_or(0)
    }

    /// Describes a tenant's unregistered replicas as if they had registered without an address. `block_tokens` is the
    /// node's setting.
    pub(super) fn unregistered(&self, view: &View, tenant: &str, block_tokens: Option<u32>) -> Vec<RegisteredEngine> {
        let scan = self.current(view);
        let config = RankConfig { block_size: block_tokens, ..RankConfig::default() };
        let mut all = Vec::new();
        for ReplicaStatus { id, scheme, .. } in scan.unregistered.get(tenant).into_iter().flatten() {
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

    fn current(&self, view: &View) -> MutexGuard<'_, Scan> {
        let mut scan = self.0.lock();
        if scan.next_at.is_none_or(|at| at <= Instant::now()) {
            *scan = Scan::of(view);
        }
        scan
    }
}

impl Scan {
    fn of(view: &View) -> Self {
        let mut scan = Self::default();
        let mut count: u32 = 0;
        for replica in view.replicas().into_iter().filter(|replica| replica.engine.is_none()) {
            count += 1;
            scan.unregistered.entry(replica.id.tenant.clone()).or_default().push(replica);
        }
        view.for_each_registration(|engine| {
            count += 1;
            if let Some(address) = address_of(engine) {
                scan.by_address.entry(address).or_default().push((engine.registration.id.clone(), engine.epoch));
            }
        });
        scan.next_at = Some(Instant::now() + SCAN_INTERVAL.max(SCAN_INTERVAL_PER_REPLICA * count));
        scan
    }
}

/// The registered address in its [`normalized`] form; `None` if there is none.
fn address_of(engine: &RegisteredEngine) -> Option<String> {
    Some(normalized(&engine.registration.info.address.parse().ok()?))
}

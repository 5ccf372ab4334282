//! Changes of what governs the index, while clients go on: policies with TTLs, eviction orders and quotas, and
//! the access counts of tenants with LFU eviction.

use crate::simulation::checker::{HASHES, hash_bytes, replica, tenant};
use crate::simulation::clients::CLIENTS;
use crate::simulation::executor::{self, chance, pause_ms, random_in};
use crate::simulation::process::random_member;
use prefixd_index::command::{Command, EntryAccesses};
use prefixd_index::delta::PackedHashes;
use prefixd_index::policy::{EvictionPolicy, PolicySet, TenantPolicy};
use rand::RngExt;

fn policies() -> PolicySet {
    let mut set = PolicySet::default();
    for tenant in ["t0", "t1"] {
        executor::random(|rng| {
            let ttl_us = [None, None, Some(4_000_000), Some(15_000_000)][rng.random_range(0..4)];
            let eviction = [EvictionPolicy::Lru, EvictionPolicy::Lru, EvictionPolicy::Lfu][rng.random_range(0..3)];
            if rng.random_bool(0.8) {
                set.policies.insert(tenant.into(), TenantPolicy { ttl_us, eviction, ..TenantPolicy::default() });
            }
            if rng.random_bool(0.6) {
                set.quotas.insert(tenant.into(), rng.random_range(0..=5));
            }
        });
    }
    set
}

fn access_counts() -> Vec<EntryAccesses> {
    let client = random_in(0..CLIENTS);
    let hash = random_in(0..HASHES);
    vec![EntryAccesses {
        tenant: tenant(client).into(),
        model: "m".into(),
        scheme: "s".into(),
        adapter: String::new(),
        replica: replica(client),
        hashes: PackedHashes::pack(&[hash_bytes(hash)]).unwrap(),
        counts: vec![1],
    }]
}

/// Sends such commands through random nodes until the run ends.
pub(super) async fn run() {
    loop {
        pause_ms(500..=5_000).await;
        let Some(process) = random_member() else { continue };
        let node = process.node().unwrap();
        let command = if chance(0.6) { Command::SetPolicy(policies()) } else { Command::AccessCounts(access_counts()) };
        executor::spawn_in(process.group, async move { _ = node.propose(command).await });
    }
}

//! Changes of what governs the index, while clients go on: policies with TTLs, eviction orders and quotas, and
//! the access counts of tenants with LFU eviction.

use crate::runtime::Runtime;
use crate::simulation::checker::{HASHES, hash_bytes, replica, tenant};
use crate::simulation::clients::{CLIENTS, random_node};
use crate::simulation::executor;
use crate::simulation::world::World;
use crate::write::submitter::CommandSubmitter;
use prefixd_index::command::{Command, EntryAccesses};
use prefixd_index::delta::PackedHashes;
use prefixd_index::policy::{EvictionPolicy, PolicySet, TenantPolicy};
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;

/// Time limit of a command.
const LIMIT: Duration = Duration::from_secs(2);
/// Size of a command, as queues count it.
const BYTES: usize = 300;

fn policies() -> PolicySet {
    let mut set = PolicySet::default();
    for tenant in ["t0", "t1"] {
        executor::random(|rng| {
            let ttl_us = [None, None, Some(1_500_000), Some(5_000_000)][rng.random_range(0..4)];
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
    let client = executor::random(|rng| rng.random_range(0..CLIENTS));
    let hash = executor::random(|rng| rng.random_range(0..HASHES));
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
pub(super) async fn run(world: Arc<World>) {
    loop {
        executor::sleep(executor::random_duration(Duration::from_millis(200), Duration::from_millis(1_800))).await;
        let Some(node) = random_node(&world) else { continue };
        let command = match executor::random(|rng| rng.random_range(0..10)) {
            0..6 => Command::SetPolicy(policies()),
            _ => Command::AccessCounts(access_counts()),
        };
        // Tried once: the next command may be another.
        executor::spawn_in(node.group, async move {
            let until = node.now() + LIMIT;
            let _done = node.submit_once(command, BYTES, until).await;
        });
    }
}

//! Clients that send updates of chains and single hashes, evictions and clearings through any node, some before the last one
//! was answered. Each update carries its number in its stats and its token count.

use crate::simulation::checker::{HASHES, Operation, hash_bytes, replica, tenant, tokens};
use crate::simulation::executor;
use crate::simulation::node::Node;
use crate::simulation::world::World;
use prefixd_index::delta::{Chain, Delta, EntryGroup, Event, EventKind, SingleHashes, Stats, Update};
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;

/// Clients of a run. Each has a replica of its own.
pub(super) const CLIENTS: u64 = 4;

fn deltas(client: u64, id: u64, operation: &Operation) -> Vec<Delta> {
    let mut update = Update {
        replica: replica(client),
        tenant: tenant(client).into(),
        model: "m".into(),
        scheme: "s".into(),
        timestamp_us: 0,
        entries: Vec::new(),
        stats: Some(Stats { cache_memory_bytes: id.cast_signed(), hit_rate: 0.5, ..Stats::default() }),
    };
    let entry = |chain, singles| vec![EntryGroup { adapter: "".into(), tier: 1, chain, singles }];
    let event = match operation {
        Operation::Add(hashes) => {
            update.entries = match &hashes[..] {
                // Token counts of a chain add up, so the second block has none.
                [first, second] => {
                    let chain = Chain::pack(&[hash_bytes(*first), hash_bytes(*second)], &[tokens(id), 0]);
                    entry(chain, SingleHashes::default())
                }
                hashes => {
                    let hashes: Vec<_> = hashes.iter().map(|hash| hash_bytes(*hash)).collect();
                    entry(None, hashes.iter().map(|hash| (&hash[..], tokens(id))).collect())
                }
            };
            None
        }
        Operation::Evict(hash) => Some(EventKind::PrefixEvicted { hash: hash_bytes(*hash), adapter: String::new() }),
        Operation::Clear => Some(EventKind::AllCleared),
    };
    let (replica, tenant, model) = (update.replica.clone(), update.tenant.clone(), update.model.clone());
    let mut deltas = vec![Delta::Update(update)];
    deltas.extend(event.map(|kind| Delta::Event(Event { kind, replica, tenant, model })));
    deltas
}

fn random_operation() -> Operation {
    executor::random(|rng| {
        let mut hash = || rng.random_range(0..HASHES);
        let (first, second, third) = (hash(), hash(), hash());
        match rng.random_range(0..100) {
            0..40 => Operation::Add(vec![first]),
            40..55 if first != second => Operation::Add(vec![first, second]),
            40..60 => Operation::Add(vec![first, second, third]),
            60..96 => Operation::Evict(first),
            _ => Operation::Clear,
        }
    })
}

/// A random running node.
pub(super) fn random_node(world: &World) -> Option<Arc<Node>> {
    let nodes = world.nodes();
    if nodes.is_empty() {
        return None;
    }
    let at = executor::random(|rng| rng.random_range(0..nodes.len()));
    nodes.get(at).cloned()
}

/// Sends one update; true if it was acknowledged.
pub(super) async fn send(world: Arc<World>, node: Arc<Node>, client: u64, operation: Operation) -> bool {
    let Some(submitted) = submit(&world, &node, client, &operation) else { return false };
    submitted.await
}

fn submit(
    world: &Arc<World>,
    node: &Node,
    client: u64,
    operation: &Operation,
) -> Option<impl Future<Output = bool> + Send + 'static + use<>> {
    let id = world.checker.lock().unwrap().issue(client, node.group);
    let submitted = node.ingest_queues.get()?.submit(deltas(client, id, operation));
    let (world, node) = (world.clone(), node.id);
    world.trace("submit", node, (client, id));
    Some(async move {
        match submitted.await {
            Ok(index) => {
                world.count("acknowledged", node, (id, index));
                world.checker.lock().unwrap().acknowledge(&world, id, index);
                true
            }
            Err(_) => {
                world.count("not acknowledged", node, (id, 0));
                false
            }
        }
    })
}

/// Runs one client until the run ends.
pub(super) async fn run(world: Arc<World>, client: u64) {
    let mut last = None;
    loop {
        executor::sleep(executor::random_duration(Duration::from_millis(5), Duration::from_millis(120))).await;
        if executor::random_bool(0.03) {
            last = None;
        }
        let node = last.and_then(|id| world.node(id)).or_else(|| random_node(&world));
        let Some(node) = node else { continue };
        last = Some(node.id);
        let Some(submitted) = submit(&world, &node, client, &random_operation()) else { continue };
        if executor::random_bool(0.4) {
            executor::spawn(async move {
                // `submit` records whether it was acknowledged.
                let _acknowledged = submitted.await;
            });
        } else if !submitted.await {
            last = None;
        }
    }
}

//! Clients that send updates of chains and single hashes, evictions and clearings through any node, some before the last one
//! was answered. Each update carries its number in its stats and its token count. Half of the evictions ask for an early
//! acknowledgment, and so do half of the additions on a node that queues reports.

use crate::DefaultAck;
use crate::runtime::Runtime;
use crate::simulation::checker::{HASHES, Operation, hash_bytes, replica, tenant, tokens};
use crate::simulation::executor;
use crate::simulation::node::{Node, PROPOSE_TIMEOUT};
use crate::simulation::world::{Invariant, World};
use crate::write::early_acks::MAX_OPEN_TIME;
use crate::write::ingest_queue::PendingDelta;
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
    let queues = node.ingest_queues.get()?;
    let checker = world.checker_of(node.cluster_id);
    let id = checker.lock().unwrap().issue(client, node.group, queues.early_acks().lost_blocks());
    let (deltas, withdrawal) = PendingDelta::of_caller(deltas(client, id, operation));
    let submitted = queues.submit(deltas);
    let (world, node) = (world.clone(), node.id);
    world.trace("submit", node, (client, id));
    Some(async move {
        let _withdrawal = withdrawal;
        match submitted.await {
            Ok(index) => {
                world.count("acknowledged", node, (id, index));
                checker.lock().unwrap().acknowledge(&world, id, index);
                true
            }
            Err(_) => {
                world.count("not acknowledged", node, (id, 0));
                false
            }
        }
    })
}

/// Sends a write without waiting for its commit, and checks its fate for as long as the process runs. Returns false if
/// the node doesn't acknowledge it early.
fn submit_early(world: &Arc<World>, node: &Arc<Node>, client: u64, operation: &Operation) -> bool {
    let Some(queues) = node.ingest_queues.get() else { return false };
    let lost_before = queues.early_acks().lost_blocks();
    let checker = world.checker_of(node.cluster_id);
    let id = checker.lock().unwrap().issue(client, node.group, lost_before);
    let accepted_at = node.now();
    let Ok(ack) = queues.try_submit_early(deltas(client, id, operation), accepted_at) else {
        world.count("no early acknowledgment", node.id, (id, 0));
        return false;
    };
    let is_report = matches!(operation, Operation::Add(_));
    world.count(if is_report { "report queued" } else { "acknowledged early" }, node.id, (id, 0));
    checker.lock().unwrap().acknowledge_early(id);
    let world = world.clone();
    let watched = node.clone();
    node.spawn(async move {
        let early_acks = watched.ingest_queues.get().unwrap().early_acks();
        while !early_acks.is_settled(ack) {
            executor::sleep(Duration::from_millis(100)).await;
        }
        if checker.lock().unwrap().is_applied(id) {
            return;
        }
        world.count(if is_report { "report lost" } else { "removal lost" }, watched.id, (id, 0));
        // A write is given up together with the oldest one of its queue, and without a last pause between attempts.
        let least_wait = PROPOSE_TIMEOUT - MAX_OPEN_TIME - Duration::from_millis(250);
        let waited = watched.now() - accepted_at;
        let is_counted = early_acks.lost_blocks() > lost_before;
        world.check(Invariant::EarlyAck, is_counted && waited >= least_wait, || {
            format!("write {id} was lost after {waited:?}; counted: {is_counted}")
        });
    });
    true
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
        let operation = random_operation();
        let may_be_early = match operation {
            Operation::Add(_) => node.default_ack == DefaultAck::Queued,
            Operation::Evict(_) => true,
            Operation::Clear => false,
        };
        let asks_early = may_be_early && executor::random_bool(0.5);
        if asks_early && submit_early(&world, &node, client, &operation) {
            continue;
        }
        let Some(submitted) = submit(&world, &node, client, &operation) else { continue };
        if executor::random_bool(0.05) {
            let patience = executor::random_duration(Duration::ZERO, Duration::from_millis(20));
            if executor::timeout(patience, submitted).await.is_none() {
                world.count("given up", node.id, (client, 0));
            }
        } else if executor::random_bool(0.4) {
            executor::spawn(async move {
                // `submit` records whether it was acknowledged.
                let _acknowledged = submitted.await;
            });
        } else if !submitted.await {
            last = None;
        }
    }
}

//! Clients that send updates of chains and single hashes, evictions and clearings through any node, some before the last one
//! was answered. Each update carries its number in its stats and its token count. Half of the evictions ask for an early
//! acknowledgment, and so do half of the additions on a node that queues reports.

use crate::Node;
use crate::simulation::checker::{HASHES, Operation, hash_bytes, replica, tenant, tokens};
use crate::simulation::executor::{self, chance, pause_ms, random_in};
use crate::simulation::process::{self, Process, timing};
use crate::simulation::world::{Invariant, Limit, check, count, trace, world};
use crate::write::early_acks::MAX_OPEN_TIME;
use prefixd_index::delta::{Chain, Delta, EntryGroup, Event, EventKind, SingleHashes, Stats, Update};
use rand::RngExt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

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

fn lost_blocks(node: &Node) -> u64 {
    node.inner.write.queues().early_acks().lost_blocks()
}

/// Sends one update through a member. Returns true if it was acknowledged.
pub(super) async fn send(process: &Process, client: u64, operation: Operation) -> bool {
    process.run(submit(client, operation)).await == Some(true)
}

/// Submits an update to the current process. Returns true if it was acknowledged.
async fn submit(client: u64, operation: Operation) -> bool {
    let process = Process::current();
    let host = process.host.number;
    let node = process.node().unwrap();
    let id = process.checker().borrow_mut().issue(client, process.group, lost_blocks(&node));
    trace("submit", host, (client, id));
    let Ok(index) = node.submit(deltas(client, id, &operation)).await else {
        count("not acknowledged", host, (id, 0));
        return false;
    };
    count("acknowledged", host, (id, index));
    check(Invariant::Acknowledged, node.applied_index() >= index, || {
        format!("host {host} acknowledges update {id} at {index}, but has applied only {}", node.applied_index())
    });
    process.checker().borrow_mut().acknowledge(id, index);
    true
}

/// Submits an update without waiting for its commit, and checks its fate for as long as the process runs. Returns false
/// if the node doesn't acknowledge the update early.
async fn submit_early(client: u64, operation: Operation) -> bool {
    let process = Process::current();
    let host = process.host.number;
    let node = process.node().unwrap();
    let lost_before = lost_blocks(&node);
    let id = process.checker().borrow_mut().issue(client, process.group, lost_before);
    let accepted_at = Instant::now();
    let Ok(ack) = node.submit_early(deltas(client, id, &operation)) else {
        count("no early acknowledgment", host, (id, 0));
        return false;
    };
    let is_report = matches!(operation, Operation::Add(_));
    count(if is_report { "report queued" } else { "acknowledged early" }, host, (id, 0));
    process.checker().borrow_mut().acknowledge_early(id);
    executor::spawn(async move {
        executor::wait_until(Duration::from_millis(250), || node.is_settled(ack)).await;
        if process.checker().borrow().is_applied(id) {
            return;
        }
        count(if is_report { "report lost" } else { "removal lost" }, host, (id, 0));
        // A write is given up together with the oldest one of its queue, and without a last pause between attempts.
        let least_wait = timing().propose_timeout - MAX_OPEN_TIME - Duration::from_millis(250);
        let waited = accepted_at.elapsed();
        let is_early = waited < least_wait && !world().has_reached(Limit::FullDisk);
        let is_counted = lost_blocks(&node) > lost_before;
        check(Invariant::EarlyAck, is_counted && !is_early, || {
            format!("write {id} was lost after {waited:?}; counted: {is_counted}")
        });
    });
    true
}

/// Starts the clients with these numbers. They run until the run ends.
pub(super) fn start(clients: Range<u64>) {
    for client in clients {
        executor::spawn(run(client));
    }
}

async fn run(client: u64) {
    let mut connected: Option<Rc<Process>> = None;
    loop {
        let longest_pause_ms = if chance(0.3) { 20 } else { 1_000 };
        pause_ms(1..=longest_pause_ms).await;
        let kept = connected.take().filter(|process| process.is_listening() && chance(0.97));
        let Some(process) = kept.or_else(process::random_member) else { continue };
        connected = Some(process.clone());
        let operation = random_operation();
        let may_be_early = !matches!(operation, Operation::Clear);
        if may_be_early && chance(0.5) && process.run(submit_early(client, operation.clone())).await == Some(true) {
            continue;
        }
        if chance(0.05) {
            let patience = random_in(Duration::ZERO..=Duration::from_millis(50));
            if let Some(Err(_)) = process.run(timeout(patience, submit(client, operation))).await {
                count("given up", process.host.number, (client, 0));
            }
        } else if chance(0.4) {
            // The client sends its next update without waiting for this one.
            drop(process.run(submit(client, operation)));
        } else if !send(&process, client, operation).await {
            connected = None;
        }
    }
}

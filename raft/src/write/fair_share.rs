//! Shares the log and the apply thread between tenants.
//!
//! The log is applied in order, so a report waits for everything before it. While several tenants report, each has a
//! *window*: the estimated time to apply what it has in flight is at most a share of the time that a commit takes. Its
//! further deltas wait here, in order. A tenant that is alone has no limit.

use crate::state::published::Published;
use crate::state::tenant_costs::cost_in_blocks;
use crate::write::early_acks::EarlyAck;
use crate::write::error::SubmitError;
use crate::write::ingest_queue::{IngestQueues, PendingDelta, estimated_bytes};
use futures::future::{BoxFuture, FutureExt, try_join_all};
use parking_lot::Mutex;
use prefixd_index::delta::{Delta, EntryGroup, Update};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// Smallest and largest window in microseconds.
const MIN_WINDOW_US: f64 = 1_000.0;
const MAX_WINDOW_US: f64 = 25_000.0;
/// Least share of a tenant's reports that is assumed to come through this node.
const MIN_OWN_SHARE: f64 = 0.2;
/// Single hashes from which an update is divided. Chains and reports of engines are applied as a whole.
const PART_BLOCKS: usize = 1_024;

type Outcome = Result<u64, SubmitError>;

/// A delta with its estimated bytes. The last one of a submission has its caller.
type Waiting = (PendingDelta, usize, Option<oneshot::Sender<Vec<Part>>>);

/// Waiting deltas of a tenant.
#[derive(Default)]
struct Lane {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    /// Parts of the submission that is at the front.
    parts: Vec<Part>,
    /// Estimated microseconds of the parts in flight, and their number.
    in_flight: (f64, usize),
    /// Duration of the last commit in microseconds.
    commit_us: f64,
}

/// Outcome of deltas that were submitted together.
type Part = futures::future::Shared<BoxFuture<'static, Outcome>>;

/// The way into the ingest queues.
pub(crate) struct FairShare {
    pub(crate) queues: IngestQueues,
    published: Arc<Published>,
    runtime: Handle,
    limit_bytes: usize,
    lanes: Mutex<HashMap<String, Lane>>,
    /// Bytes that wait in all lanes.
    waiting_bytes: watch::Sender<usize>,
}

impl FairShare {
    /// At most `limit_bytes` wait here and in the queues.
    pub(crate) fn new(queues: IngestQueues, published: Arc<Published>, limit_bytes: usize) -> Arc<Self> {
        let (lanes, waiting_bytes) = Default::default();
        Arc::new(Self { queues, published, runtime: Handle::current(), limit_bytes, lanes, waiting_bytes })
    }

    /// See [`IngestQueues::submit`].
    pub(crate) fn submit(self: &Arc<Self>, deltas: Vec<PendingDelta>) -> BoxFuture<'static, Outcome> {
        let mut by_tenant: BTreeMap<String, Vec<PendingDelta>> = BTreeMap::new();
        for pending in deltas {
            let (tenant, ..) = pending.delta.names();
            match by_tenant.get_mut(tenant) {
                Some(deltas) => deltas.push(pending),
                None => _ = by_tenant.insert(tenant.to_owned(), vec![pending]),
            }
        }
        let all: Vec<_> = by_tenant.into_iter().map(|(tenant, deltas)| self.submit_of(tenant, deltas)).collect();
        highest(all).boxed()
    }

    /// See [`IngestQueues::submit_early`]. Writes must not overtake the deltas that wait here, so a tenant that exceeds
    /// its window gets no early acknowledgment.
    pub(crate) fn submit_early(&self, deltas: Vec<Delta>) -> Result<EarlyAck, Vec<Delta>> {
        let Some(first) = deltas.first() else { return Err(deltas) };
        let tenant = first.names().0.to_owned();
        let lanes = self.lanes.lock();
        if lanes.get(&tenant).is_some_and(|lane| lane.bytes > 0) {
            return Err(deltas);
        }
        let blocks = deltas.iter().map(cost_in_blocks).sum();
        let ack = self.queues.submit_early(deltas, Instant::now())?;
        self.published.costs.lock().record_own(&tenant, blocks, self.published.mono_us());
        Ok(ack)
    }

    /// Bytes that wait or are in flight.
    pub(crate) fn waiting_bytes(&self) -> usize {
        *self.waiting_bytes.borrow() + self.queues.waiting_bytes()
    }

    /// Waits until all submissions so far have been answered.
    pub(crate) async fn drained(&self) {
        // Can't fail: `self` holds the sender.
        _ = self.waiting_bytes.subscribe().wait_for(|bytes| *bytes == 0).await;
        self.queues.drained().await;
    }

    fn submit_of(self: &Arc<Self>, tenant: String, deltas: Vec<PendingDelta>) -> BoxFuture<'static, Outcome> {
        let mut lanes = self.lanes.lock();
        let lane_bytes = lanes.get(&tenant).map(|lane| lane.bytes);
        let bytes: usize = deltas.iter().map(|pending| estimated_bytes(&pending.delta)).sum();
        let is_alone = lane_bytes.is_none_or(|bytes| bytes == 0) && !self.published.costs.lock().has_others(&tenant);
        // The queues reject what can never fit.
        if is_alone || bytes > self.limit_bytes {
            let blocks = deltas.iter().map(|pending| cost_in_blocks(&pending.delta)).sum();
            self.published.costs.lock().record_own(&tenant, blocks, self.published.mono_us());
            return self.queues.submit(deltas).boxed();
        }
        // No tenant takes more than it leaves for the others.
        if self.waiting_bytes() + lane_bytes.unwrap_or(0) + bytes > self.limit_bytes {
            let full = SubmitError::QueueFull("this node's queue has reached its limit in bytes for the tenant".into());
            return std::future::ready(Err(full)).boxed();
        }
        let (lane, (reply, parts)) = (lanes.entry(tenant.clone()).or_default(), oneshot::channel());
        for PendingDelta { delta, withdrawn, timeline } in deltas {
            for delta in divide(delta) {
                let bytes = estimated_bytes(&delta);
                lane.bytes += bytes;
                self.waiting_bytes.send_modify(|waiting| *waiting += bytes);
                let part = PendingDelta { delta, withdrawn: withdrawn.clone(), timeline: timeline.clone() };
                lane.waiting.push_back((part, bytes, None));
            }
        }
        if let Some((.., caller)) = lane.waiting.back_mut() {
            *caller = Some(reply);
        }
        self.release(&mut lanes, &tenant);
        async { highest(parts.await.map_err(|_| SubmitError::Unavailable("this node is stopping".into()))?).await }
            .boxed()
    }

    /// Submits as many deltas of a tenant as its window has room for, and at least one if none is in flight.
    fn release(self: &Arc<Self>, lanes: &mut HashMap<String, Lane>, tenant: &str) {
        // With one share for those that don't wait.
        let shares = 1.0 + lanes.values().filter(|lane| lane.bytes > 0).count().max(2) as f64;
        let Some(lane) = lanes.get_mut(tenant) else { return };
        let mut costs = self.published.costs.lock();
        let (us_per_block, own_share) = (costs.us_per_block(tenant), costs.own_share(tenant).max(MIN_OWN_SHARE));
        let window_us = (lane.commit_us * own_share / shares).clamp(MIN_WINDOW_US, MAX_WINDOW_US);
        let (mut deltas, mut callers, mut size, mut bytes) = (Vec::new(), Vec::new(), 0, 0);
        while let Some((next, ..)) = lane.waiting.front()
            && (lane.in_flight.1 + deltas.len() == 0
                || lane.in_flight.0 + (size + cost_in_blocks(&next.delta)) as f64 * us_per_block <= window_us)
            && let Some((pending, delta_bytes, caller)) = lane.waiting.pop_front()
        {
            (size, bytes) = (size + cost_in_blocks(&pending.delta), bytes + delta_bytes);
            deltas.push(pending);
            callers.push(caller);
        }
        if deltas.is_empty() {
            return;
        }
        let (cost_us, began_us) = (size as f64 * us_per_block, self.published.mono_us());
        costs.record_own(tenant, size, began_us);
        drop(costs);
        let part = self.queues.submit(deltas).boxed().shared();
        lane.in_flight = (lane.in_flight.0 + cost_us, lane.in_flight.1 + 1);
        self.hand_out(lane, bytes, callers, &part);
        let (share, tenant) = (Arc::clone(self), tenant.to_owned());
        self.runtime.spawn(async move {
            let outcome = part.clone().await;
            share.finish(&tenant, cost_us, began_us, outcome.is_err().then_some(&part));
        });
    }

    /// Accounts for deltas that have left a lane, and tells the callers of complete submissions which parts they are in.
    fn hand_out(&self, lane: &mut Lane, bytes: usize, callers: Vec<Option<oneshot::Sender<Vec<Part>>>>, part: &Part) {
        lane.bytes -= bytes;
        self.waiting_bytes.send_modify(|waiting| *waiting -= bytes);
        let continues = callers.last().is_some_and(Option::is_none);
        for caller in callers.into_iter().flatten() {
            lane.parts.push(part.clone());
            // The caller may have given up.
            _ = caller.send(std::mem::take(&mut lane.parts));
        }
        lane.parts.extend(continues.then(|| part.clone()));
    }

    /// Ends a part. If it has failed, so do all deltas that wait, which would each take as long to find that out.
    fn finish(self: &Arc<Self>, tenant: &str, cost_us: f64, began_us: u64, failed: Option<&Part>) {
        let mut lanes = self.lanes.lock();
        let Some(lane) = lanes.get_mut(tenant) else { return };
        lane.in_flight = (lane.in_flight.0 - cost_us, lane.in_flight.1 - 1);
        lane.commit_us = self.published.mono_us().saturating_sub(began_us) as f64;
        if let Some(part) = failed {
            let (bytes, callers) = (lane.bytes, lane.waiting.drain(..).map(|(.., caller)| caller).collect());
            self.hand_out(lane, bytes, callers, part);
        }
        match lane.waiting.is_empty() && lane.in_flight.1 == 0 {
            true => drop(lanes.remove(tenant)),
            false => self.release(&mut lanes, tenant),
        }
    }
}

/// The highest log index of some outcomes, or their first error.
async fn highest(outcomes: Vec<impl Future<Output = Outcome>>) -> Outcome {
    Ok(try_join_all(outcomes).await?.into_iter().max().unwrap_or(0))
}

/// Divides an update with many single hashes or groups into consecutive ones. The last one has the stats.
fn divide(delta: Delta) -> Vec<Delta> {
    let is_large = cost_in_blocks(&delta) > 2 * PART_BLOCKS as u64;
    let mut update = match delta {
        Delta::Update(update) if is_large => update,
        other => return vec![other],
    };
    let (groups, stats) = (std::mem::take(&mut update.entries), update.stats.take());
    let (mut parts, mut size): (Vec<Update>, _) = (Vec::new(), PART_BLOCKS);
    for EntryGroup { adapter, tier, chain, singles } in groups {
        let chains = chain.into_iter().map(|chain| (chain.len(), Some(chain), None));
        for (blocks, chain, single) in chains.chain(singles.iter().map(|single| (1, None, Some(single)))) {
            if size >= PART_BLOCKS {
                parts.push(update.clone());
                size = 0;
            }
            size += blocks;
            if let Some(part) = parts.last_mut() {
                EntryGroup::add(&mut part.entries, &adapter, tier, chain, single);
            }
        }
    }
    parts.last_mut().into_iter().for_each(|last| last.stats = stats);
    parts.into_iter().map(Delta::Update).collect()
}

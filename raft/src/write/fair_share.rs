//! Shares the log and the apply thread between tenants.
//!
//! The log is applied in order, so a delta waits for everything before it. While several tenants report, each tenant
//! therefore has a *window*: a limit on the estimated time to apply its deltas in flight. Further deltas wait in the
//! tenant's *lane*, in order, and leave it for the ingest queues in groups called *parts*. The lanes with waiting deltas
//! share the time that a commit takes, so a tenant that doesn't wait takes nothing from the others. A tenant that is
//! alone has no limit.
//!
//! A *submission* is the deltas of one caller for one tenant. It can span several parts, and a part can hold several
//! submissions.

use crate::environment::Handle;
use crate::state::published::Published;
use crate::state::tenant_costs::cost_in_blocks;
use crate::write::early_acks::EarlyAck;
use crate::write::error::{NOTHING_WRITTEN, QueueFull, SubmitResult, Unavailable};
use crate::write::ingest_queue::{IngestQueues, PendingDelta, estimated_bytes};
use futures::future::{BoxFuture, FutureExt, Shared, try_join_all};
use parking_lot::Mutex;
use prefixd_index::delta::{Delta, EntryGroup, Update};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// Smallest window in microseconds.
const MIN_WINDOW_US: f64 = 1_000.0;
/// Largest window in microseconds.
const MAX_WINDOW_US: f64 = 25_000.0;
/// Smallest share of a tenant's reports that is assumed to come through this node.
const MIN_OWN_SHARE: f64 = 0.2;
/// Share of a commit's duration that the windows of the waiting lanes may take. Below 1, a backlog shrinks the windows.
const WINDOW_SHARE: f64 = 0.85;
/// Largest factor by which a window grows with one commit, so that one slow commit doesn't admit a long backlog.
const MAX_WINDOW_GROWTH: f64 = 1.25;
/// Target size of the updates into which a large update is split, in blocks.
const SPLIT_BLOCKS: usize = 1_024;
/// An update above this cost in blocks is large.
const MAX_UNSPLIT_BLOCKS: u64 = 2 * SPLIT_BLOCKS as u64;

/// The result of a part, shared by all submissions that have deltas in it.
type PartResult = Shared<BoxFuture<'static, SubmitResult>>;
/// Sends a caller the results of all parts that have deltas of its submission.
type ResultsSender = oneshot::Sender<Vec<PartResult>>;

/// A delta in a lane.
struct WaitingDelta {
    pending: PendingDelta,
    /// Estimated size in the log.
    bytes: usize,
    /// Set on the last delta of a submission.
    caller: Option<ResultsSender>,
}

/// Consecutive deltas that leave a lane together.
#[derive(Default)]
struct Part {
    deltas: Vec<PendingDelta>,
    blocks: u64,
    bytes: usize,
    /// The callers whose submissions end in this part.
    callers: Vec<ResultsSender>,
    /// True if the submission of the last delta continues in the next part.
    ends_within_submission: bool,
}

impl Part {
    fn push(&mut self, waiting: WaitingDelta) {
        self.blocks += cost_in_blocks(&waiting.pending.delta);
        self.bytes += waiting.bytes;
        self.deltas.push(waiting.pending);
        self.ends_within_submission = waiting.caller.is_none();
        self.callers.extend(waiting.caller);
    }
}

/// A part in the ingest queues.
struct PartInFlight {
    tenant: String,
    /// Estimated time to apply the part.
    cost_us: f64,
    began_us: u64,
    result: PartResult,
}

/// The waiting deltas of a tenant, and the usage of its window.
#[derive(Default)]
struct Lane {
    waiting: VecDeque<WaitingDelta>,
    waiting_bytes: usize,
    /// Results of the parts that have already left with deltas of the oldest waiting submission.
    partial_results: Vec<PartResult>,
    parts_in_flight: usize,
    /// Estimated time to apply the parts in flight.
    in_flight_us: f64,
    /// Limit of `in_flight_us`; 0 until the first part has finished.
    window_us: f64,
}

impl Lane {
    fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Appends a submission, which must not be empty. Returns the number of bytes that it adds.
    fn push_submission(&mut self, deltas: Vec<PendingDelta>, caller: ResultsSender) -> usize {
        let mut added_bytes = 0;
        for PendingDelta { delta, withdrawn, timeline } in deltas {
            for delta in split_if_large(delta) {
                let bytes = estimated_bytes(&delta);
                added_bytes += bytes;
                let pending = PendingDelta { delta, withdrawn: withdrawn.clone(), timeline: timeline.clone() };
                self.waiting.push_back(WaitingDelta { pending, bytes, caller: None });
            }
        }
        if let Some(last) = self.waiting.back_mut() {
            last.caller = Some(caller);
        }
        self.waiting_bytes += added_bytes;
        added_bytes
    }

    /// Divides the time of a commit among the waiting lanes, and then among the nodes that receive the tenant's
    /// reports. `own_share` is the fraction that this node receives.
    fn adapt_window(&mut self, commit_us: f64, waiting_lanes: usize, own_share: f64) {
        let share_us = commit_us * WINDOW_SHARE * own_share.max(MIN_OWN_SHARE) / waiting_lanes.max(1) as f64;
        self.window_us = share_us.min(self.window_us * MAX_WINDOW_GROWTH).clamp(MIN_WINDOW_US, MAX_WINDOW_US);
    }

    /// Takes as many deltas as fit into the window, and at least one if nothing is in flight.
    fn take_part(&mut self, window_us: f64, us_per_block: f64) -> Part {
        let mut part = Part::default();
        while let Some(next) = self.waiting.pop_front() {
            let is_idle = self.parts_in_flight == 0 && part.deltas.is_empty();
            let blocks = part.blocks + cost_in_blocks(&next.pending.delta);
            let fits = self.in_flight_us + blocks as f64 * us_per_block <= window_us;
            if !is_idle && !fits {
                self.waiting.push_front(next);
                break;
            }
            part.push(next);
        }
        self.waiting_bytes -= part.bytes;
        part
    }

    fn take_all(&mut self) -> Part {
        let mut part = Part::default();
        for waiting in self.waiting.drain(..) {
            part.push(waiting);
        }
        self.waiting_bytes = 0;
        part
    }
}

/// The lanes of all tenants, in front of the ingest queues.
pub(crate) struct FairShare {
    pub(crate) queues: IngestQueues,
    published: Arc<Published>,
    runtime: Handle,
    limit_bytes: usize,
    /// By tenant. A lane exists while it has waiting deltas or parts in flight. Locked before `published.costs`, and
    /// held while deltas enter the queues, which keeps them in order.
    lanes: Mutex<HashMap<String, Lane>>,
    bytes_in_lanes: watch::Sender<usize>,
}

impl FairShare {
    /// At most `limit_bytes` wait here and in the queues.
    pub(crate) fn new(queues: IngestQueues, published: Arc<Published>, limit_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            queues,
            published,
            runtime: Handle::current(),
            limit_bytes,
            lanes: Mutex::default(),
            bytes_in_lanes: watch::Sender::new(0),
        })
    }

    /// Queues deltas after the earlier deltas of their tenants. The future resolves once all are applied on this node.
    pub(crate) fn submit(self: &Arc<Self>, deltas: Vec<PendingDelta>) -> BoxFuture<'static, SubmitResult> {
        let mut by_tenant: BTreeMap<String, Vec<PendingDelta>> = BTreeMap::new();
        for pending in deltas {
            let tenant = pending.delta.tenant();
            // Unlike `entry`, this copies the name only once for each tenant.
            match by_tenant.get_mut(tenant) {
                Some(deltas) => deltas.push(pending),
                None => _ = by_tenant.insert(tenant.to_owned(), vec![pending]),
            }
        }
        let results = by_tenant.into_iter().map(|(tenant, deltas)| self.submit_for_tenant(tenant, deltas)).collect();
        highest_index(results).boxed()
    }

    /// See [`IngestQueues::try_submit_early`]. Writes must not overtake the deltas that wait here, so a tenant that
    /// exceeds its window gets no early acknowledgment.
    pub(crate) fn try_submit_early(&self, deltas: Vec<Delta>) -> Result<EarlyAck, Vec<Delta>> {
        let Some(first) = deltas.first() else { return Err(deltas) };
        let tenant = first.tenant().to_owned();
        let lanes = self.lanes.lock();
        if lanes.get(&tenant).is_some_and(Lane::has_waiting) {
            return Err(deltas);
        }
        let blocks = deltas.iter().map(cost_in_blocks).sum();
        let ack = self.queues.try_submit_early(deltas, Instant::now())?;
        self.published.costs.lock().record_own(&tenant, blocks, self.published.mono_us());
        Ok(ack)
    }

    /// Bytes that wait or are in flight.
    pub(crate) fn pending_bytes(&self) -> usize {
        *self.bytes_in_lanes.borrow() + self.queues.pending_bytes()
    }

    /// Waits until all submissions so far have been answered.
    pub(crate) async fn drained(&self) {
        // Can't fail: `self` holds the sender.
        _ = self.bytes_in_lanes.subscribe().wait_for(|bytes| *bytes == 0).await;
        self.queues.drained().await;
    }

    fn submit_for_tenant(
        self: &Arc<Self>,
        tenant: String,
        deltas: Vec<PendingDelta>,
    ) -> BoxFuture<'static, SubmitResult> {
        let mut lanes = self.lanes.lock();
        let lane_bytes = lanes.get(&tenant).map_or(0, |lane| lane.waiting_bytes);
        let bytes: usize = deltas.iter().map(|pending| estimated_bytes(&pending.delta)).sum();
        let is_alone = lane_bytes == 0 && !self.published.costs.lock().has_others(&tenant);
        // An oversized submission overtakes nothing: it is passed on only for the queues to reject it.
        if is_alone || bytes > self.limit_bytes {
            let blocks = deltas.iter().map(|pending| cost_in_blocks(&pending.delta)).sum();
            self.published.costs.lock().record_own(&tenant, blocks, self.published.mono_us());
            return self.queues.submit(deltas).boxed();
        }
        // The tenant's own lane counts twice, so that no tenant takes more room than it leaves for the others.
        if self.pending_bytes() + lane_bytes + bytes > self.limit_bytes {
            return std::future::ready(Err(QueueFull::TenantBytes.into())).boxed();
        }

        let (caller, results) = oneshot::channel();
        let added_bytes = lanes.entry(tenant.clone()).or_default().push_submission(deltas, caller);
        self.bytes_in_lanes.send_modify(|waiting| *waiting += added_bytes);
        self.send_next_part(&mut lanes, &tenant);
        Box::pin(async move {
            let results = results.await.map_err(|_| Unavailable::Stopping)?;
            highest_index(results).await
        })
    }

    /// Moves as many deltas of a tenant to the ingest queues as its window allows.
    fn send_next_part(self: &Arc<Self>, lanes: &mut HashMap<String, Lane>, tenant: &str) {
        let Some(lane) = lanes.get_mut(tenant) else { return };
        let mut costs = self.published.costs.lock();
        let us_per_block = costs.us_per_block(tenant);
        let mut part = lane.take_part(lane.window_us.max(MIN_WINDOW_US), us_per_block);
        if part.deltas.is_empty() {
            return;
        }
        let cost_us = part.blocks as f64 * us_per_block;
        let began_us = self.published.mono_us();
        costs.record_own(tenant, part.blocks, began_us);
        drop(costs);

        let result = self.queues.submit(std::mem::take(&mut part.deltas)).boxed().shared();
        lane.in_flight_us += cost_us;
        lane.parts_in_flight += 1;
        self.assign_result(lane, part, &result);
        let in_flight = PartInFlight { tenant: tenant.to_owned(), cost_us, began_us, result };
        self.runtime.spawn(Arc::clone(self).finish_part(in_flight));
    }

    /// Accounts for a part that has left its lane, and passes `result` to the submissions that have deltas in it.
    fn assign_result(&self, lane: &mut Lane, part: Part, result: &PartResult) {
        self.bytes_in_lanes.send_modify(|waiting| *waiting -= part.bytes);
        for caller in part.callers {
            let mut results = std::mem::take(&mut lane.partial_results);
            results.push(result.clone());
            // The caller may have given up.
            _ = caller.send(results);
        }
        if part.ends_within_submission {
            lane.partial_results.push(result.clone());
        }
    }

    /// Waits for the result of a part, frees its room in the window, and sends the next part.
    async fn finish_part(self: Arc<Self>, part: PartInFlight) {
        let has_failed = part.result.clone().await.is_err();
        let mut lanes = self.lanes.lock();
        let waiting_lanes = lanes.values().filter(|lane| lane.has_waiting()).count();
        let own_share = self.published.costs.lock().own_share(&part.tenant);
        let Some(lane) = lanes.get_mut(&part.tenant) else { return };
        lane.in_flight_us -= part.cost_us;
        lane.parts_in_flight -= 1;
        lane.adapt_window(self.published.mono_us().saturating_sub(part.began_us) as f64, waiting_lanes, own_share);
        if has_failed {
            // The waiting deltas get the same error now. Otherwise their parts would time out one after the other.
            let rest = lane.take_all();
            self.assign_result(lane, rest, &part.result);
        }
        if !lane.has_waiting() && lane.parts_in_flight == 0 {
            lanes.remove(&part.tenant);
        } else {
            self.send_next_part(&mut lanes, &part.tenant);
        }
    }
}

/// Returns the highest log index of some results, or their first error.
async fn highest_index(results: Vec<impl Future<Output = SubmitResult>>) -> SubmitResult {
    let indexes = try_join_all(results).await?;
    Ok(indexes.into_iter().max().unwrap_or(NOTHING_WRITTEN))
}

/// Splits a large update into consecutive updates, of which the last has the stats. A chain stays whole, and so does
/// the delta of an engine.
fn split_if_large(delta: Delta) -> Vec<Delta> {
    let is_large = cost_in_blocks(&delta) > MAX_UNSPLIT_BLOCKS;
    let mut template = match delta {
        Delta::Update(update) if is_large => update,
        other => return vec![other],
    };
    let groups = std::mem::take(&mut template.entries);
    let stats = template.stats.take();
    let mut splitter = Splitter { current: template.clone(), current_blocks: 0, template, finished: Vec::new() };
    for EntryGroup { adapter, tier, chain, singles } in groups {
        if let Some(chain) = chain {
            EntryGroup::add(splitter.reserve(chain.len()), &adapter, tier, Some(chain), None);
        }
        for single in singles.iter() {
            EntryGroup::add(splitter.reserve(1), &adapter, tier, None, Some(single));
        }
    }
    splitter.finished.push(Delta::Update(Update { stats, ..splitter.current }));
    splitter.finished
}

/// Collects the entries of a large update in updates of about [`SPLIT_BLOCKS`] blocks.
struct Splitter {
    /// The large update without its entries and stats.
    template: Update,
    finished: Vec<Delta>,
    current: Update,
    current_blocks: usize,
}

impl Splitter {
    /// Returns the entries to which the next `blocks` blocks must be added.
    fn reserve(&mut self, blocks: usize) -> &mut Vec<EntryGroup> {
        if self.current_blocks >= SPLIT_BLOCKS {
            let full = std::mem::replace(&mut self.current, self.template.clone());
            self.finished.push(Delta::Update(full));
            self.current_blocks = 0;
        }
        self.current_blocks += blocks;
        &mut self.current.entries
    }
}

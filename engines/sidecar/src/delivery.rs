//! The task that drives a replica's [`Reporter`]: it applies the engine's events, and makes the calls to the cluster.
//!
//! One registration or report is in flight at a time, and is retried until a node answers. Heartbeats and searches for
//! the ancestors of orphans run concurrently, and are not retried.

use crate::blocks::Orphan;
use crate::budget::Share;
use crate::cluster::{CallError, Cluster};
use crate::counters::Counters;
use crate::intake::Intake;
use crate::reporter::{Identity, Reporter, Step};
use crate::state_file::StateFile;
use crate::stats::Measurements;
use crate::subscription::Received;
use futures::future::{BoxFuture, FutureExt};
use prefixd_net::BoxError;
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::engine::{
    self, FindAncestorsRequest, HeartbeatResponse, RegisterRequest, RegisterResponse, ReportRequest, ReportResponse,
};
use prefixd_proto::engines::MAX_ORPHANS;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Maximum time between two heartbeats. New statistics, which come every second, cause one at once. The minimum of
/// `--replica-timeout` derives from this interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1_100);
/// Pause after a call failed on all nodes.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Time between two log lines about the same failure.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Time for the last report when the sidecar stops.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the messages that are being applied when the sidecar stops.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a search for the ancestors of orphans that found none.
const SEARCH_PAUSE: Duration = Duration::from_millis(250);
/// Updates that are applied before the next report is considered.
const UPDATES_AT_ONCE: usize = 64;

/// What a replica's delivery gets from the other tasks.
pub struct Inputs {
    /// Messages and updates from the subscription.
    pub updates: mpsc::Receiver<Received>,
    /// The engine's part of the memory and the CPU time.
    pub share: Arc<Share>,
    /// Registration of the engine.
    pub identity: watch::Receiver<Identity>,
    /// Statistics and health of the engine.
    pub stats: watch::Receiver<Measurements>,
    /// Cancelled when the sidecar stops.
    pub stop: CancellationToken,
}

/// Answer to a call.
enum Answer {
    Registered(RegisterResponse),
    Reported(ReportResponse),
    /// The cluster rejected the registration as invalid.
    InvalidRegistration(BoxError),
    /// The cluster rejected the report as invalid.
    InvalidReport(BoxError),
    /// Nobody else reports this replica any more.
    Available,
}

/// Orphans, each with the prefix hashes of its ancestors.
type FoundAncestors = Vec<(Orphan, Vec<u64>)>;

/// A reporter and its calls in flight.
struct Delivery {
    reporter: Reporter,
    cluster: Arc<dyn Cluster>,
    counters: Arc<Counters>,
    /// The registration or report in flight.
    call: Option<BoxFuture<'static, Answer>>,
    heartbeat: Option<BoxFuture<'static, Option<HeartbeatResponse>>>,
    search: Option<BoxFuture<'static, FoundAncestors>>,
    next_heartbeat_at: Instant,
    /// Whether the cache was incomplete at the last heartbeat. A change is sent at once.
    was_incomplete: bool,
    /// True if the last answer was that to a registration.
    follows_registration: bool,
}

/// Reports one replica until the sidecar stops.
pub async fn run(
    reporter: Reporter,
    mut file: Option<StateFile>,
    cluster: Arc<dyn Cluster>,
    mut inputs: Inputs,
    counters: Arc<Counters>,
) {
    let mut delivery = Delivery::new(reporter, cluster, Arc::clone(&counters));
    let mut updates = Vec::new();
    let mut intake = Intake::new(inputs.share, Arc::clone(&counters));
    loop {
        intake.limit_memory(&mut delivery.reporter);
        let next_report_at = delivery.start_call();
        delivery.start_heartbeat(&mut inputs.stats);
        delivery.start_search();
        tokio::select! {
            Some(found) = finish(&mut delivery.search) => delivery.on_ancestors(found),
            Some(answer) = finish(&mut delivery.call) => delivery.on_answer(answer),
            Some(response) = finish(&mut delivery.heartbeat) => delivery.on_heartbeat(response),
            Ok(()) = inputs.stats.changed() => delivery.next_heartbeat_at = Instant::now(),
            () = sleep_until(Some(delivery.next_heartbeat_at)), if delivery.heartbeat.is_none() => {}
            count = inputs.updates.recv_many(&mut updates, UPDATES_AT_ONCE) => {
                if count == 0 {
                    break;
                }
                let apply = async {
                    for received in updates.drain(..) {
                        intake.apply(received, &mut delivery.reporter).await;
                    }
                };
                if !finishes_before_stop(apply, &inputs.stop).await {
                    // A message is only partly applied, so the blocks must not replace the last file.
                    file = None;
                    break;
                }
            }
            Ok(()) = inputs.identity.changed() => {
                delivery.reporter.set_identity(inputs.identity.borrow_and_update().clone());
            }
            () = sleep_until(next_report_at), if next_report_at.is_some() => {}
            () = inputs.stop.cancelled() => break,
        }
        let map = delivery.reporter.map();
        counters.set_blocks(map.held(), map.changed(), map.drops());
        if let Some(file) = &mut file {
            file.save_if_due(&delivery.reporter);
        }
    }
    if let Some(file) = file {
        file.close(&delivery.reporter).await;
    }
    if !delivery.cluster.has_next_subscriber() {
        leave(&*delivery.cluster, delivery.reporter, delivery.call).await;
    }
}

impl Delivery {
    fn new(reporter: Reporter, cluster: Arc<dyn Cluster>, counters: Arc<Counters>) -> Self {
        Self {
            reporter,
            cluster,
            counters,
            call: None,
            heartbeat: None,
            search: None,
            next_heartbeat_at: Instant::now(),
            was_incomplete: false,
            follows_registration: false,
        }
    }

    /// Starts the next registration or report, unless one is in flight. If a report is due later, returns that time.
    fn start_call(&mut self) -> Option<Instant> {
        if self.call.is_some() {
            return None;
        }
        let call = match self.reporter.next(Instant::now()) {
            Step::Register(request) => register(self.cluster.clone(), *request, self.counters.clone()).boxed(),
            Step::Report(request) => report(self.cluster.clone(), *request, self.counters.clone()).boxed(),
            Step::Wait(until) => return until,
        };
        self.call = Some(call);
        None
    }

    /// Starts a heartbeat if one is due and none is in flight.
    fn start_heartbeat(&mut self, stats: &mut watch::Receiver<Measurements>) {
        let now = Instant::now();
        self.reporter.set_silent(self.counters.silent.get() == 1);
        let is_incomplete = self.reporter.is_cache_incomplete(now);
        let is_due = now >= self.next_heartbeat_at || is_incomplete != self.was_incomplete;
        if self.heartbeat.is_some() || !is_due {
            return;
        }
        self.was_incomplete = is_incomplete;
        self.next_heartbeat_at = now + HEARTBEAT_INTERVAL;
        let Measurements { stats, reading } = stats.borrow_and_update().clone();
        if let Some(mut request) = self.reporter.heartbeat(stats, now) {
            request.reading = reading.map(|reading| reading.message());
            let cluster = Arc::clone(&self.cluster);
            self.heartbeat = Some(async move { cluster.heartbeat(request).await }.boxed());
        }
    }

    /// Starts a search for the ancestors of orphans, unless one is in flight.
    fn start_search(&mut self) {
        if self.search.is_some() {
            return;
        }
        let orphans = self.reporter.take_orphans();
        if !orphans.is_empty() {
            let identity = self.reporter.identity().clone();
            self.search = Some(find_ancestors(self.cluster.clone(), identity, orphans).boxed());
        }
    }

    fn on_answer(&mut self, answer: Answer) {
        // Nodes that haven't applied a registration yet ignore its first heartbeat, so the next answer triggers
        // another.
        let is_registration = matches!(answer, Answer::Registered(_));
        if is_registration || self.follows_registration {
            self.next_heartbeat_at = Instant::now();
        }
        self.follows_registration = is_registration;
        self.call = apply_answer(answer, &mut self.reporter, &self.cluster, &self.counters);
    }

    fn on_heartbeat(&mut self, response: Option<HeartbeatResponse>) {
        let Some(response) = response else {
            // Unlike a heartbeat, a report is retried until a node answers, and its failures are logged.
            self.reporter.request_report();
            return;
        };
        self.reporter.set_period(response.period);
        if response.needs_report {
            self.reporter.request_report();
        }
    }

    fn on_ancestors(&mut self, found: FoundAncestors) {
        for (orphan, ancestors) in found {
            let recovered = self.reporter.adopt(&orphan, &ancestors, Instant::now());
            self.counters.recovered_blocks.inc_by(recovered as u64);
        }
    }
}

/// Waits for the call in `slot`, and empties the slot. Returns `None` at once if there is no call. It is cancel safe.
async fn finish<T>(slot: &mut Option<BoxFuture<'static, T>>) -> Option<T> {
    let output = slot.as_mut()?.await;
    *slot = None;
    Some(output)
}

/// Runs `work`, and returns false if it hasn't finished [`APPLY_TIMEOUT`] after `stop` was cancelled.
async fn finishes_before_stop(work: impl Future<Output = ()>, stop: &CancellationToken) -> bool {
    let mut work = std::pin::pin!(work);
    stop.run_until_cancelled(&mut work).await.is_some() || tokio::time::timeout(APPLY_TIMEOUT, work).await.is_ok()
}

/// Asks for the ancestors of orphans, and returns the orphans that have some.
async fn find_ancestors(cluster: Arc<dyn Cluster>, identity: Identity, orphans: Vec<Orphan>) -> FoundAncestors {
    let on_wire = |orphan: &Orphan| engine::Orphan {
        adapter_id: orphan.adapter.clone(),
        content_hashes: orphan.content_hashes.clone(),
    };
    let request = FindAncestorsRequest {
        tenant_id: identity.tenant_id,
        model_id: identity.model_id,
        replica_id: identity.replica.replica_id,
        orphans: orphans.iter().map(on_wire).collect(),
    };
    let answers = cluster.find_ancestors(request).await.ancestors;
    let may_have_more = answers.len() == MAX_ORPHANS;
    let hashes = answers.into_iter().map(|ancestors| ancestors.prefix_hashes);
    // The oldest first, since it may have the parents of later ones.
    let found: Vec<_> = orphans.into_iter().zip(hashes).rev().filter(|(_, hashes)| !hashes.is_empty()).collect();
    if found.is_empty() && !may_have_more {
        tokio::time::sleep(SEARCH_PAUSE).await;
    }
    found
}

async fn sleep_until(wake: Option<Instant>) {
    if let Some(wake) = wake {
        tokio::time::sleep_until(wake.into()).await;
    }
}

/// Applies an answer. Returns a call that must be made before any other.
fn apply_answer(
    answer: Answer,
    reporter: &mut Reporter,
    cluster: &Arc<dyn Cluster>,
    counters: &Arc<Counters>,
) -> Option<BoxFuture<'static, Answer>> {
    let identity = reporter.identity().clone();
    let replica = identity.replica.replica_id.as_str();
    match answer {
        Answer::Registered(response) => {
            if response.conflict.is_empty() {
                tracing::info!(replica, model = identity.model_id, epoch = response.epoch, "registered the engine");
            } else {
                tracing::error!(
                    replica,
                    conflict = response.conflict,
                    "registered the engine, but it conflicts with other engines: change its settings, or --replica-id"
                );
            }
            reporter.on_registered(&response);
        }
        Answer::Reported(response) if response.result() == ReportResult::Accepted => {
            counters.reports.inc();
            reporter.set_period(response.period);
            if let Some(entries) = response.entries {
                reporter.set_indexed_entries(entries, Instant::now());
            }
        }
        Answer::Reported(response) if response.result() == ReportResult::Replaced => {
            counters.reporting.set(0);
            reporter.on_forgotten();
            let cluster = Arc::clone(cluster);
            return Some(async move { cluster.replaced(&identity).await }.map(|()| Answer::Available).boxed());
        }
        Answer::Reported(_) => {
            tracing::warn!(replica, "the cluster has lost the engine's registration: registering it again");
            reporter.on_forgotten();
        }
        Answer::InvalidRegistration(error) => {
            counters.reporting.set(0);
            tracing::error!(replica, %error, "the cluster rejected the registration: correct the flags of the sidecar or the engine");
            reporter.on_rejected();
        }
        Answer::InvalidReport(error) => {
            counters.rejected_reports.inc();
            let count = counters.rejected_reports.get();
            if count.is_power_of_two() {
                tracing::error!(replica, %error, count, "the cluster rejected a report: dropping it");
            }
        }
        Answer::Available => {}
    }
    None
}

async fn register(cluster: Arc<dyn Cluster>, request: RegisterRequest, counters: Arc<Counters>) -> Answer {
    let replica = request.replica.as_ref().map_or("", |replica| &replica.replica_id);
    let response = until_answered(replica, &counters, || cluster.register(request.clone())).await;
    response.map_or_else(Answer::InvalidRegistration, Answer::Registered)
}

async fn report(cluster: Arc<dyn Cluster>, request: ReportRequest, counters: Arc<Counters>) -> Answer {
    let replica = request.update.as_ref().map_or("", |update| &update.replica_id);
    let result = until_answered(replica, &counters, || cluster.report(request.clone())).await;
    result.map_or_else(Answer::InvalidReport, Answer::Reported)
}

/// Retries a call until a node answers. Fails only if the request is invalid.
async fn until_answered<'c, T>(
    replica: &str,
    counters: &Counters,
    call: impl Fn() -> BoxFuture<'c, Result<T, CallError>>,
) -> Result<T, BoxError> {
    let mut logged: Option<Instant> = None;
    loop {
        match call().await {
            Ok(response) => {
                counters.reporting.set(1);
                if logged.is_some() {
                    tracing::info!(replica, "the cluster accepts reports again");
                }
                return Ok(response);
            }
            Err(CallError::Invalid(error)) => return Err(error),
            Err(CallError::Unavailable(error)) => {
                counters.delivery_errors.inc();
                counters.reporting.set(0);
                if logged.is_none_or(|logged| logged.elapsed() >= FAILURE_LOG_INTERVAL) {
                    logged = Some(Instant::now());
                    tracing::error!(replica, %error, "can't report to the cluster: retrying until it responds; no change is lost");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Waits for the call in flight, and reports that the replica is leaving.
async fn leave(cluster: &dyn Cluster, mut reporter: Reporter, call: Option<BoxFuture<'static, Answer>>) {
    let last_calls = async {
        if let Some(call) = call {
            call.await;
        }
        if let Some(report) = reporter.leave(Instant::now()) {
            let outcome = cluster.report(*report).await;
            let replica = reporter.identity().replica.replica_id.as_str();
            match outcome {
                Ok(_) => tracing::info!(
                    replica,
                    "notified the cluster that this replica is leaving: it will not be recommended until it is \
                     reported again"
                ),
                Err(error) => {
                    tracing::warn!(replica, %error, "could not notify the cluster that the engine is leaving")
                }
            }
        }
    };
    _ = tokio::time::timeout(LEAVE_TIMEOUT, last_calls).await;
}

#[cfg(test)]
mod tests;

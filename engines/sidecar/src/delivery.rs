//! Sends what a [`Reporter`] decides, one call at a time, until a node answers.

use crate::blocks::Orphan;
use crate::budget::Share;
use crate::cluster::{CallError, Cluster};
use crate::counters::Counters;
use crate::intake::Intake;
use crate::reporter::{Identity, Reporter, Step};
use crate::state_file::StateFile;
use crate::subscription::Received;
use futures::future::{BoxFuture, FutureExt};
use prefixd_net::BoxError;
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::engine::{
    self, FindAncestorsRequest, RegisterRequest, RegisterResponse, ReportRequest, ReportResponse,
};
use prefixd_proto::engines::MAX_ORPHANS;
use prefixd_proto::inferencecache::ReplicaStats;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Maximum time between two heartbeats. New statistics, which come every second, cause one at once.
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
    /// News from the engine's events.
    pub updates: mpsc::Receiver<Received>,
    /// The engine's part of the memory and the CPU time.
    pub share: Arc<Share>,
    /// Registration of the engine.
    pub identity: watch::Receiver<Identity>,
    /// Statistics of the engine.
    pub stats: watch::Receiver<Option<ReplicaStats>>,
    /// Cancelled when the sidecar stops.
    pub stop: CancellationToken,
}

/// Answer to a call.
enum Answer {
    Registered(RegisterResponse),
    Reported(ReportResponse),
    /// The cluster calls the registration invalid.
    InvalidRegistration(BoxError),
    /// The cluster calls the report invalid.
    InvalidReport(BoxError),
    /// Nobody else reports this replica any more.
    Available,
}

/// Reports one replica until the sidecar stops.
pub async fn run(
    mut reporter: Reporter,
    mut file: Option<StateFile>,
    cluster: Arc<dyn Cluster>,
    mut inputs: Inputs,
    counters: Arc<Counters>,
) {
    let mut search: Option<BoxFuture<'static, _>> = None;
    let mut call: Option<BoxFuture<'static, Answer>> = None;
    let (mut heartbeat, mut heartbeat_at) = (None::<BoxFuture<'static, _>>, Instant::now());
    let mut was_incomplete = false;
    let mut follows_registration = false;
    let mut updates = Vec::new();
    let mut intake = Intake::new(inputs.share, Arc::clone(&counters));
    loop {
        intake.limit_memory(&mut reporter);
        let mut wake = None;
        if call.is_none() {
            match reporter.next(Instant::now()) {
                Step::Register(request) => {
                    call = Some(register(cluster.clone(), *request, Arc::clone(&counters)).boxed())
                }
                Step::Report(request) => call = Some(report(cluster.clone(), *request, Arc::clone(&counters)).boxed()),
                Step::Wait(until) => wake = until,
            }
        }
        reporter.set_silent(counters.silent.get() == 1);
        let is_incomplete = reporter.is_cache_incomplete(Instant::now());
        if heartbeat.is_none() && (Instant::now() >= heartbeat_at || is_incomplete != was_incomplete) {
            was_incomplete = is_incomplete;
            heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
            let request = reporter.heartbeat(inputs.stats.borrow_and_update().clone(), Instant::now());
            let cluster = Arc::clone(&cluster);
            heartbeat = request.map(|request| async move { cluster.heartbeat(request).await }.boxed());
        }
        if search.is_none() {
            let orphans = Some(reporter.take_orphans()).filter(|orphans| !orphans.is_empty());
            search =
                orphans.map(|orphans| find_ancestors(cluster.clone(), reporter.identity().clone(), orphans).boxed());
        }
        tokio::select! {
            Some(found) = async { search.as_mut()?.await.into() } => {
                search = None;
                for (orphan, ancestors) in found {
                    counters.recovered_blocks.inc_by(reporter.adopt(&orphan, &ancestors, Instant::now()) as u64);
                }
            }
            answer = async { call.as_mut()?.await.into() }, if call.is_some() => {
                call = None;
                if let Some(answer) = answer {
                    // Nodes that haven't applied a registration yet ignore its first heartbeat.
                    let is_registration = matches!(answer, Answer::Registered(_));
                    if is_registration || follows_registration {
                        heartbeat_at = Instant::now();
                    }
                    follows_registration = is_registration;
                    call = handle(answer, &mut reporter, &cluster, &counters);
                }
            }
            Some(response) = async { Some(heartbeat.as_mut()?.await) } => {
                heartbeat = None;
                response.iter().for_each(|response| reporter.set_period(response.period));
                // After a failure, the report is repeated until a node answers, and tells the operator why none does.
                if response.is_none_or(|response| response.needs_report) {
                    reporter.request_report();
                }
            }
            Ok(()) = inputs.stats.changed() => heartbeat_at = Instant::now(),
            () = sleep_until(Some(heartbeat_at)), if heartbeat.is_none() => {}
            count = inputs.updates.recv_many(&mut updates, UPDATES_AT_ONCE) => {
                if count == 0 {
                    break;
                }
                let apply = async {
                    for received in updates.drain(..) {
                        intake.apply(received, &mut reporter).await;
                    }
                };
                if !finishes_before_stop(apply, &inputs.stop).await {
                    // The blocks have a part of a message, so the last file is kept.
                    file = None;
                    break;
                }
            }
            Ok(()) = inputs.identity.changed() => reporter.set_identity(inputs.identity.borrow_and_update().clone()),
            () = sleep_until(wake), if wake.is_some() => {}
            () = inputs.stop.cancelled() => break,
        }
        counters.set_blocks(reporter.map().held(), reporter.map().changed(), reporter.map().drops());
        file.iter_mut().for_each(|file| file.save_if_due(&reporter));
    }
    if let Some(file) = file {
        file.close(&reporter).await;
    }
    if !cluster.has_successor() {
        leave(&*cluster, reporter, call).await;
    }
}

/// Runs `work`, and returns false if it hasn't finished [`APPLY_TIMEOUT`] after `stop` was cancelled.
async fn finishes_before_stop(work: impl Future<Output = ()>, stop: &CancellationToken) -> bool {
    let mut work = std::pin::pin!(work);
    stop.run_until_cancelled(&mut work).await.is_some() || tokio::time::timeout(APPLY_TIMEOUT, work).await.is_ok()
}

/// Asks for the ancestors of orphans, and returns the orphans that have some.
async fn find_ancestors(
    cluster: Arc<dyn Cluster>,
    identity: Identity,
    orphans: Vec<Orphan>,
) -> Vec<(Orphan, Vec<u64>)> {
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
fn handle(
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
            if counters.rejected_reports.get().is_power_of_two() {
                let count = counters.rejected_reports.get();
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

/// Waits for the call in flight, and says that the replica is leaving.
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

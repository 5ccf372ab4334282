//! Begins the journal's record of a request that comes through Choose.

use crate::Reason;
use crate::api::choose::{Call, ChooseApi, path_of};
use crate::journal::{self, FailedAttempt, MAX_TEXT_BYTES, NOT_ROUTED, RequestRecord, bounded, is_request_id};
use crate::router::recorder::{Phase, Recorder};
use prefixd_proto::gateway::ChooseRequest;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

impl ChooseApi {
    /// Returns the recorder of a request whose choice has ended.
    pub(super) fn recorder(&self, call: &Call) -> Recorder {
        let Call { request, notes, arrived_at, .. } = call;
        let failures = self.failures(request);
        let retry_us = if failures.is_empty() { 0 } else { 1_000 * u64::from(request.elapsed_ms) };
        let queue_us = if failures.is_empty() { 1_000 * u64::from(request.waited_ms) } else { 0 };
        let duration_us = retry_us + queue_us;
        let has_id = is_request_id(request.log_id.as_bytes());
        let record = RequestRecord {
            start_us: journal::now_us().saturating_sub(duration_us + arrived_at.elapsed().as_micros() as u64),
            id: if has_id { request.log_id.clone() } else { format!("{:016x}", request.request_id) },
            is_reported: true,
            method: "POST".into(),
            path: bounded(path_of(request)),
            key: name(&request.client),
            session: name(&request.session),
            tenant: Some(request.tenant_id.as_str().into()),
            attempts: failures.len() as u32,
            failures,
            queue_us,
            retry_us,
            duration_us,
            ..RequestRecord::default()
        };
        let mut recorder = Recorder::new(record, true, (self.new_span)(request), Arc::clone(self.router.journal()));
        recorder.notes = notes.of_choice();
        recorder.set_routed_since(*arrived_at);
        recorder
    }

    /// Records a request that got no engine, unless its gateway will ask again or has an earlier attempt to report.
    pub(super) fn record_without_engine(&self, call: &Call, reason: Reason) {
        let may_ask_again =
            reason == Reason::Starting || reason == Reason::NoneAllowed && !call.request.excluded_engines.is_empty();
        if call.is_dry_run || may_ask_again || !call.request.failed_attempts.is_empty() {
            return;
        }
        let mut recorder = self.recorder(call);
        recorder.enter(Phase::Engine);
        recorder.record.reason = Some(reason.as_str().into());
        recorder.error(if reason == Reason::NoHealthyEngine { "no_engine" } else { NOT_ROUTED });
    }

    /// The failed attempts on engines that exist, so that a caller can't invent names for the metrics.
    fn failures(&self, request: &ChooseRequest) -> Vec<FailedAttempt> {
        let mut failures = Vec::new();
        for attempt in &request.failed_attempts {
            let Some(pools) = self.router.pools().tenant(&request.tenant_id).map(|tenant| tenant.pools()) else {
                break;
            };
            if let Some(replica) = pools.all_for_gateways().find(|replica| *replica.id == attempt.replica_id) {
                let status = u16::try_from(attempt.status).ok().filter(|status| *status > 0);
                failures.push(FailedAttempt { engine: Arc::clone(replica.name()), status });
            }
        }
        failures
    }
}

/// A name for a record. A long one may be a token, or may differ from others only at its end, so its hash replaces it.
fn name(text: &str) -> Option<Arc<str>> {
    match text.len() {
        0 => None,
        1..=MAX_TEXT_BYTES => Some(bounded(text)),
        _ => Some(format!("{:016x}", xxh3_64(text.as_bytes())).into()),
    }
}

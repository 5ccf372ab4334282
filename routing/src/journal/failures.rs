//! Finds the models whose requests currently fail or wait through no fault of their clients.

use crate::WaitCause;
use crate::finding_codes as codes;
use crate::journal::record::{RequestRecord, format_us};
use crate::journal::waiting::{Group, LONG_WAIT_US};
use prefixd_proto::finding::{Finding, Severity};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The time that is judged, and the length of its intervals.
const WINDOW_SECONDS: u64 = 30;
const INTERVAL_SECONDS: u64 = 5;
/// A model fails if more than this share of its requests do, and at least this number.
pub(super) const MAX_FAILED_SHARE: f64 = 0.05;
const MIN_FAILURES: u64 = 2;
/// Clients choose the names of models, so further names in an interval count as one.
const MAX_MODELS: usize = 256;

type TenantAndModel = [Option<Arc<str>>; 2];

/// The outcomes by the start of their interval.
#[derive(Default)]
pub(super) struct RecentFailures(BTreeMap<u64, BTreeMap<TenantAndModel, Outcomes>>);

#[derive(Default)]
struct Outcomes {
    requests: u64,
    failures: u64,
    /// The requests that waited long, by their main cause.
    long_waits: BTreeMap<WaitCause, u64>,
    latest_failure: Option<Arc<RequestRecord>>,
}

impl RecentFailures {
    /// Adds a request for inference.
    pub(super) fn add(&mut self, now_s: u64, record: &Arc<RequestRecord>) {
        let has_cause = record.failure_cause().is_some();
        if record.has_failed() && !has_cause {
            return;
        }
        self.0.retain(|start_s, _| is_in_window(now_s, *start_s));
        let models = self.0.entry(now_s - now_s % INTERVAL_SECONDS).or_default();
        let key = [record.tenant.clone(), record.model.clone()];
        let has_row = models.len() < MAX_MODELS || models.contains_key(&key);
        let outcomes = models.entry(if has_row { key } else { [None, None] }).or_default();
        outcomes.requests += 1;
        if record.waits.total_us() >= LONG_WAIT_US
            && let Some((cause, _)) = record.waits.longest()
        {
            *outcomes.long_waits.entry(cause).or_default() += 1;
        }
        if has_cause {
            outcomes.failures += 1;
            outcomes.latest_failure = Some(Arc::clone(record));
        }
    }

    /// One finding for each model that fails.
    pub(super) fn failure_findings(&self, now_s: u64) -> Vec<Finding> {
        self.sums(now_s, true)
            .into_iter()
            .filter_map(|([tenant, model], sum)| sum.failure_finding(tenant, model))
            .collect()
    }

    /// One finding for each model whose requests wait long. `waiting` has the requests that haven't ended.
    pub(super) fn wait_findings(&self, now_s: u64, waiting: &[Group]) -> Vec<Finding> {
        let mut sums = self.sums(now_s, false);
        for group in waiting {
            let sum = sums.entry([None, group.model.as_deref()]).or_default();
            sum.requests += group.long_waits;
            *sum.long_waits.entry(group.cause).or_default() += group.long_waits;
        }
        sums.into_iter().filter_map(|([_, model], sum)| sum.wait_finding(model)).collect()
    }

    fn sums(&self, now_s: u64, is_by_tenant: bool) -> BTreeMap<[Option<&str>; 2], Outcomes> {
        let mut sums: BTreeMap<_, Outcomes> = BTreeMap::new();
        for (_, models) in self.0.iter().filter(|(start_s, _)| is_in_window(now_s, **start_s)) {
            for ([tenant, model], outcomes) in models {
                let sum = sums.entry([tenant.as_deref().filter(|_| is_by_tenant), model.as_deref()]).or_default();
                sum.requests += outcomes.requests;
                sum.failures += outcomes.failures;
                for (cause, count) in &outcomes.long_waits {
                    *sum.long_waits.entry(*cause).or_default() += count;
                }
                sum.latest_failure = outcomes.latest_failure.clone().or(sum.latest_failure.take());
            }
        }
        sums
    }
}

impl Outcomes {
    fn is_notable(&self, count: u64) -> bool {
        count >= MIN_FAILURES && count as f64 > MAX_FAILED_SHARE * self.requests as f64
    }

    fn wait_finding(&self, model: Option<&str>) -> Option<Finding> {
        let Self { requests, long_waits, .. } = self;
        let count: u64 = long_waits.values().sum();
        if !self.is_notable(count) {
            return None;
        }
        let (cause, _) = long_waits.iter().max_by_key(|(_, count)| **count)?;
        let of_model = describe(model);
        let limit = format_us(LONG_WAIT_US);
        let problem = format!(
            "{count} of the last {requests} requests{of_model} waited over {limit}, mostly {}",
            cause.description()
        );
        Some(Finding::new(Severity::Degraded, codes::LONG_WAITS, problem, cause.fix()))
    }

    fn failure_finding(&self, tenant: Option<&str>, model: Option<&str>) -> Option<Finding> {
        let Self { requests, failures, latest_failure, .. } = self;
        let latest = latest_failure.as_ref().filter(|_| self.is_notable(*failures))?;
        let of_model = describe(model) + &of_tenant(tenant);
        let error = latest.error.as_deref()?;
        let cause = latest.failure_cause()?;
        let problem = format!(
            "requests fail: {failures} of the last {requests}{of_model}, most recently with the error {error}, \
             because {}",
            cause.what
        );
        Some(Finding::new(Severity::Failing, codes::REQUESTS_FAILING, problem, cause.fix))
    }
}

fn describe(model: Option<&str>) -> String {
    model.map(|name| format!(" for the model {name:?}")).unwrap_or_default()
}

/// Names a tenant after one of its models or engines, unless it is the usual one.
pub(crate) fn of_tenant(tenant: Option<&str>) -> String {
    tenant.filter(|name| *name != "default").map(|name| format!(" of the tenant {name:?}")).unwrap_or_default()
}

fn is_in_window(now_s: u64, start_s: u64) -> bool {
    (start_s..=start_s + WINDOW_SECONDS).contains(&now_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(model: &str, error: Option<&str>, key: Option<&str>) -> Arc<RequestRecord> {
        let error = error.map(str::to_owned);
        Arc::new(RequestRecord { model: Some(model.into()), error, key: key.map(Arc::from), ..Default::default() })
    }

    #[test]
    fn only_waits_count_and_their_cause_decides_the_fix() {
        let slow = RequestRecord { engine_us: LONG_WAIT_US, first_token_us: Some(LONG_WAIT_US), ..Default::default() };
        let mut queued = slow.clone();
        queued.waits.add(WaitCause::PrefillEngineQueue, LONG_WAIT_US);
        let fixes = |record: &RequestRecord, waiting: &[Group]| {
            let mut recent = RecentFailures::default();
            for now_s in 0..2 {
                recent.add(now_s, &Arc::new(record.clone()));
            }
            recent.wait_findings(2, waiting).iter().map(|finding| finding.fix.clone()).collect::<Vec<_>>()
        };
        assert!(fixes(&slow, &[]).is_empty());
        assert_eq!(fixes(&queued, &[]), ["add prefill engines"]);
        let held = Group { cause: WaitCause::NoEngine, requests: 2, long_waits: 2, ..Group::default() };
        assert_eq!(fixes(&slow, &[held]), ["start an engine for the model"]);
    }

    #[test]
    fn a_busy_tenant_hides_no_outage_of_another_and_a_users_wrong_key_is_none() {
        let mut recent = RecentFailures::default();
        for (tenant, error, count) in [("busy", None, 100), ("small", Some("503"), 3), ("keys", Some("401"), 3)] {
            let tenant = Some(tenant.into());
            let one = RequestRecord { tenant, is_reported: true, ..(*record("m", error, Some("alice"))).clone() };
            for _ in 0..count {
                recent.add(0, &Arc::new(one.clone()));
            }
        }
        let findings = recent.failure_findings(0);
        assert_eq!(findings.len(), 1);
        assert!(findings[0].problem.contains(r#"3 of the last 3 for the model "m" of the tenant "small""#));
    }

    #[test]
    fn only_recent_failures_of_the_service_count_and_only_for_their_model() {
        for (error, key, failures, expected) in [
            ("401", Some("team"), 6, Some("--engine-key-file")),
            ("500", None, 6, Some("6 of the last 100 for the model \"small\"")),
            ("overloaded", None, 6, Some("add engines")),
            ("500", None, 5, None),
            ("401", None, 100, None),
            ("400", None, 100, None),
            ("client_closed", None, 100, None),
        ] {
            let mut recent = RecentFailures::default();
            for number in 0..100 {
                recent.add(number / 5, &record("small", (number < failures).then_some(error), key));
                recent.add(number / 5, &record("large", None, key));
            }
            let text: String = recent.failure_findings(20).iter().map(Finding::to_string).collect();
            assert!(expected.map_or(text.is_empty(), |part| text.contains(part)), "{error}: {text}");
            assert!(recent.failure_findings(60).is_empty());
        }
    }
}

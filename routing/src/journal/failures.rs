//! Finds the models whose requests currently fail through no fault of their clients.

use crate::journal::record::RequestRecord;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The common prefix of the warnings about failures that clients see.
pub const FAILING_PREFIX: &str = "requests fail: ";
/// The time that is judged, and the length of its intervals.
const WINDOW_SECONDS: u64 = 30;
const INTERVAL_SECONDS: u64 = 5;
/// A model fails if more than this share of its requests do, and at least this number.
const MAX_FAILED_SHARE: f64 = 0.05;
const MIN_FAILURES: u64 = 2;
/// Clients choose the names of models, so further names in an interval count as one.
const MAX_MODELS: usize = 256;

/// The outcomes by the start of their interval, and then by model.
#[derive(Default)]
pub(super) struct RecentFailures(BTreeMap<u64, BTreeMap<Option<Arc<str>>, Outcomes>>);

#[derive(Default)]
struct Outcomes {
    requests: u64,
    failures: u64,
    latest_failure: Option<Arc<RequestRecord>>,
}

impl RecentFailures {
    /// Adds a request for inference.
    pub(super) fn add(&mut self, now_s: u64, record: &Arc<RequestRecord>) {
        let has_cause = cause(record).is_some();
        if record.has_failed() && !has_cause {
            return;
        }
        self.0.retain(|start_s, _| is_in_window(now_s, *start_s));
        let models = self.0.entry(now_s - now_s % INTERVAL_SECONDS).or_default();
        let has_row = models.len() < MAX_MODELS || models.contains_key(&record.model);
        let outcomes = models.entry(record.model.clone().filter(|_| has_row)).or_default();
        outcomes.requests += 1;
        if has_cause {
            outcomes.failures += 1;
            outcomes.latest_failure = Some(Arc::clone(record));
        }
    }

    /// One warning for each model that fails.
    pub(super) fn warnings(&self, now_s: u64) -> Vec<String> {
        let mut sums: BTreeMap<Option<&str>, Outcomes> = BTreeMap::new();
        for (_, models) in self.0.iter().filter(|(start_s, _)| is_in_window(now_s, **start_s)) {
            for (model, outcomes) in models {
                let sum = sums.entry(model.as_deref()).or_default();
                sum.requests += outcomes.requests;
                sum.failures += outcomes.failures;
                sum.latest_failure = outcomes.latest_failure.clone().or(sum.latest_failure.take());
            }
        }
        sums.into_iter().filter_map(|(model, sum)| sum.warning(model)).collect()
    }
}

impl Outcomes {
    fn warning(self, model: Option<&str>) -> Option<String> {
        let Self { requests, failures, latest_failure } = self;
        if failures < MIN_FAILURES || failures as f64 <= MAX_FAILED_SHARE * requests as f64 {
            return None;
        }
        let latest = latest_failure?;
        let of_model = model.map(|name| format!(" for the model {name:?}")).unwrap_or_default();
        Some(format!(
            "{FAILING_PREFIX}{failures} of the last {requests}{of_model}, most recently with the error {}, because {}",
            latest.error.as_deref()?,
            cause(&latest)?,
        ))
    }
}

fn is_in_window(now_s: u64, start_s: u64) -> bool {
    (start_s..=start_s + WINDOW_SECONDS).contains(&now_s)
}

/// The cause of a failure with its remedy; `None` if the request hasn't failed, or its client is at fault.
fn cause(record: &RequestRecord) -> Option<&'static str> {
    let error = record.error.as_deref().filter(|_| record.has_failed())?;
    // The error of an engine is its status, and an error of the proxy is a name.
    Some(match (error.parse::<u16>(), error) {
        (Ok(401 | 403), _) if record.key.is_some() => "an engine refuses this node's key: check --engine-key-file",
        (Ok(429), _) | (_, "busy" | "overloaded") => "the engines are saturated: add engines",
        (Ok(501), _) => return None,
        (Ok(500..), _) | (_, "engine_failed" | "incomplete_response") => "an engine failed: see its log",
        (_, "engine_timeout") => "an engine stopped responding: see its log",
        (_, "no_engine") if record.tenant.is_some() => "no engine is available: see `prefixd ctl engine list`",
        (_, "out_of_memory" | "too_many_requests") => "the node is at its limits: give it more memory",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(model: &str, error: Option<&str>, key: Option<&str>) -> Arc<RequestRecord> {
        let error = error.map(str::to_owned);
        Arc::new(RequestRecord { model: Some(model.into()), error, key: key.map(Arc::from), ..Default::default() })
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
            let text = recent.warnings(20).concat();
            assert!(expected.map_or(text.is_empty(), |part| text.contains(part)), "{error}: {text}");
            assert!(recent.warnings(60).is_empty());
        }
    }
}

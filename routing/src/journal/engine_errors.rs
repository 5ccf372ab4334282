//! Counts the errors of each engine on all nodes. Unlike the engine's health, the counts don't fade with time.

use crate::journal::record::{FailedAttempt, RequestRecord};
use lru::LruCache;
use std::num::NonZeroUsize;
use std::sync::Arc;

const INTERNAL_ERROR: u16 = 500;
/// Maximum number of engines.
const MAX_ENGINES: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();

/// The attempts that an engine has answered with a status from 500, or not at all.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Errors {
    pub(crate) total: u64,
    /// The errors since the engine last answered a request, except for those that several engines have given alike.
    pub(crate) in_a_row: u64,
    /// When the latest error occurred, and when the latest answered attempt began. Records arrive in another order.
    failed_us: u64,
    answered_us: u64,
}

impl Errors {
    /// True if the engine has answered no request since its latest error.
    pub(crate) fn is_unproven(self) -> bool {
        self.failed_us > self.answered_us
    }
}

/// The errors by tenant and engine.
pub(super) struct EngineErrors(LruCache<[Arc<str>; 2], Errors>);

impl Default for EngineErrors {
    fn default() -> Self {
        Self(LruCache::sparse(MAX_ENGINES))
    }
}

impl EngineErrors {
    pub(super) fn add(&mut self, record: &RequestRecord) {
        let Some(tenant) = &record.tenant else { return };
        let key = |engine| [Arc::clone(tenant), Arc::clone(engine)];
        let sent_us = (record.start_us + record.wait_us()).saturating_sub(record.engine_us);
        let is_alike = |failure: &FailedAttempt| failure.status == Some(INTERNAL_ERROR);
        let is_request_at_fault =
            !record.is_answered() && record.failures.len() > 1 && record.failures.iter().all(is_alike);
        for failure in
            record.failures.iter().filter(|failure| matches!(failure.status, None | Some(INTERNAL_ERROR | 502..)))
        {
            let is_last = record.engine.as_ref() == Some(&failure.engine);
            let failed_us = if is_last { record.start_us + record.duration_us } else { sent_us };
            let errors = self.0.get_or_insert_mut(key(&failure.engine), Errors::default);
            errors.total += 1;
            errors.in_a_row += u64::from(failed_us > errors.answered_us && !is_request_at_fault);
            errors.failed_us = errors.failed_us.max(failed_us);
        }
        if let Some(engine) = record.engine_without_failure().filter(|_| record.is_answered()) {
            let errors = self.0.get_or_insert_mut(key(engine), Errors::default);
            errors.answered_us = errors.answered_us.max(sent_us);
            if !errors.is_unproven() {
                errors.in_a_row = 0;
            }
        }
    }

    pub(super) fn get(&self, tenant: &Arc<str>, engine: &Arc<str>) -> Errors {
        self.0.peek(&[Arc::clone(tenant), Arc::clone(engine)]).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request that is sent at a time, fails on some engines, and is then answered by one or by none.
    fn record(sent_us: u64, failures: &[(&str, u16)], answering: Option<&str>) -> RequestRecord {
        RequestRecord {
            start_us: sent_us,
            tenant: Some("t".into()),
            engine: answering.or(failures.last().map(|(engine, _)| *engine)).map(Arc::from),
            failures: failures
                .iter()
                .map(|(engine, status)| FailedAttempt { engine: (*engine).into(), status: Some(*status) })
                .collect(),
            status: answering.map(|_| 200),
            ..RequestRecord::default()
        }
    }

    #[test]
    fn the_times_of_the_attempts_decide_whether_an_engine_still_fails() {
        let failed = |sent_us| record(sent_us, &[("a", 503)], Some("b"));
        let answered = |sent_us| record(sent_us, &[], Some("a"));
        // (records in the order of their ends, errors in a row, whether the engine is unproven)
        for (records, in_a_row, is_unproven) in [
            (vec![failed(2), failed(3), answered(4)], 0, false),
            (vec![failed(2), failed(3), answered(1)], 2, true),
            (vec![answered(4), failed(2), failed(3)], 0, false),
            (vec![record(1, &[("a", 500), ("b", 500)], None)], 0, true),
            (
                vec![record(1, &[("a", 500)], None), record(2, &[("a", 429)], None), record(3, &[("a", 501)], None)],
                1,
                true,
            ),
        ] {
            let mut all = EngineErrors::default();
            for record in &records {
                all.add(record);
            }
            let errors = all.get(&"t".into(), &"a".into());
            assert_eq!((errors.in_a_row, errors.is_unproven()), (in_a_row, is_unproven), "{records:?}");
            assert_eq!(all.get(&"other".into(), &"a".into()), Errors::default());
        }
    }
}

//! Says how many requests wait, for how long, and why.

use crate::commands::doctor::report::{Outcome, Problem};
use prefixd_routing::journal::{Summary, WaitRow};
use prefixd_server::advice::summary::sentence;

/// Describes the waits of the current and the recent requests at all nodes. Warns while a wait is long.
pub(super) fn check(recent: Option<&Summary>) -> Outcome {
    let Some(recent) = recent.filter(|recent| recent.totals.requests > 0 || !recent.waits.is_empty()) else {
        return Outcome::Skipped("no request was seen in the last 5 minutes".to_owned());
    };
    if recent.waits.is_empty() {
        return Outcome::Ok("no wait was seen in the last 5 minutes".to_owned());
    }
    let causes: Vec<String> = recent.waits.iter().map(WaitRow::description).collect();
    let text = format!("requests waited {}", causes.join("; "));
    match recent.waits.iter().filter(|row| row.long_waits > 0).max_by_key(|row| row.long_waits) {
        Some(row) => Outcome::Warning(Problem::new(text, sentence(row.cause.fix()))),
        None => Outcome::Ok(text),
    }
}

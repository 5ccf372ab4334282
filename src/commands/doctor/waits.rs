//! Says how long requests waited behind other prompts.

use super::report::Outcome;
use prefixd_routing::journal::Summary;

/// Describes the recent streams at the proxies.
pub(super) fn check(recent: Option<&Summary>) -> Outcome {
    let Some(totals) = recent.map(|recent| recent.totals).filter(|totals| totals.first_token_us > 0) else {
        return Outcome::Skipped("no stream was seen in the last 5 minutes".to_owned());
    };
    let percent = 100.0 * totals.behind_us as f64 / totals.first_token_us as f64;
    Outcome::Ok(format!("about {percent:.0}% of the time to the first token was spent behind other prompts"))
}

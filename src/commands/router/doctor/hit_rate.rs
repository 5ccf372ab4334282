//! Displays which share of the routed prompt tokens was cached, with the nodes' advice on how to raise it.

use crate::commands::doctor::report::{Outcome, Problem};
use prefixd_routing::journal::Summary;

/// Describes the recent requests to the proxies.
pub(super) fn describe(recent: Option<Summary>) -> Outcome {
    let Some(recent) = recent.filter(|recent| recent.totals.prompt_tokens > 0) else {
        return Outcome::Skipped("no request of the last 5 minutes is known".to_owned());
    };
    let totals = recent.totals;
    let percent = |tokens: u64| 100.0 * tokens as f64 / totals.prompt_tokens as f64;
    let state = if totals.unconfirmed_tokens > 0 { "predicted to be cached (unconfirmed)" } else { "cached" };
    let mut text = format!(
        "{:.0}% of {} prompt tokens were {state} in the last 5 minutes",
        percent(totals.cached_tokens),
        totals.prompt_tokens
    );
    if recent.engines_queried > 0 {
        text += &format!(
            " (the engines found {:.0}%)",
            100.0 * recent.engines_found as f64 / recent.engines_queried as f64
        );
    }
    // Evictions can't be seen among unconfirmed tokens.
    if totals.unconfirmed_tokens == 0 || totals.saved_by_twice_the_cache > 0 {
        text += &format!(
            ", and twice the cache would have saved about {:.0}% more",
            percent(totals.saved_by_twice_the_cache)
        );
    }
    if let Some(advice) = &recent.advice {
        text += &format!("; {}", advice.finding);
        if advice.is_notable {
            return Outcome::Warning(Problem::new(text, format!("To avoid it, {}.", advice.remedy)));
        }
        text += &format!(": {}", advice.remedy);
    }
    Outcome::Ok(text)
}

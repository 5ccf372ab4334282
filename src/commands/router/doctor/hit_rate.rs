//! Says which share of the routed prompt tokens was cached, and how to raise it.

use crate::commands::doctor::hit_rate::{check_metrics, refusals};
use crate::commands::doctor::node_metrics::MetricsPage;
use crate::commands::doctor::report::{Outcome, Problem};
use prefixd_routing::journal::Summary;

/// Judges the recent requests to the proxies, whose misses have known causes, and else the nodes' metrics.
pub(super) fn check(pages: &[MetricsPage], model: &str, recent: Option<&Summary>) -> Outcome {
    let Some(recent) = recent.filter(|recent| recent.totals.prompt_tokens > 0) else {
        return check_metrics(pages, model, engines_hit_rate(pages));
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
    match refusals(pages, model) {
        Some(problem) => {
            Outcome::Warning(Problem::new(format!("{text}; since the nodes started, {}", problem.what), problem.cure))
        }
        None => Outcome::Ok(text),
    }
}

/// The share of prompt tokens that the engines found in their caches, from 0 to 1; `None` if they counted none.
fn engines_hit_rate(pages: &[MetricsPage]) -> Option<f64> {
    // Every node reads all engines.
    let tokens = |kind| {
        pages.iter().map(|page| page.sum("prefixd_engine_prompt_tokens_total", "kind", kind)).fold(0.0, f64::max)
    };
    let queried = tokens("queried");
    (queried > 0.0).then(|| tokens("found") / queried)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(lines: &[&str]) -> MetricsPage {
        MetricsPage { address: String::new(), text: lines.join("\n") }
    }

    #[test]
    fn names_the_most_probable_reason_of_lost_hits() {
        let route = |asked, cached, best| {
            let line = |kind, value: i32| format!("prefixd_route_prompt_tokens_total{{kind=\"{kind}\"}} {value}");
            [line("asked", asked), line("cached", cached), line("best_cached", best)].join("\n")
        };
        let refused = "prefixd_lookup_prompt_tokens_total{kind=\"asked\"} 9000\n\
             inferencecache_lookup_route_calls_total{model=\"m\",reason_code=\"NO_HINT\",hint_used=\"false\"} 10\n\
             prefixd_lookup_refusals_total{model=\"m\",gate=\"minimum_matched_tokens\"} 4\n\
             prefixd_lookup_refusals_total{model=\"m\",gate=\"no_match\"} 5";
        let counted = "prefixd_engine_prompt_tokens_total{kind=\"queried\"} 300000\n\
             prefixd_engine_prompt_tokens_total{kind=\"found\"} 30000";
        for (lines, expected) in [
            (vec![String::new()], "only 0 tokens"),
            (
                vec![route(1000, 200, 700)],
                "20% of 1000 prompt tokens were cached on the recommended engine, but 70% on another",
            ),
            (vec![route(1000, 10, 20)], "the remaining tokens were not cached on any engine"),
            (vec![route(1000, 10, 20), counted.to_owned()], "(the engines found 10%)"),
            (vec![refused.to_owned()], "4 of 10 lookups were refused by the gate minimum_matched_tokens"),
        ] {
            let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
            match check(&[page(&lines)], "m", None) {
                Outcome::Warning(problem) => assert!(problem.what.contains(expected), "{problem:?}"),
                other => panic!("{expected}: {other:?}"),
            }
        }
        let good = route(1000, 600, 620);
        assert!(
            matches!(check_metrics(&[page(&[&good]), page(&[])], "m", None), Outcome::Ok(text) if text.starts_with("60% of 1000"))
        );
        let with_rate = check_metrics(&[page(&[&good])], "m", Some(0.9));
        assert!(matches!(with_rate, Outcome::Ok(text) if text.ends_with("(the engines found 90%)")));
        assert!(matches!(check_metrics(&[], "m", None), Outcome::Skipped(_)));
    }
}

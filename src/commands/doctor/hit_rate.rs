//! Says which share of the prompt tokens was not found in a cache, and the most probable reason.

use super::node_metrics::MetricsPage;
use super::report::{Outcome, Problem};
use super::setup::Domain;
use prefixd_index::Gate;
use prefixd_net::metrics_text::Sample;
use prefixd_routing::journal::Summary;
use std::collections::BTreeMap;

/// Share of requests or tokens from which on a loss is worth a warning.
const NOTABLE_SHARE: f64 = 0.1;

/// Prompt tokens below which no share is judged.
const FEW_TOKENS: f64 = 1_000.0;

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

/// Judges the lookups on a cluster without a router, where it is no fault that there have been few. An empty `model`
/// stands for all.
pub(super) fn check_lookups(pages: &[MetricsPage], model: &str, domains: &[Domain]) -> Outcome {
    let asked: f64 = pages.iter().map(|page| page.sum("prefixd_lookup_prompt_tokens_total", ("kind", "asked"))).sum();
    if asked >= FEW_TOKENS {
        return check_metrics(pages, model, reported_hit_rate(domains));
    }
    refusals(pages, model).map_or_else(|| Outcome::Skipped("there were too few lookups".to_owned()), Outcome::Warning)
}

/// The share of prompt tokens that the engines found in their caches, from 0 to 1; `None` if they counted none.
fn engines_hit_rate(pages: &[MetricsPage]) -> Option<f64> {
    // Every node reads all engines.
    let tokens = |kind| {
        pages.iter().map(|page| page.sum("prefixd_engine_prompt_tokens_total", ("kind", kind))).fold(0.0, f64::max)
    };
    let queried = tokens("queried");
    (queried > 0.0).then(|| tokens("found") / queried)
}

/// The mean hit rate in the stats of the producers; `None` if all report 0, as they do if they don't know it.
fn reported_hit_rate(domains: &[Domain]) -> Option<f64> {
    let rates: Vec<f64> = domains.iter().flat_map(|domain| &domain.hit_rates).map(|rate| f64::from(*rate)).collect();
    let sum: f64 = rates.iter().sum();
    (sum > 0.0).then(|| sum / rates.len() as f64)
}

/// Judges what gateways asked the nodes since their start. `engines_rate` is the engines' own hit rate.
fn check_metrics(pages: &[MetricsPage], model: &str, engines_rate: Option<f64>) -> Outcome {
    // The sum of no numbers is -0.
    let sum = |name: &str, kind: &str| pages.iter().map(|page| page.sum(name, ("kind", kind))).sum::<f64>() + 0.0;
    let route = |kind| sum("prefixd_route_prompt_tokens_total", kind);
    let lookup = |kind| sum("prefixd_lookup_prompt_tokens_total", kind);
    if pages.is_empty() {
        return Outcome::Skipped("no node's HTTP port is reachable; pass the addresses with --http".to_owned());
    }
    let (routed, looked_up) = (route("asked"), lookup("asked"));
    let (asked, found, best) = match routed >= looked_up {
        true => (routed, route("cached"), route("best_cached")),
        false => (looked_up, lookup("matched"), lookup("matched")),
    };
    if asked < FEW_TOKENS {
        return Outcome::Warning(Problem::new(
            format!("the nodes have looked up only {asked:.0} tokens since they started, which is too few to judge"),
            "Send requests, and run the command again. If there is traffic already, check that it reaches prefixd, \
             directly or through a gateway.",
        ));
    }
    let percent = |tokens: f64| format!("{:.0}%", tokens / asked * 100.0);
    let mut text = format!("{} of {asked:.0} prompt tokens were cached on the recommended engine", percent(found));
    if let Some(rate) = engines_rate {
        text += &format!(" (the engines found {:.0}%)", rate * 100.0);
    }
    match refusals(pages, model) {
        Some(problem) => Outcome::Warning(Problem::new(format!("{text}; {}", problem.what), problem.cure)),
        None if best - found > asked * NOTABLE_SHARE => Outcome::Warning(Problem::new(
            format!("{text}, but {} on another one", percent(best)),
            "The engines that had the prefix had more work, or the pool uses a simple --routing policy. More engines \
             help only if requests wait.",
        )),
        None if found < asked * NOTABLE_SHARE => Outcome::Warning(Problem::new(
            format!("{text}; the remaining tokens were not cached on any engine"),
            "Either the prompts have little in common, or the KV caches are too small: check the engines' evictions.",
        )),
        None => Outcome::Ok(text),
    }
}

/// Gate that refuses more lookups than all others, if it is a matter of settings.
fn refusals(pages: &[MetricsPage], model: &str) -> Option<Problem> {
    let mut gates: BTreeMap<_, f64> = BTreeMap::new();
    let mut calls = 0.0;
    let is_selected = |sample: &Sample<'_>| model.is_empty() || sample.has_label("model", model);
    for page in pages {
        for refused in page.series("prefixd_lookup_refusals_total").filter(is_selected) {
            *gates.entry(refused.label("gate")?).or_default() += refused.value;
        }
        calls += page
            .series("inferencecache_lookup_route_calls_total")
            .filter(is_selected)
            .map(|sample| sample.value)
            .sum::<f64>();
    }
    // These are normal for new prompts, or when any engine will do.
    let normal = [Gate::NoMatch, Gate::RoutingFloor, Gate::NoFullBlock].map(Gate::as_str);
    gates.retain(|gate, _| !normal.contains(&&**gate));
    let (gate, count) = gates.into_iter().max_by(|(_, a), (_, b)| a.total_cmp(b))?;
    (count > calls * NOTABLE_SHARE).then(|| {
        Problem::new(
            format!("{count:.0} of {calls:.0} lookups were refused by the gate {gate}"),
            "Pipe such a lookup into `prefixd lookup --explain`. docs/operate-a-cluster.md lists the gates with their causes.",
        )
    })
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

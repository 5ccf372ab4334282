//! Says which share of the prompt tokens was not found in a cache, and the most probable reason.

use super::node_metrics::MetricsPage;
use super::report::{Outcome, Problem};
use super::setup::Domain;
use prefixd_index::Gate;
use prefixd_net::metrics_text::Sample;
use std::collections::BTreeMap;

/// Share of requests or tokens above which a loss causes a warning.
const NOTABLE_SHARE: f64 = 0.1;

/// Prompt tokens below which no share is judged.
const FEW_TOKENS: f64 = 1_000.0;

/// Judges the lookups on a cluster without a router, where it is no fault that there have been few. An empty `model`
/// stands for all.
pub(super) fn check_lookups(pages: &[MetricsPage], model: &str, domains: &[Domain]) -> Outcome {
    let asked: f64 = pages.iter().map(|page| page.sum("prefixd_lookup_prompt_tokens_total", "kind", "asked")).sum();
    if asked >= FEW_TOKENS {
        return check_metrics(pages, model, reported_hit_rate(domains));
    }
    refusals(pages, model).map_or_else(|| Outcome::Skipped("there were too few lookups".to_owned()), Outcome::Warning)
}

/// The mean hit rate in the stats of the producers; `None` if all report 0, as they do if they don't know it.
fn reported_hit_rate(domains: &[Domain]) -> Option<f64> {
    let rates: Vec<f64> = domains.iter().flat_map(|domain| &domain.hit_rates).map(|rate| f64::from(*rate)).collect();
    let sum: f64 = rates.iter().sum();
    (sum > 0.0).then(|| sum / rates.len() as f64)
}

/// Judges what gateways asked the nodes since their start. `engines_rate` is the engines' own hit rate.
pub(crate) fn check_metrics(pages: &[MetricsPage], model: &str, engines_rate: Option<f64>) -> Outcome {
    // The sum of no numbers is -0.
    let sum = |name: &str, kind: &str| pages.iter().map(|page| page.sum(name, "kind", kind)).sum::<f64>() + 0.0;
    let route = |kind| sum("prefixd_route_prompt_tokens_total", kind);
    let lookup = |kind| sum("prefixd_lookup_prompt_tokens_total", kind);
    if pages.is_empty() {
        return Outcome::Skipped("no node's HTTP port is reachable; pass the addresses with --http".to_owned());
    }
    let routed = route("asked");
    let looked_up = lookup("asked");
    let (asked, found, best) = if routed >= looked_up {
        (routed, route("cached"), route("best_cached"))
    } else {
        (looked_up, lookup("matched"), lookup("matched"))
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

/// Describes the gate that has refused the most lookups, if its share is notable. A gate is a condition that a lookup
/// must meet to get a hint. An empty `model` selects all models.
pub(crate) fn refusals(pages: &[MetricsPage], model: &str) -> Option<Problem> {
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

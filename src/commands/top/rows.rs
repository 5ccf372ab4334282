//! Texts of the overview: rows of the tables, and the output without a terminal.

use crate::commands::ctl::{format, replicas};
use crate::commands::router;
use crate::table::{self, known, line, percent, share};
use prefixd_routing_service::overview::RouterOverview;
use prefixd_server::metrics::traffic::LastHour;
use prefixd_server::overview::NodeUsage;
use prefixd_server::time_format::duration;
use std::time::{SystemTime, UNIX_EPOCH};

/// Maximum number of events that are shown.
const MAX_EVENTS: usize = 3;

/// Rows of the nodes, with a header.
pub(super) fn nodes(overview: &RouterOverview) -> Vec<[String; 9]> {
    let header = ["node", "role", "ready", "behind", "staleness", "lookups/s", "snapshot", "disk free", "memory"];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(overview.index.nodes.iter().map(|node| {
        let ready = match node.ready {
            Some(true) => "yes",
            Some(false) => "no",
            None => "no answer",
        };
        let usage = node.usage.as_ref();
        [
            node.name.clone(),
            node.role.clone(),
            ready.to_owned(),
            known(node.lag),
            known(node.stale_ms.map(|stale_ms| duration(stale_ms.saturating_mul(1_000)))),
            known(usage.map(|usage| format!("{:.1}", usage.rates.lookups_per_s))),
            known(usage.map(snapshot_age)),
            known(usage.map(|usage| format::bytes(usage.disk_free_bytes))),
            known(node.memory_bytes.map(format::bytes)),
        ]
    }));
    rows
}

fn snapshot_age(usage: &NodeUsage) -> String {
    match usage.snapshot_age_s {
        Some(seconds) => format!("{} ago", duration(seconds.max(1).saturating_mul(1_000_000))),
        None => "none yet".to_owned(),
    }
}

/// Lines on the index and its lookups. If there have been requests, the lines describe these instead of the index.
pub(super) fn traffic(overview: &RouterOverview) -> String {
    if overview.requests.totals.requests == 0 {
        return format!("{}{}\n{}", index(overview), lookups(overview), router::top::waiting(overview));
    }
    let lookups = if overview.index.has_lookups { lookups(overview) + "\n" } else { String::new() };
    lookups + &router::top::traffic(overview)
}

/// Lines on the causes of waits, the advice, the slowest requests and the latest events.
pub(super) fn details(overview: &RouterOverview) -> String {
    let mut text = router::top::details(overview);
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    for event in overview.index.events.iter().take(MAX_EVENTS) {
        let age = duration(now_s.saturating_sub(event.time_s).max(1) * 1_000_000);
        text += &line("event", &format!("{age} ago: {}", event.text));
    }
    text
}

/// Lines on the size and the current traffic of the index.
fn index(overview: &RouterOverview) -> String {
    let index = &overview.index.index_summary;
    let limit = match index.max_entries {
        Some(limit) => format!("{} of the limit of {limit}", share(index.entries, limit)),
        None => "no limit".to_owned(),
    };
    let rates = &index.rates;
    let mut traffic = format!("{:.1} reports/s, {:.1} lookups/s", rates.reports_per_s, rates.lookups_per_s);
    if let (Some(median), Some(p99)) = (rates.lookup_p50_us, rates.lookup_p99_us) {
        traffic += &format!(" (median {median:.0} µs, p99 {p99:.0} µs)");
    }
    let unknown = overview.index.nodes.iter().filter(|node| node.usage.is_none()).count();
    if unknown > 0 {
        traffic += &format!("; unknown for {unknown} of {} nodes", overview.index.nodes.len());
    }
    [line("index", &format!("{} entries, {limit}", index.entries)), line("traffic", &traffic)].concat()
}

/// Summary of what the engines have found in their caches, and of what gateways have asked the nodes.
fn lookups(overview: &RouterOverview) -> String {
    let LastHour { asked, engines_queried, lookups, without_hint, .. } = &overview.index.traffic;
    let rates = overview.index.hit_rates;
    let mut measured = match rates.measured.map(|rate| percent(rate as f32)) {
        None => "The engines have counted no prompt tokens in the last hour".to_owned(),
        Some(rate) if rates.is_mean => format!("The engines report a mean hit rate of {rate}"),
        Some(rate) => {
            format!("The engines found {rate} of {engines_queried} prompt tokens in their caches in the last hour")
        }
    };
    if rates.is_incomplete {
        measured += " (incomplete, because a sidecar was down)";
    }
    let Some(predicted) = rates.predicted.map(|rate| percent(rate as f32)) else {
        return format!("{measured}; none were looked up");
    };
    let asked = asked.iter().sum::<u64>();
    let misses: u64 = without_hint.iter().map(|row| row.count).sum();
    let estimated = if rates.is_estimated { "an estimated " } else { "" };
    let mut text = format!(
        "{measured};\nlookups predicted hits for {estimated}{predicted} of {asked} prompt tokens; {misses} of {lookups} lookups got no hint"
    );
    if let Some(first) = without_hint.first() {
        text += &format!(" ({} × {})", first.count, first.reason);
    }
    text
}

/// One line for each finding that the status summary doesn't describe, and for each notice.
pub(super) fn further_findings(overview: &RouterOverview) -> Vec<String> {
    let further = overview.index.findings.iter().skip(1);
    let findings = further.map(|finding| format!("Also: {}", table::escape(&finding.to_string())));
    findings.chain(overview.index.notices.iter().map(|notice| format!("Note: {}", table::escape(notice)))).collect()
}

/// The whole overview as text.
pub(super) fn text(overview: &RouterOverview) -> String {
    let verdict = &overview.index.summary;
    let mut text = format!("{}\n{}\n", verdict.title, table::escape(&verdict.explanation));
    if !verdict.next_step.is_empty() {
        text += &format!("{}\n", table::escape(&verdict.next_step));
    }
    for line in further_findings(overview) {
        text += &format!("{line}\n");
    }
    text += &format!("\n{}{}", traffic(overview), details(overview));
    let width = table::output_width();
    let engines = replicas::text(&overview.index.engines, overview.index.engine_count, width);
    format!("{text}\n{engines}\n{}", table::render_within(&nodes(overview), width))
}

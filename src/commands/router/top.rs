//! The lines of `prefixd top` about the requests.

use crate::table::{known, line, share};
use prefixd_routing::journal::format_us;
use prefixd_routing_service::overview::RouterOverview;

/// Most keys, causes of waits and requests that are shown.
const MAX_ROWS: usize = 3;

/// Lines on the requests of the last 5 minutes.
pub(crate) fn traffic(overview: &RouterOverview) -> String {
    let requests = &overview.requests;
    let totals = requests.totals;
    let of_prompts = |tokens| share(tokens, totals.prompt_tokens);
    let median = known(requests.wait_p50_us.map(format_us));
    let predicted = if totals.unconfirmed_tokens > 0 { " (unconfirmed)" } else { "" };
    let cached = format!("{}{predicted} of {} prompt tokens", of_prompts(totals.cached_tokens), totals.prompt_tokens);
    let causes: Vec<String> =
        requests.causes.iter().map(|row| format!("{} {}", of_prompts(row.tokens), row.cause.description())).collect();
    let mut keys = Vec::new();
    for row in requests.keys.iter().take(MAX_ROWS) {
        let name = if row.name.is_empty() { "no key" } else { &*row.name };
        keys.push(format!("{} {name}", of_prompts(row.totals.prompt_tokens)));
    }
    [
        line("requests", &format!("{} in the last 5 minutes, {} failed", totals.requests, totals.errors)),
        waiting(overview),
        line("first token", &format!("median {median}, p95 {}", known(requests.wait_p95_us.map(format_us)))),
        line("cached", &format!("{cached}; with round-robin an estimated {}", of_prompts(totals.round_robin_tokens))),
        line("computed", &causes.join(", ")),
        line("keys", &keys.join(", ")),
    ]
    .concat()
}

/// A line with the numbers of the requests that wait on all nodes; empty if none has waited recently.
pub(crate) fn waiting(overview: &RouterOverview) -> String {
    let rows = &overview.requests.waits;
    if rows.is_empty() {
        return String::new();
    }
    let count = |is_in_prefixd: bool| -> u64 {
        rows.iter().filter(|row| row.cause.is_in_prefixd() == is_in_prefixd).map(|row| row.waiting_requests).sum()
    };
    line("waiting now", &format!("{} in prefixd, about {} at the engines", count(true), count(false)))
}

/// Lines on the causes of waits, the advice and the slowest requests.
pub(crate) fn details(overview: &RouterOverview) -> String {
    let mut text = String::new();
    for row in overview.requests.waits.iter().take(MAX_ROWS) {
        text += &line("waits", &row.description());
    }
    if let Some(advice) = &overview.requests.advice {
        text += &line("advice", &format!("{}: {}", advice.finding, advice.remedy));
    }
    for request in overview.slowest.iter().take(MAX_ROWS) {
        let wait = format_us(request.record.wait_us());
        text += &line("slowest", &format!("{wait}  {}  {}", request.record.id, request.explanation));
    }
    text
}

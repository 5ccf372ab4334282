//! Names the largest avoidable cause of computed tokens, its clients, and the remedy. A cause is left out if its remedy
//! would change nothing.

use crate::journal::record::{Cause, Pattern};
use crate::journal::summary::{Advice, CauseRow, Source, Summary};

/// A cause is worth a warning from this share of the prompt tokens on, and from this number.
const NOTABLE_SHARE: f64 = 0.15;
const NOTABLE_TOKENS: u64 = 20_000;
/// Share of the prompt tokens below which avoiding a cause gains too little for any advice.
const MIN_SHARE: f64 = 0.05;
/// Share of the requests that must have waited before further engines are advised for busy engines.
const MIN_WAITED_SHARE: f64 = 0.05;
/// Maximum number of clients that are named.
const MAX_CLIENTS: usize = 3;

/// `suspected` has the unconfirmed tokens of the turns that have added a system message. `was_compared` is true if a
/// comparison of policies ran within the window.
pub(super) fn advice(summary: &Summary, suspected: &CauseRow, was_compared: bool) -> Option<Advice> {
    let totals = summary.totals;
    let share = |tokens: u64| tokens as f64 / totals.prompt_tokens.max(1) as f64;
    let is_notable = |tokens| tokens >= NOTABLE_TOKENS && share(tokens) >= NOTABLE_SHARE;
    let mut causes = summary.causes.iter().filter(|row| share(row.tokens) >= MIN_SHARE);
    let largest = causes.find(|row| has_remedy(row, summary, was_compared));
    let missing = missing_tokens(summary).min(suspected.tokens);
    if is_notable(missing) && largest.is_none_or(|row| row.tokens < missing) {
        let finding = format!(
            "the engines computed {:.0}% of the prompt tokens although they had received them before, probably \
             because a system message is added in each turn{}. Without KV events, an eviction can't be ruled out",
            100.0 * share(missing),
            clients(&suspected.sources),
        );
        let remedy = remedy(Cause::TemplateChange, Some(Pattern::LateSystemMessage)).to_owned();
        return Some(Advice { finding, remedy, is_notable: true });
    }
    let CauseRow { cause, tokens, sources } = largest?;
    let percent = 100.0 * share(*tokens);
    let mut finding =
        format!("{percent:.0}% of the prompt tokens were computed again because they were {}", cause.description());
    if let Some(source) = sources.first() {
        finding += &format!(" (latest case: {}){}", source.detail, clients(sources));
    }
    let mut remedy = remedy(*cause, sources.first().and_then(|source| source.pattern)).to_owned();
    if *cause == Cause::Evicted {
        let saved = share(totals.saved_by_twice_the_cache);
        if saved >= MIN_SHARE {
            remedy += &format!("; twice the cache would have saved about {:.0}% of the prompt tokens", 100.0 * saved);
        } else {
            remedy = "unless the engines have restarted, add an offload tier of several times their caches".to_owned();
        }
    }
    Some(Advice { finding, remedy, is_notable: is_notable(*tokens) })
}

/// True if the operator or a client can avoid the tokens of a cause.
fn has_remedy(row: &CauseRow, summary: &Summary, was_compared: bool) -> bool {
    let totals = summary.totals;
    match (row.cause, row.sources.first().and_then(|source| source.pattern)) {
        (Cause::New, _) => false,
        // A comparison uses another policy on purpose.
        (Cause::OtherEngine, None) => !was_compared,
        // The router also copies a prefix to spread a light load, which it would do with any number of engines.
        (Cause::OtherEngine, Some(Pattern::Busy)) => {
            totals.waited_requests as f64 >= MIN_WAITED_SHARE * totals.requests as f64
        }
        _ => true,
    }
}

/// Tokens assumed to be cached in excess of the hit rate in the engines' metrics.
fn missing_tokens(summary: &Summary) -> u64 {
    if summary.engines_queried == 0 {
        return 0;
    }
    let found_share = summary.engines_found as f64 / summary.engines_queried as f64;
    summary.totals.cached_tokens.saturating_sub((found_share * summary.totals.prompt_tokens as f64) as u64)
}

/// The end of a sentence that names the clients; empty if they have neither a key nor a user agent.
fn clients(sources: &[Source]) -> String {
    let mut names = Vec::new();
    for source in sources.iter().take(MAX_CLIENTS) {
        let name = match (&source.key, &source.user_agent) {
            (Some(key), Some(agent)) => format!("the key {key} with {agent:?}"),
            (Some(key), None) => format!("the key {key}"),
            (None, Some(agent)) => format!("the user agent {agent:?}"),
            (None, None) => continue,
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    if names.is_empty() { String::new() } else { format!(", mostly for {}", names.join(" and ")) }
}

fn remedy(cause: Cause, pattern: Option<Pattern>) -> &'static str {
    match (cause, pattern) {
        (_, Some(Pattern::LateSystemMessage)) => {
            "use a chat template that leaves a later system message in place, or configure the client to send that \
             text as a user message"
        }
        (_, Some(Pattern::DroppedReasoning)) => "use a chat template that keeps the reasoning of earlier answers",
        (_, Some(Pattern::Unavailable)) => "check the health of the engines, unless one was drained or removed",
        (_, Some(Pattern::FailedPull)) => {
            "check the size of the host tiers, and that the engines can reach each other's p2p tier"
        }
        (Cause::OtherEngine, None) => "use prefixd's routing; `prefixd ctl compare` measures what it gains",
        (Cause::OtherEngine, _) => "add engines, so that conversations can stay on their engine",
        (Cause::Evicted, _) => "add engines or an offload tier",
        (Cause::ClientChange, _) => {
            "make the client only append to its prompts, and put values that change, such as the time, at the end"
        }
        (Cause::TemplateChange, _) => "use a chat template that renders earlier messages the same way in every turn",
        (Cause::Unknown | Cause::New, _) => {
            "check the size of the engines' caches; only KV cache events show the exact cause"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::summary::Totals;

    #[test]
    fn a_remedy_that_would_change_nothing_is_not_advised() {
        let busy = Some(Pattern::Busy);
        for (cause, pattern, tokens, waited_requests, was_compared, is_advised) in [
            (Cause::OtherEngine, busy, 500, 50, false, true),
            (Cause::OtherEngine, busy, 500, 0, false, false),
            (Cause::OtherEngine, None, 500, 0, false, true),
            (Cause::OtherEngine, None, 500, 0, true, false),
            (Cause::ClientChange, None, 500, 0, true, true),
            (Cause::ClientChange, None, 5, 0, false, false),
        ] {
            let source = Source { key: None, user_agent: None, pattern, tokens, detail: String::new() };
            let summary = Summary {
                totals: Totals { requests: 100, waited_requests, prompt_tokens: 1_000, ..Totals::default() },
                causes: vec![CauseRow { cause, tokens, sources: vec![source] }],
                ..Summary::default()
            };
            let suspected = CauseRow { cause: Cause::Unknown, tokens: 0, sources: Vec::new() };
            assert_eq!(advice(&summary, &suspected, was_compared).is_some(), is_advised, "{summary:?}");
        }
    }
}

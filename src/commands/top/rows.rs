//! Texts of the overview: rows of the tables, and the output without a terminal.

use crate::commands::ctl::format;
use crate::table;
use prefixd_server::advice::lookup::duration;
use prefixd_server::http::overview::{EngineRow, Overview};
use prefixd_server::metrics::traffic::LastHour;

/// Rows of the nodes, with a header.
pub(super) fn nodes(overview: &Overview) -> Vec<[String; 5]> {
    let mut rows = vec![["node", "role", "ready", "behind", "memory"].map(str::to_owned)];
    rows.extend(overview.nodes.iter().map(|node| {
        let ready = match node.ready {
            Some(true) => "yes",
            Some(false) => "no",
            None => "no answer",
        };
        [
            node.name.clone(),
            node.role.clone(),
            ready.to_owned(),
            known(node.lag.map(|lag| lag.to_string())),
            known(node.memory_bytes.map(format::bytes)),
        ]
    }));
    rows
}

/// Rows of the engines, with a header. Those with a problem come first.
pub(super) fn engines(overview: &Overview) -> Vec<[String; 9]> {
    let header = ["engine", "tenant/model", "state", "running", "waiting", "kv cache", "hit rate", "blocks", "report"];
    let mut engines: Vec<&EngineRow> = overview.engines.iter().collect();
    engines.sort_by_key(|engine| !has_problem(engine));
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(engines.into_iter().map(|engine| {
        let state = if engine.conflict.is_some() { "conflict" } else { &engine.state };
        [
            engine.replica.clone(),
            format!("{}/{}", engine.tenant, engine.model),
            state.to_owned(),
            known(engine.running.map(|n| n.to_string())),
            known(engine.waiting.map(|n| n.to_string())),
            known(engine.kv_usage.map(percent)),
            known(engine.hit_rate.map(percent)),
            engine.blocks.to_string(),
            known(engine.last_report_s.map(|seconds| duration(seconds.max(1).saturating_mul(1_000_000)))),
        ]
    }));
    rows
}

/// True if lookups don't return the engine, or can't match it.
pub(super) fn has_problem(engine: &EngineRow) -> bool {
    ["silent", "down", "leaving"].contains(&engine.state.as_str()) || engine.conflict.is_some()
}

/// Summary of the traffic.
pub(super) fn traffic(overview: &Overview) -> String {
    let LastHour { asked, matched, engines_queried, engines_found, lookups, without_hint, .. } = &overview.traffic;
    let (asked, matched) = (asked.iter().sum::<u64>(), matched.iter().sum::<u64>());
    if asked == 0 {
        return format!("no prompt tokens asked of {} in the last hour", overview.node);
    }
    let misses: u64 = without_hint.iter().map(|row| row.count).sum();
    let share = percent(matched as f32 / asked as f32);
    let found = match engines_queried {
        0 => String::new(),
        queried => format!(" (the engines found {})", percent(*engines_found as f32 / *queried as f32)),
    };
    let mut text = format!(
        "{share} of {asked} prompt tokens were cached in the last hour{found}; {misses} of {lookups} lookups got no hint"
    );
    if let Some(first) = without_hint.first() {
        text += &format!(" ({} × {})", first.count, first.reason);
    }
    text
}

/// The whole overview as text.
pub(super) fn text(overview: &Overview) -> String {
    let verdict = &overview.verdict;
    let mut text = format!("{}\n{}\n", verdict.title, table::escape(&verdict.summary));
    if !verdict.next_step.is_empty() {
        text += &format!("{}\n", table::escape(&verdict.next_step));
    }
    text += &format!("\n{}\n\n{}", traffic(overview), table::render(&nodes(overview)));
    if !overview.engines.is_empty() {
        text += &format!("\n{}", table::render(&engines(overview)));
    }
    for engine in &overview.engines {
        if let Some(conflict) = &engine.conflict {
            text += &format!("CONFLICT: {}: {}\n", table::escape(&engine.replica), table::escape(conflict));
        }
    }
    text
}

fn known(value: Option<String>) -> String {
    value.unwrap_or_else(|| "-".into())
}

fn percent(fraction: f32) -> String {
    format!("{:.0}%", fraction * 100.0)
}

//! `prefixd ctl request`: one request as text.

use crate::print;
use crate::table::{self, known};
use anyhow::Result;
use prefixd_proto::admin::ReadJournalRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_routing::journal::{RequestRecord, format_us};
use prefixd_routing_service::overview::ExplainedRequest;
use std::process::ExitCode;
use tonic::transport::Channel;

/// Reads the record of a request and prints it.
pub(crate) async fn run(mut node: AdminClient<Channel>, id: &str, is_json: bool) -> Result<ExitCode> {
    let asked = ReadJournalRequest { request_id: Some(id.to_owned()) };
    let document = node.read_journal(asked).await?.into_inner().document;
    if is_json {
        print::line(&print::pretty_json(&serde_json::from_str::<serde_json::Value>(&document)?));
    } else {
        print::text(&text(&serde_json::from_str(&document)?));
    }
    Ok(ExitCode::SUCCESS)
}

/// The explanation, the fields, the timeline and the candidates.
fn text(request: &ExplainedRequest) -> String {
    let record = &request.record;
    let mut parts = vec![table::escape(&request.explanation) + "\n", fields(record), timeline(record)];
    if !record.candidates.is_empty() {
        parts.push(candidates(record));
    }
    parts.join("\n")
}

fn fields(record: &RequestRecord) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: String| text += &format!("{name:<12}{}\n", table::escape(&value));
    line("request", format!("{}: {} {} at {}", record.id, record.method, record.path, record.node));
    line("status", known(record.status));
    for (name, value) in [
        ("error", record.error.as_deref()),
        ("key", record.key.as_deref()),
        ("user agent", record.user_agent.as_deref()),
        ("session", record.session.as_deref()),
        ("tenant", record.tenant.as_deref()),
        ("pool", record.pool.as_deref()),
        ("model", record.model.as_deref()),
        ("prefill on", record.prefill_engine.as_deref()),
        ("engine", record.engine.as_deref()),
        ("pulled from", record.pull_source.as_deref()),
        ("failed pull", record.failed_pull_source.as_deref()),
        ("reason", record.reason.as_deref()),
    ] {
        if let Some(value) = value {
            line(name, value.to_owned());
        }
    }
    for failure in &record.failures {
        line("failed on", format!("{}, status {}", failure.engine, known(failure.status)));
    }
    let count = |tokens: Option<u32>, is_estimated: bool| match tokens {
        Some(tokens @ 1..) if is_estimated => format!("about {tokens}"),
        _ => known(tokens),
    };
    let tokens = format!(
        "prompt {}, predicted {}, cached {}, output {}",
        count(record.prompt_tokens, record.is_prompt_estimated),
        count(record.predicted_tokens, record.is_prediction_estimated),
        known(record.cached_tokens),
        count(record.output_tokens, record.is_output_estimated)
    );
    line("tokens", tokens);
    for (cause, us) in record.waits.iter() {
        let about = if cause.is_in_prefixd() { "" } else { "about " };
        line("waited", format!("{about}{} {}", format_us(us), cause.description()));
    }
    for computed in &record.computed {
        let separator = if computed.detail.is_empty() { "" } else { ": " };
        line("computed", format!("{} {}{separator}{}", computed.tokens, computed.cause.description(), computed.detail));
    }
    text
}

fn timeline(record: &RequestRecord) -> String {
    let mut rows = vec![["phase", "time"].map(str::to_owned)];
    for (phase, us) in [
        ("reading the request", record.read_us),
        ("waiting in the queue", record.queue_us),
        ("choosing the engine", record.choice_us),
        ("failed attempts", record.retry_us),
        ("separate prefill", record.prefill_us),
        ("waiting for the engine", record.engine_us.saturating_sub(record.prefill_us)),
        ("rest of the response", record.output_us),
        ("total", record.duration_us),
    ] {
        rows.push([phase.to_owned(), format_us(us)]);
    }
    table::render(&rows)
}

fn candidates(record: &RequestRecord) -> String {
    let mut rows = vec![["candidate", "cached tokens", "queued tokens", "cost"].map(str::to_owned)];
    for (position, candidate) in record.candidates.iter().enumerate() {
        let mark = if position == 0 { " (chosen)" } else { "" };
        rows.push([
            format!("{}{mark}", candidate.replica),
            candidate.cached_tokens.to_string(),
            candidate.queued_tokens.to_string(),
            candidate.cost.to_string(),
        ]);
    }
    table::render(&rows)
}

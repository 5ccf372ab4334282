//! `prefixd ctl compare`: starts, shows and stops a comparison of prefixd's routing with another policy.

use crate::{print, table};
use anyhow::Result;
use prefixd_proto::admin::ManageEnginesRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_routing::journal::comparison::{CONFIDENCE_PERCENT, Report, Row, format_seconds};
use prefixd_routing::pick::Policy;
use prefixd_routing::router::ComparisonCommand;
use prefixd_server::config::parse;
use prefixd_server::time_format::rfc3339;
use serde_json::json;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tonic::Status;
use tonic::transport::Channel;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of the periods, unless their length is given.
const DEFAULT_PERIODS: u32 = 20;

/// Flags of `prefixd ctl compare`.
#[derive(Debug, clap::Args)]
pub(crate) struct Compare {
    /// Start a comparison with this policy: round-robin, least-requests or sticky
    #[arg(long, value_name = "POLICY", value_parser = parse::argument(str::parse::<Policy>))]
    with: Option<Policy>,
    /// Pool to compare in [default: the default pool, or the only pool]
    #[arg(long, value_name = "NAME", requires = "with")]
    pool: Option<String>,
    /// Total time
    #[arg(long, default_value = "2h", requires = "with", value_parser = parse::argument(time))]
    duration: Duration,
    /// Time for which one policy routes; its first half isn't measured [default: a twentieth of --duration]
    #[arg(long, value_name = "DURATION", requires = "with", value_parser = parse::argument(time))]
    period: Option<Duration>,
    /// End the running comparison
    #[arg(long, conflicts_with = "with")]
    stop: bool,
}

fn time(text: &str) -> parse::Parsed<Duration> {
    parse::duration(Duration::from_secs(1)..=Duration::from_hours(7 * 24))(text)
}

impl Compare {
    pub(crate) fn changes_state(&self) -> bool {
        self.with.is_some() || self.stop
    }

    /// Prints the report, after waiting for a comparison that it has started. Exits with 1 if clients were harmed.
    pub(crate) async fn run(
        &self,
        mut node: AdminClient<Channel>,
        timeout: Duration,
        is_json: bool,
    ) -> Result<ExitCode> {
        let command = match self.with {
            Some(baseline) => ComparisonCommand::Start {
                baseline,
                pool: self.pool.clone(),
                duration: self.duration,
                period: self.period.unwrap_or(self.duration / DEFAULT_PERIODS),
            },
            None if self.stop => ComparisonCommand::Stop,
            None => ComparisonCommand::Show,
        };
        let mut report = call(&mut node, command).await?;
        let mut waited: Result<(), Status> = Ok(());
        if self.with.is_some() {
            eprintln!("The report is due in {}. Ctrl-C ends the comparison.", format_seconds(report.seconds_left));
            tokio::select! {
                result = wait(&mut node, &mut report, timeout) => waited = result,
                _ = tokio::signal::ctrl_c() => report = call(&mut node, ComparisonCommand::Stop).await?,
            }
        }
        print::line(&if is_json { as_json(&report) } else { text(&report) });
        waited?;
        Ok(if report.harm.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

async fn call(node: &mut AdminClient<Channel>, command: ComparisonCommand) -> Result<Report, Status> {
    let request =
        ManageEnginesRequest { tenant: None, operation: "compare".into(), arguments: json!(command).to_string() };
    let document = node.manage_engines(request).await?.into_inner().document;
    serde_json::from_str(&document).map_err(|error| Status::internal(error.to_string()))
}

/// Updates a report until it is final. The node may be away for `timeout`, as during a restart.
async fn wait(node: &mut AdminClient<Channel>, report: &mut Report, timeout: Duration) -> Result<(), Status> {
    let mut answered_at = Instant::now();
    while report.seconds_left > 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
        match call(node, ComparisonCommand::Show).await {
            Ok(latest) if latest.start_us != report.start_us => {
                return Err(Status::failed_precondition("another comparison has replaced this one"));
            }
            Ok(latest) => {
                if latest.periods.len() > report.periods.len() {
                    eprintln!("{} periods have ended", latest.periods.len());
                }
                *report = latest;
                answered_at = Instant::now();
            }
            Err(status) if answered_at.elapsed() >= timeout => return Err(status),
            Err(_) => {}
        }
    }
    Ok(())
}

/// The start of a comparison in UTC, in whole seconds.
fn date(report: &Report) -> String {
    rfc3339(report.start_us - report.start_us % 1_000_000)
}

fn as_json(report: &Report) -> String {
    let mut document = json!(report);
    document["date"] = date(report).into();
    print::pretty_json(&document)
}

fn text(report: &Report) -> String {
    let baseline = report.baseline.as_str();
    let pool = table::escape(&report.pool);
    let mut parts =
        vec![format!("Comparison of prefixd with {baseline} in the pool {pool}, started {}\n", date(report))];
    parts.push(rows_text("all requests", baseline, CONFIDENCE_PERCENT, &report.rows));
    for key in &report.keys {
        let title = format!("key {}, {} requests", key.key, key.requests);
        parts.push(rows_text(&title, baseline, key.confidence_percent, &key.rows));
    }
    parts.push(table::escape(&report.conclusion).replace(". ", ".\n"));
    parts.join("\n")
}

fn rows_text(title: &str, baseline: &str, confidence_percent: f64, rows: &[Row]) -> String {
    let interval = format!("{confidence_percent}% interval");
    let header = [title, "prefixd", baseline, "change", interval.as_str(), "finding", "run longer"];
    let mut lines = vec![header.map(str::to_owned)];
    for row in rows {
        lines.push([
            row.label.clone(),
            table::known(row.prefixd.map(|value| format!("{value:.1}"))),
            table::known(row.baseline.map(|value| format!("{value:.1}"))),
            table::known(row.change_text()),
            table::known(row.interval_text()),
            row.finding.clone(),
            table::known(row.seconds_needed.map(format_seconds)),
        ]);
    }
    table::render(&lines)
}

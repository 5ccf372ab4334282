//! `prefixd replay --target-ttft --target-tpot`: prints how many engines a trace needs.

use super::basis::Basis;
use crate::table;
use indicatif::ProgressBar;
use prefixd_replay::{Fleet, Options, Recording, Sizing, Targets, trace};
use prefixd_server::config::parse;
use std::time::Duration;

/// Share of the intended rate below which the result gets a warning.
const MIN_RATE_SHARE: f64 = 0.8;

/// Flags for the latency targets.
#[derive(Debug, clap::Args)]
pub(super) struct TargetFlags {
    /// Target time to first token; finds the required numbers of engines instead of comparing policies
    #[arg(long, value_name = "DURATION", requires = "target_tpot", conflicts_with_all = ["engines", "load", "fleet_sizes"], value_parser = parse::argument(target))]
    target_ttft: Option<Duration>,
    /// Target for the mean time between the output tokens of a request
    #[arg(long, value_name = "DURATION", requires = "target_ttft", value_parser = parse::argument(target))]
    target_tpot: Option<Duration>,
    /// Percentile of the requests to which each target applies
    #[arg(long, value_name = "N", default_value_t = 90, requires = "target_ttft", value_parser = clap::value_parser!(u8).range(1..=100))]
    target_percentile: u8,
}

impl TargetFlags {
    pub(super) fn targets(&self) -> Option<Targets> {
        Some(Targets {
            ttft_s: self.target_ttft?.as_secs_f64(),
            tpot_s: self.target_tpot?.as_secs_f64(),
            percentile: self.target_percentile.into(),
        })
    }
}

fn target(text: &str) -> parse::Parsed<Duration> {
    parse::duration(Duration::from_millis(1)..=Duration::from_hours(1))(text)
}

/// Searches for the fleets, and prints the result. Without a verdict, it prints no number of engines.
pub(super) fn run(
    options: &Options,
    trace: &[trace::Request],
    recording: Option<&Recording>,
    targets: Targets,
    mut basis: Basis,
    as_json: bool,
) {
    let mut verdict = None;
    if !basis.withholds_verdict() {
        let sizing = search(options, trace, targets, !basis.is_fitted);
        let has_recorded_load = options.full_rate.is_none() && options.copies == Some(1);
        if has_recorded_load
            && let Some(contradiction) = recording.and_then(|recording| recording.contradiction(targets, &sizing))
        {
            if basis.is_hypothetical {
                basis.contradicts_recording = true;
                basis.warnings.push(contradiction);
            } else {
                basis.reasons.push(contradiction);
            }
        }
        if !basis.withholds_verdict() {
            basis.warnings.extend(rate_warning(&sizing));
            verdict = Some(sizing);
        }
    }
    if as_json {
        basis.print_json(serde_json::json!({"seed": options.seed, "targets": targets, "sizing": verdict}));
    } else {
        basis.print_text(verdict.map(|sizing| to_text(&sizing, targets.percentile, &basis)).as_deref());
    }
}

fn search(options: &Options, trace: &[trace::Request], targets: Targets, has_roles: bool) -> Sizing {
    let progress = ProgressBar::new_spinner();
    let on_start = |fleet: Fleet| progress.set_message(format!("simulating {fleet}"));
    let sizing = tokio::task::block_in_place(|| prefixd_replay::size(options, trace, targets, has_roles, on_start));
    progress.finish_and_clear();
    sizing
}

/// Warns if the smallest fleet got considerably fewer requests than intended.
fn rate_warning(sizing: &Sizing) -> Option<String> {
    let chosen = sizing.trials.iter().find(|trial| Some(trial.fleet) == sizing.combined)?;
    if chosen.requests_per_s >= MIN_RATE_SHARE * sizing.requests_per_s {
        return None;
    }
    Some(format!(
        "only {:.2} of {:.2} requests/s arrived, because each turn waits for the previous answer; --copies adds users",
        chosen.requests_per_s, sizing.requests_per_s
    ))
}

fn to_text(sizing: &Sizing, percentile: f64, basis: &Basis) -> String {
    let ttft = format!("p{percentile} TTFT s");
    let tpot = format!("p{percentile} TPOT ms");
    let mut rows = vec![["engines with prefixd", &ttft, &tpot, "cached", "requests/s", "targets"].map(str::to_owned)];
    for trial in &sizing.trials {
        rows.push([
            trial.fleet.to_string(),
            format!("{:.2}", trial.ttft_s),
            format!("{:.1}", 1e3 * trial.tpot_s),
            format!("{:.0}%", 100.0 * trial.cached),
            format!("{:.2}", trial.requests_per_s),
            if trial.meets_targets { "met" } else { "missed" }.to_owned(),
        ]);
    }
    let answer = |fleet: Option<Fleet>| match fleet {
        Some(fleet) => fleet.to_string(),
        None => "no number of engines is enough".to_owned(),
    };
    let mut text = basis.label(&table::render(&rows));
    text += &format!("\nSmallest fleets that meet the targets at {:.2} requests/s:\n", sizing.requests_per_s);
    let mut line = |policy: &str, fleet| text += &basis.label(&format!("  {policy:<20}{}\n", answer(fleet)));
    line("prefixd", sizing.combined);
    if sizing.has_roles {
        line("prefixd with roles", sizing.separate);
    }
    for (policy, engines) in &sizing.other_policies {
        line(policy, engines.map(|engines| Fleet { engines, prefill_engines: 0 }));
    }
    text
}

//! What the results of `prefixd replay` rest on: the simulated engines, their check against a recording, and the
//! reasons to withhold a verdict. All results are printed through [`Basis`], so no format lacks these.

use super::{Args, EngineModel};
use crate::{print, table};
use prefixd_simulator::model::{LLAMA_8B, LLAMA_70B, Profile, RACE};
use prefixd_simulator::replay::trace::Trace;
use prefixd_simulator::replay::{Check, Recording};
use serde_json::{Value, json};

/// The simulated engines, and how far results with them can be trusted.
pub(super) struct Basis {
    /// Speed and limits of the engines.
    pub(super) profile: Profile,
    /// True if the engines were fitted to a recording, which doesn't have the size of a token in the KV cache.
    pub(super) is_fitted: bool,
    /// True if flags describe the engines, or change the fitted engines.
    pub(super) is_hypothetical: bool,
    /// Why there is no verdict; empty if there is one.
    pub(super) reasons: Vec<String>,
    /// Limitations that don't prevent a verdict.
    pub(super) warnings: Vec<String>,
    check: Option<Check>,
}

impl Basis {
    /// Takes the engines from `--engine-model`, or else fits them to the recording.
    pub(super) fn new(args: &Args, trace: &Trace, recording: Option<&Recording>) -> Self {
        let model = match args.engine_model {
            Some(EngineModel::Llama8b) => LLAMA_8B,
            Some(EngineModel::Llama70b) | None => LLAMA_70B,
            Some(EngineModel::Race) => RACE,
        };
        let preset = Profile { block_tokens: trace.block_tokens, ..model };
        let mut basis = Self {
            profile: with_flags(preset, args),
            is_fitted: false,
            is_hypothetical: true,
            reasons: Vec::new(),
            warnings: Vec::new(),
            check: None,
        };
        let Some(recording) = recording else {
            if args.engine_model.is_none() {
                let reason = "the trace doesn't describe its engines, so Llama 3.1 70B on eight H100s is assumed";
                basis.reasons.push(format!("{reason}: set --engine-model"));
            }
            return basis;
        };
        basis.reasons.clone_from(&recording.assumptions);
        basis.warnings.clone_from(&recording.warnings);
        if args.engine_model.is_some() {
            basis.profile = with_flags(recording.with_measured_limits(preset), args);
            let check = recording.check(&trace.requests, basis.profile, args.seed);
            basis.warnings.extend(check.disagreements());
            basis.check = Some(check);
            return basis;
        }

        let fit = recording.fit(&trace.requests, preset, args.seed);
        let check = recording.check(&trace.requests, fit.profile, args.seed);
        basis.profile = with_flags(fit.profile, args);
        basis.is_fitted = true;
        basis.is_hypothetical = basis.profile != fit.profile;
        basis.reasons.extend(fit.assumptions);
        basis.reasons.extend(check.disagreements());
        if !check.is_cache_size_reported && args.cache_tokens.is_none() {
            let warning = "the cache is the smallest that gives the recorded hits, so fewer engines may be enough";
            basis.warnings.push(format!("{warning}: --cache-tokens sets its size"));
        }
        if args.host_tokens.is_some() {
            basis.reasons.push("the time to transfer a token is assumed for --host-tokens: set --engine-model".into());
        }
        basis.check = Some(check);
        basis
    }

    /// True if the results must not be taken for a prediction.
    pub(super) fn withholds_verdict(&self) -> bool {
        !self.reasons.is_empty()
    }

    /// Prints a JSON object with the results, to which it adds `recording`, `verdict` and `warnings`.
    pub(super) fn print_json(&self, mut results: Value) {
        let status = if self.withholds_verdict() {
            "withheld"
        } else if self.is_hypothetical {
            "hypothetical"
        } else {
            "checked"
        };
        results["recording"] = json!(self.check);
        results["verdict"] = json!({"status": status, "reasons": self.reasons});
        results["warnings"] = json!(self.warnings);
        print::line(&results.to_string());
    }

    /// Prints the basis, and then the results if there are any.
    pub(super) fn print_text(&self, results: Option<&str>) {
        let mut text = self.check.as_ref().map(|check| self.describe(check)).unwrap_or_default();
        for warning in &self.warnings {
            text += &format!("Warning: {warning}.\n");
        }
        if self.withholds_verdict() {
            text += "No verdict, because:\n";
            for reason in &self.reasons {
                text += &format!("  - {reason}\n");
            }
            if results.is_some() {
                text += "The following times describe only the simulated engines. Don't decide by them.\n";
            }
        } else if self.is_hypothetical {
            text += "The results are hypothetical: they assume the engines that the flags describe.\n";
        } else {
            text += "The simulation agrees with the recording.\n";
        }
        if let Some(results) = results {
            text += &format!("\n{results}");
        }
        print::text(&text);
    }

    /// Describes the checked engines, and shows the recorded beside the simulated times.
    fn describe(&self, check: &Check) -> String {
        let Check { requests, engines, routing, prompt_tokens_per_s, output_tokens_per_s, cache_tokens, slots, .. } =
            check;
        let source = if self.is_fitted { "fitted to the recording" } else { "from --engine-model" };
        let cache_source = if check.is_cache_size_reported { "" } else { ", not reported by the engines" };
        let mut rows = vec![["", "recorded", "simulated", "difference"].map(str::to_owned)];
        for time in &check.times {
            rows.push([
                time.name.clone(),
                format!("{:.1} ms", 1e3 * time.recorded_s),
                format!("{:.1} ms", 1e3 * time.simulated_s),
                format!("{:+.0}%", 100.0 * time.error()),
            ]);
        }
        rows.push([
            "cached".to_owned(),
            format!("{:.0}%", 100.0 * check.recorded_cached),
            format!("{:.0}%", 100.0 * check.simulated_cached),
            String::new(),
        ]);
        format!(
            "Checked against {requests} recorded requests, on {engines} engines with --routing {routing}.\n\
             Simulated engines, {source}:\n  \
             speed: {prompt_tokens_per_s:.0} prompt tokens/s, \
             and {output_tokens_per_s:.1} output tokens/s for one request\n  \
             cache: {cache_tokens} tokens{cache_source}\n  \
             slots: {slots}\n\n{}\n",
            table::render(&rows)
        )
    }
}

/// Applies the flags that change the engines.
fn with_flags(engine: Profile, args: &Args) -> Profile {
    Profile {
        cache_tokens: args.cache_tokens.unwrap_or(engine.cache_tokens),
        step_tokens: args.step_tokens.unwrap_or(engine.step_tokens),
        host_tokens: args.host_tokens.unwrap_or(0),
        network_gbps: args.network_gbps,
        ..engine.with_speed(args.speed)
    }
}

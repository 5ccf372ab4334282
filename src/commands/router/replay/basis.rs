//! What the results of `prefixd replay` rest on: the simulated engines, their check against a recording, and the
//! reasons to withhold a verdict. All results are printed through [`Basis`], so no format lacks these.

use super::{Args, EngineModel};
use crate::{print, table};
use clap::ValueEnum;
use prefixd_replay::trace::Trace;
use prefixd_replay::{Check, Recording};
use prefixd_simulator::model::{LLAMA_8B, LLAMA_70B, Profile, RACE};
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
    /// True if results with the hypothetical engines differ from the recording.
    pub(super) contradicts_recording: bool,
    /// The flags that describe or change the engines.
    engine_flags: String,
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
            contradicts_recording: false,
            engine_flags: engine_flags(args),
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
            basis.contradicts_recording = !check.disagreements().is_empty();
            basis.check = Some(check);
            return basis;
        }

        let fit = recording.fit(&trace.requests, preset, args.seed);
        let check = recording.check(&trace.requests, fit.profile, args.seed);
        basis.profile = with_flags(fit.profile, args);
        basis.is_fitted = true;
        basis.is_hypothetical = !basis.engine_flags.is_empty();
        if basis.is_hypothetical {
            let changed = recording.check(&trace.requests, basis.profile, args.seed);
            for disagreement in changed.disagreements() {
                basis.contradicts_recording = true;
                basis.warnings.push(format!("with {}, {disagreement}", basis.engine_flags));
            }
        }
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

    /// Names the simulated engines if there is a recording, and they aren't its engines.
    fn hypothesis(&self) -> Option<String> {
        if self.check.is_none() || !self.is_hypothetical {
            return None;
        }
        let disagreement = if self.contradicts_recording { ", which disagree with the recording" } else { "" };
        Some(format!("hypothetical engines with {}{disagreement}", self.engine_flags))
    }

    /// Adds the hypothesis, if there is one, to each of these lines.
    pub(super) fn label(&self, lines: &str) -> String {
        match self.hypothesis() {
            Some(hypothesis) => lines.replace('\n', &format!("  ({hypothesis})\n")),
            None => lines.to_owned(),
        }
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
        if let Some(hypothesis) = self.hypothesis() {
            label_json(&mut results, &hypothesis);
        }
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

/// Adds `holds_for` to each object that has a number of engines.
fn label_json(value: &mut Value, hypothesis: &str) {
    match value {
        Value::Array(elements) => {
            for element in elements {
                label_json(element, hypothesis);
            }
        }
        Value::Object(fields) => {
            for field in fields.values_mut() {
                label_json(field, hypothesis);
            }
            if fields.contains_key("engines") || fields.contains_key("other_policies") {
                fields.insert("holds_for".to_owned(), json!(hypothesis));
            }
        }
        _ => {}
    }
}

/// The given flags that describe or change the engines, as on a command line.
fn engine_flags(args: &Args) -> String {
    let mut flags = Vec::new();
    if let Some(model) = args.engine_model.and_then(|model| model.to_possible_value()) {
        flags.push(format!("--engine-model {}", model.get_name()));
    }
    for (name, value, default) in
        [("speed", args.speed, 1.0), ("network-gbps", args.network_gbps, LLAMA_70B.network_gbps)]
    {
        if value.total_cmp(&default).is_ne() {
            flags.push(format!("--{name} {value}"));
        }
    }
    for (name, tokens) in [("cache", args.cache_tokens), ("step", args.step_tokens), ("host", args.host_tokens)] {
        if let Some(tokens) = tokens {
            flags.push(format!("--{name}-tokens {tokens}"));
        }
    }
    flags.join(" ")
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::parse_flags;

    #[test]
    fn each_number_of_engines_names_the_flags_for_which_it_holds() {
        let flags = engine_flags(&parse_flags::<Args>("--trace t --engine-model 8b --speed 2").unwrap());
        assert_eq!(flags, "--engine-model 8b --speed 2");
        let mut results = json!({"combined": {"engines": 1}, "other_policies": {}, "trials": [{"engines": 2}]});
        label_json(&mut results, &flags);
        for object in [&results, &results["combined"], &results["trials"][0]] {
            assert_eq!(object["holds_for"], flags);
        }
    }
}

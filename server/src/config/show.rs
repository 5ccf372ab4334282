//! Formats the configuration for `--check`: as TOML, with the source of each value.

use crate::config::Config;
use crate::config::args::all_specs;
use crate::config::parse::format_duration;
use prefixd_raft::BootstrapMode;
use std::fmt::Write;

impl Config {
    /// Returns the configuration as TOML that `--config` accepts. Unset settings are comments. The settings of an
    /// extension appear only if it runs, because their presence starts it.
    pub fn to_toml(&self) -> String {
        let mut out = String::from("# Configuration of prefixd serve\n");
        let mut group = "";
        for spec in all_specs(self.extension_settings.filter(|_| self.extension.is_some())) {
            if spec.group != group {
                group = spec.group;
                let _ = write!(out, "\n# {group}\n");
            }
            let (text, source) = self.effective(spec.key);
            let line = match text.as_str() {
                "" if (spec.default)().is_empty() => format!("# {} is not set", spec.key),
                text => format!("{} = {}", spec.key, toml_literal(text)),
            };
            let _ = if source == "default" { writeln!(out, "{line}") } else { writeln!(out, "{line}  # {source}") };
        }
        out
    }

    /// Returns the text and the source of a setting, or of the default that was resolved for it.
    fn effective(&self, key: &str) -> (String, &str) {
        let (text, source) = self.raw.get(key).map(|s| (s.text.as_str(), s.source.as_str())).unwrap_or(("", "default"));
        let stop_timeout = format_duration(self.stop_timeout());
        let effective = match key {
            "stop_timeout" => &stop_timeout,
            "node_name" => self.node_name.as_str(),
            "bootstrap" => match self.bootstrap {
                BootstrapMode::Solo => "solo",
                BootstrapMode::Peers => "peers",
                BootstrapMode::Never => "never",
            },
            _ => text,
        };
        let is_resolved = text.is_empty() && !effective.is_empty();
        (effective.to_owned(), if is_resolved { "derived from other settings" } else { source })
    }
}

/// Formats a value for TOML: numbers and booleans plain, everything else quoted.
fn toml_literal(text: &str) -> String {
    let is_plain = matches!(text, "true" | "false")
        || text.parse::<i64>().is_ok_and(|n| n.to_string() == text)
        || text.parse::<f64>().is_ok_and(|n| n.is_finite() && text.contains('.') && !text.ends_with('.'))
            && text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if is_plain { text.to_owned() } else { toml::Value::String(text.to_owned()).to_string() }
}

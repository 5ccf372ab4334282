//! Formats the configuration: as TOML with the source of each value for `--check`, and as docs/CONFIGURATION.md.

use crate::config::Config;
use crate::config::parse::format_duration;
use crate::config::settings::SPECS;
use prefixd_raft::BootstrapMode;
use std::fmt::Write;

impl Config {
    /// Returns the configuration as TOML that `--config` accepts. Unset settings are comments.
    pub fn to_toml(&self) -> String {
        let mut out = String::from("# Configuration of prefixd serve\n");
        let mut group = "";
        for spec in SPECS {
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

/// Returns the text of docs/CONFIGURATION.md. A test compares the file with it.
#[cfg(test)]
pub(super) fn markdown() -> String {
    use crate::config::reload::Reloading;

    let mut out = String::from(
        "# Configuration\n\n\
         `prefixd serve` reads each setting from these sources; the first that has it wins:\n\n\
         1. the flag, e.g. `--default-ttl 30m`\n\
         2. the environment variable, e.g. `PREFIXD_DEFAULT_TTL=30m`\n\
         3. the TOML file given by `--config` or `PREFIXD_CONFIG`, e.g. `default_ttl = \"30m\"`\n\
         4. the default in the tables below\n\n\
         Durations need a unit (500ms, 60s, 30m, 1h30m); sizes may have one (64KiB, 8MiB). The whole configuration is\n\
         validated before any port is bound. `prefixd serve --check` prints it with the source of each value.\n\n\
         A running node [reloads the file](OPERATIONS.md#reload-the-settings). The column *Change* says what a new value needs.\n",
    );
    let mut group = "";
    for spec in SPECS {
        if spec.group != group {
            group = spec.group;
            let _ = write!(out, "\n## {group}\n\n| Flag | Default | Change | Description |\n|---|---|---|---|\n");
        }
        let default = if (spec.default)().is_empty() { "unset".to_owned() } else { format!("`{}`", (spec.default)()) };
        let change = match Reloading::of(spec.key) {
            Reloading::Always => "reload",
            Reloading::WhileSet => "reload; restart to set or unset",
            Reloading::Never => "restart",
        };
        let _ = writeln!(out, "| `--{}` | {default} | {change} | {} |", spec.flag(), spec.help.replace('|', "\\|"));
    }
    out
}

/// Formats a value for TOML: numbers and booleans plain, everything else quoted.
fn toml_literal(text: &str) -> String {
    let is_plain = matches!(text, "true" | "false")
        || text.parse::<i64>().is_ok_and(|n| n.to_string() == text)
        || text.parse::<f64>().is_ok_and(|n| n.is_finite() && text.contains('.') && !text.ends_with('.'))
            && text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if is_plain { text.to_owned() } else { toml::Value::String(text.to_owned()).to_string() }
}

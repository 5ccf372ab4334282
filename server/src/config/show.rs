//! Formats the configuration for `--check`: as TOML, with the source of each value.

use crate::config::Config;
use crate::config::args::all_specs;
use crate::config::raw::{RawSetting, Source};
use crate::config::settings::BOOTSTRAP_MODES;
use crate::config::table::SettingSpec;
use prefixd_net::duration::format_duration;

impl Config {
    /// Returns the configuration as TOML that `--config` accepts. Unset settings are comments. The settings of an
    /// extension appear only if it runs or if they are set, because their presence starts it.
    pub fn to_toml(&self) -> String {
        let mut specs = all_specs(self.extension_settings);
        if let Some(stopped) = self.extension_settings.filter(|_| self.extension.is_none()) {
            specs.retain(|spec| !self.raw.is_default(spec.key) || stopped.specs.iter().all(|own| own.key != spec.key));
        }
        let mut lines = vec!["# Configuration of prefixd serve".to_owned()];
        for group in specs.chunk_by(|left, right| left.group == right.group) {
            lines.push(format!("\n# {}", group[0].group));
            for spec in group {
                if let Some(setting) = self.raw.get(spec.key) {
                    lines.push(self.toml_line(spec, setting));
                }
            }
        }
        lines.join("\n") + "\n"
    }

    fn toml_line(&self, spec: &SettingSpec, setting: &RawSetting) -> String {
        let key = spec.key;
        let is_unset = setting.text_if_set().is_none();
        let has_default = spec.default_text().is_some();
        let resolved = self.resolved_text(key);
        let value = toml_literal(resolved.as_deref().unwrap_or(setting.text.as_str()));
        if is_unset && resolved.is_some() {
            return format!("{key} = {value}  # derived from other settings");
        }
        // With a default, the empty value must stay in the file to override it.
        let line = if is_unset && !has_default { format!("# {key} is not set") } else { format!("{key} = {value}") };
        if setting.source == Source::Default { line } else { format!("{line}  # {}", setting.source) }
    }

    /// Returns the value in effect, if the default of this setting is derived from other settings.
    fn resolved_text(&self, key: &str) -> Option<String> {
        match key {
            "stop_timeout" => Some(format_duration(self.stop_timeout())),
            "node_name" => Some(self.node_name.clone()),
            "bootstrap" => {
                let &(name, _) = BOOTSTRAP_MODES.iter().find(|(_, mode)| *mode == self.bootstrap)?;
                Some(name.to_owned())
            }
            _ => None,
        }
    }
}

/// Formats a value for TOML: numbers and booleans plain, everything else quoted.
fn toml_literal(text: &str) -> String {
    let is_boolean = matches!(text, "true" | "false");
    let is_integer = text.parse::<i64>().is_ok_and(|number| number.to_string() == text);
    // Rust also parses `.5` and `01.5`, which TOML rejects. A name such as `1.10` would lose its zero as a number.
    let is_decimal = text.contains('.') && text.parse::<f64>().is_ok_and(|number| number.to_string() == text);
    if is_boolean || is_integer || is_decimal { text.to_owned() } else { toml::Value::from(text).to_string() }
}

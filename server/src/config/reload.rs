//! Decides what a changed settings file means for a running node. [`crate::startup::reload`] applies the result.

use crate::config::credentials::Credentials;
use crate::config::paths::{check_data_dir, check_paths};
use crate::config::policy_file::PolicyFile;
use crate::config::raw::RawSettings;
use crate::config::settings::SPECS;
use crate::config::sources::{Overrides, SettingsFile, merge};
use crate::config::validate::validate;
use crate::config::{Config, ConfigError, Settings};

/// Settings that a reload unsets only if the file has an empty value for them. A file that was cut off between two
/// lines is valid TOML, and all requests would fail without these settings.
const UNSET_EXPLICITLY: [&str; 2] = ["engines", "engine_key_file"];

/// When a running node applies a new value of a setting.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Reloading {
    /// At the next reload.
    Always,
    /// The path may change, but TLS and authentication aren't turned on or off.
    WhileSet,
    /// Only after a restart.
    Never,
}

impl Reloading {
    /// Returns the rule for the setting with this key.
    pub fn of(key: &str) -> Self {
        match key {
            "engines" | "engine_key_file" | "log_level" => Self::Always,
            "admission_timeout" | "priority_header" | "max_waiting_requests" => Self::Always,
            "routing" | "queue" => Self::Always,
            "tenant_token_file" | "policy_token_file" | "controller_token_file" => Self::WhileSet,
            "tls_cert_file" | "tls_key_file" | "tls_client_ca_file" => Self::WhileSet,
            "internal_tls_cert_file" | "internal_tls_key_file" => Self::WhileSet,
            "node_tls_cert_file" | "node_tls_key_file" | "node_tls_ca_file" => Self::WhileSet,
            _ => Self::Never,
        }
    }

    fn allows(self, old: &str, new: &str) -> bool {
        match self {
            Self::Always => true,
            Self::WhileSet => !old.is_empty() && !new.is_empty(),
            Self::Never => false,
        }
    }
}

/// The effect of a valid settings file on a running node.
#[derive(Debug)]
pub(crate) struct Change {
    /// The running configuration with the new values of `applied`.
    pub(crate) config: Config,
    /// Keys whose new values take effect now.
    pub(crate) applied: Vec<&'static str>,
    /// Keys whose new values take effect at the next start.
    pub(crate) needs_restart: Vec<&'static str>,
    /// Keys whose new values have no effect, each with the flag or the variable that overrides it.
    pub(crate) overridden: Vec<String>,
}

impl Change {
    /// Compares the new content of the settings file with the running configuration. Blocking.
    ///
    /// # Errors
    /// The content is invalid or seems incomplete.
    pub(crate) fn new(running: &Config, file: &SettingsFile, content: &str) -> Result<Self, String> {
        let parse =
            |overrides: &Overrides, content: &str| merge(overrides, Some((&file.path, content))).map_err(one_line);
        let wanted = parse(&file.overrides, content)?;
        let in_file = parse(&Overrides::default(), content)?;
        let in_first_file = parse(&Overrides::default(), &file.first_content)?;
        if content.trim().is_empty() && !file.first_content.trim().is_empty() {
            return Err("the file is empty".to_owned());
        }
        for key in UNSET_EXPLICITLY {
            if wanted.is_default(key) && !running.raw.text(key).is_empty() {
                return Err(format!("the key {key} is missing; to unset it, write {key} = \"\""));
            }
        }
        let wanted = running.with_values(wanted)?;

        let mut values = running.raw.clone();
        let mut applied = Vec::new();
        let mut needs_restart = Vec::new();
        let mut overridden = Vec::new();
        for spec in SPECS {
            let key = spec.key;
            let old = running.raw.text(key);
            let new = wanted.raw.text(key);
            let is_edited = !in_file.is_default(key) && in_file.get(key) != in_first_file.get(key);
            if is_edited && in_file.text(key) != new {
                let has_flag = file.overrides.flags.contains_key(key);
                let source = if has_flag { format!("--{}", spec.flag()) } else { spec.variable() };
                overridden.push(format!("{key} is overridden by {source}"));
            }
            if old == new {
                continue;
            }
            if Reloading::of(key).allows(old, new) {
                values.copy_from(&wanted.raw, key);
                applied.push(key);
            } else {
                needs_restart.push(key);
            }
        }
        check_files_for_restart(&wanted, &needs_restart)?;
        let conflict = |error| format!("{error}, until a restart changes {}", needs_restart.join(", "));
        let config = running.with_values(values).map_err(conflict)?;
        Ok(Self { config, applied, needs_restart, overridden })
    }
}

impl Config {
    /// Returns this configuration with other values, which are validated as a whole.
    fn with_values(&self, raw: RawSettings) -> Result<Self, String> {
        let describe = |problems| one_line(ConfigError::Problems(problems));
        let settings = Settings::parse(&raw).map_err(describe)?;
        validate(&settings, Some(&self.node_name)).map_err(describe)?;
        Ok(Self { settings, raw, ..self.clone() })
    }
}

/// Opens the files that only the next start would read, so that no restart is advised that would fail.
fn check_files_for_restart(wanted: &Config, needs_restart: &[&str]) -> Result<(), String> {
    if !needs_restart.is_empty() {
        check_paths(&wanted.settings)?;
    }
    if needs_restart.contains(&"data_dir") {
        check_data_dir(&wanted.settings)?;
    }
    if needs_restart.iter().any(|key| Reloading::of(key) == Reloading::WhileSet) {
        Credentials::open(wanted)?;
    }
    if needs_restart.contains(&"policy_file")
        && let Some(path) = &wanted.settings.policy_file
    {
        PolicyFile::open(path.clone()).map_err(|error| format!("--policy-file: {error}"))?;
    }
    Ok(())
}

/// Formats an error for the log and the status, without the excerpt that the TOML parser draws.
fn one_line(error: ConfigError) -> String {
    let is_excerpt = |line: &str| line.trim_start_matches(|c: char| c.is_ascii_digit() || c == ' ').starts_with('|');
    let text = error.to_string();
    let lines: Vec<&str> = text.lines().filter(|line| !is_excerpt(line)).collect();
    lines.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ServeArgs;

    fn change(first: &str, second: &str) -> Result<Change, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, first).unwrap();
        let args = ServeArgs { config: Some(file.path().into()), ..ServeArgs::default() };
        let args = args.with_environment(|name| (name == "PREFIXD_LOG_LEVEL").then(|| "warn".to_owned()));
        let config = Config::resolve(&args, None).unwrap();
        Change::new(&config, config.file.as_ref().unwrap(), second)
    }

    #[test]
    fn no_beginning_of_a_file_drops_an_engine() {
        let content = "# Settings\nqueue = false\nengines = [\n'a:1',\n'b:1',\n]\nkeep_log_entries = 10\n";
        for length in 0..=content.len() {
            match change(content, &content[..length]) {
                Ok(change) => assert_eq!(change.config.settings.engines.urls().count(), 2, "{length}"),
                Err(error) => assert!(length < content.len() && !error.contains('\n'), "{error}"),
            }
        }
        assert!(change(content, "engines = ''").unwrap().config.settings.engines.is_empty());
    }

    #[test]
    fn each_changed_setting_is_applied_or_named() {
        let change =
            change("tenant_token_file = 'a'", "queue = false\nkeep_log_entries = 7\nlog_level = 'info'").unwrap();
        assert_eq!(change.applied, ["queue"]);
        assert_eq!(change.needs_restart, ["tenant_token_file", "keep_log_entries"]);
        assert_eq!(change.overridden, ["log_level is overridden by PREFIXD_LOG_LEVEL"]);
        assert!(change.config.settings.tenant_token_file.is_some());
    }

    #[test]
    fn new_values_must_fit_the_settings_that_stay_until_a_restart() {
        let error = change("engines = 'p=a:1'\npool_picker_addrs = 'p=127.0.0.1:1'", "engines = 'a:1'").unwrap_err();
        assert!(error.ends_with("until a restart changes pool_picker_addrs"), "{error}");
    }
}

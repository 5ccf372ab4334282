//! Decides what a changed settings file means for a running node. [`crate::startup::reload`] applies the result.
//!
//! The *running* configuration is the one in use. The *wanted* configuration is the one that a restart would produce.

use crate::config::args::all_specs;
use crate::config::credentials::Credentials;
use crate::config::paths::{check_data_dir, check_paths};
use crate::config::policy_file::PolicyFile;
use crate::config::raw::RawSettings;
use crate::config::sources::{FileText, Overrides, SettingsFile, merge};
use crate::config::table::{Reloading, SettingSpec};
use crate::config::validate::validate;
use crate::config::{Config, ConfigError, is_enabled};
use anyhow::{anyhow, bail};

/// The effect of a valid settings file on a running node.
#[derive(Debug)]
pub(crate) struct Change {
    /// The running configuration with the new values of `applied`.
    pub(crate) config: Config,
    /// Keys whose new values take effect now.
    pub(crate) applied: Vec<&'static str>,
    /// Keys whose new values take effect at the next start.
    pub(crate) needs_restart: Vec<&'static str>,
    /// One message for each edited key that a flag or an environment variable overrides.
    pub(crate) overridden: Vec<String>,
}

impl Change {
    /// Compares the new content of the settings file with the running configuration. Blocking.
    ///
    /// # Errors
    /// The content is invalid or seems incomplete.
    pub(crate) fn new(running: &Config, file: &SettingsFile, content: &str) -> anyhow::Result<Self> {
        let specs = all_specs(running.extension_settings);
        let text = FileText { path: &file.path, content };
        let wanted_values = merge(&specs, &file.overrides, Some(text)).map_err(one_line)?;
        let edit = FileEdit::parse(&specs, file, text).map_err(one_line)?;
        // These two checks catch a file that was read while it was being written.
        if content.trim().is_empty() && !file.initial_content.trim().is_empty() {
            bail!("the file is empty");
        }
        if let Some(key) = implicitly_unset_key(&specs, &running.raw, &wanted_values) {
            bail!("the key {key} is missing; to unset it, write {key} = \"\"");
        }
        let wanted = running.with_values(wanted_values)?;

        let changed = specs.iter().filter(|spec| running.raw.text(spec.key) != wanted.raw.text(spec.key));
        let (applied, mut needs_restart): (Vec<&SettingSpec>, Vec<_>) =
            changed.partition(|spec| running.can_reload(spec, &wanted));
        for spec in running.settings_that_toggle_extension(&edit.initial, &wanted.raw) {
            if !has_key(&needs_restart, spec.key) {
                needs_restart.push(spec);
            }
        }
        check_files_for_restart(&wanted, &needs_restart)?;

        // The applied values must also be valid together with the old values that stay until a restart.
        // The error comes from `one_line`, so it has no source to keep.
        let config = running
            .with_values_from(&wanted, &applied)
            .map_err(|error| anyhow!("{error}, until a restart changes {}", keys(&needs_restart).join(", ")))?;
        let overridden = specs.iter().filter(|spec| edit.is_overridden(spec.key, &wanted));
        Ok(Self {
            config,
            applied: keys(&applied),
            needs_restart: keys(&needs_restart),
            overridden: overridden.map(|spec| describe_override(spec, &file.overrides)).collect(),
        })
    }
}

/// The values of the file at the node's start and now, without flags and environment variables.
struct FileEdit {
    initial: RawSettings,
    new: RawSettings,
}

impl FileEdit {
    fn parse(specs: &[&SettingSpec], file: &SettingsFile, new: FileText<'_>) -> Result<Self, ConfigError> {
        let parse = |text| merge(specs, &Overrides::default(), Some(text));
        Ok(Self { new: parse(new)?, initial: parse(file.initial_text())? })
    }

    /// True if the file gives a setting a new value that even a restart wouldn't use.
    fn is_overridden(&self, key: &str, wanted: &Config) -> bool {
        let is_edited = !self.new.is_default(key) && self.new.get(key) != self.initial.get(key);
        is_edited && self.new.text(key) != wanted.raw.text(key)
    }
}

impl Config {
    /// Returns this configuration with other values, which are validated as a whole. An extension that runs keeps
    /// running, even without any of its settings.
    fn with_values(&self, raw: RawSettings) -> anyhow::Result<Self> {
        let is_running = self.extension.is_some();
        let extension = self.extension_settings.filter(|extension| is_running || is_enabled(extension, &raw));
        // The host name is only a default for the node's name, which a running node keeps.
        let host_name = Some(self.node_name.as_str());
        let valid = validate(&raw, extension, host_name).map_err(ConfigError::Problems).map_err(one_line)?;
        Ok(Self { settings: valid.settings, extension: valid.extension, raw, ..self.clone() })
    }

    /// Returns this configuration with the settings in `specs` taken from `other`.
    fn with_values_from(&self, other: &Self, specs: &[&SettingSpec]) -> anyhow::Result<Self> {
        let mut values = self.raw.clone();
        for spec in specs {
            values.copy_from(&other.raw, spec.key);
        }
        self.with_values(values)
    }

    /// Returns the settings that were added or removed, if a restart with `wanted` would start or stop the extension.
    /// Comparing values would miss them, because a setting starts the extension even if it has its default value.
    fn settings_that_toggle_extension(&self, initial: &RawSettings, wanted: &RawSettings) -> Vec<&'static SettingSpec> {
        let Some(extension) = self.extension_settings else { return Vec::new() };
        let would_run = is_enabled(extension, wanted);
        if would_run == self.extension.is_some() {
            return Vec::new();
        }
        extension.specs.iter().filter(|spec| initial.is_default(spec.key) != wanted.is_default(spec.key)).collect()
    }

    /// True if a setting can take its wanted value without a restart.
    fn can_reload(&self, spec: &SettingSpec, wanted: &Self) -> bool {
        let key = spec.key;
        let is_extension_key =
            self.extension_settings.is_some_and(|extension| extension.specs.iter().any(|other| other.key == key));
        let would_start_extension = is_extension_key && self.extension.is_none();
        !would_start_extension && spec.reloading.allows(self.raw.text(key), wanted.raw.text(key))
    }
}

fn keys(specs: &[&SettingSpec]) -> Vec<&'static str> {
    specs.iter().map(|spec| spec.key).collect()
}

fn has_key(specs: &[&SettingSpec], key: &str) -> bool {
    specs.iter().any(|spec| spec.key == key)
}

/// Returns a setting in use that `wanted` omits, although only an explicit empty value may unset it.
fn implicitly_unset_key(specs: &[&SettingSpec], running: &RawSettings, wanted: &RawSettings) -> Option<&'static str> {
    specs
        .iter()
        .filter(|spec| spec.reloading == Reloading::UnsetExplicitly)
        .map(|spec| spec.key)
        .find(|key| wanted.is_default(key) && running.text(key).is_some())
}

/// Names the flag or the environment variable that overrides a setting of the file.
fn describe_override(spec: &SettingSpec, overrides: &Overrides) -> String {
    let source = if overrides.flags.contains_key(spec.key) { format!("--{}", spec.flag()) } else { spec.variable() };
    format!("{} is overridden by {source}", spec.key)
}

/// Opens the files that only the next start would read, so that the node never asks for a restart that would fail.
fn check_files_for_restart(wanted: &Config, needs_restart: &[&SettingSpec]) -> anyhow::Result<()> {
    if !needs_restart.is_empty() {
        check_paths(wanted)?;
    }
    if has_key(needs_restart, "data_dir") {
        check_data_dir(&wanted.settings)?;
    }
    // A reloadable setting needs a restart only if it turns TLS, authentication or the extension on or off. Each of
    // these changes which credentials the node opens.
    if needs_restart.iter().any(|spec| spec.reloading != Reloading::Never) {
        Credentials::open(wanted)?;
    }
    if has_key(needs_restart, "policy_file")
        && let Some(path) = &wanted.settings.policy_file
    {
        PolicyFile::open(path.clone()).map_err(ConfigError::PolicyFile)?;
    }
    Ok(())
}

/// Flattens an error to one line for the log and the status.
fn one_line(error: ConfigError) -> anyhow::Error {
    anyhow!(error.to_string().replace('\n', "; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::extension::{ExtensionSettings, Requirements};
    use crate::config::{Problem, ServeArgs, Settings, parse};
    use prefixd_net::error_chain;

    crate::settings_table! {
        /// Settings of an extension.
        pub struct Example;
        /// Their table.
        pub const EXAMPLE_SPECS;

        "Example" {
            /// The servers.
            servers: Vec<String> = "", parse::words, UnsetExplicitly;
            /// One of the servers.
            favorite: Option<String> = "", parse::optional(parse::text);
        }
    }

    static EXAMPLE: ExtensionSettings =
        ExtensionSettings { specs: EXAMPLE_SPECS, passive_keys: &[], validate: validate_example };

    fn validate_example(raw: &RawSettings, _: &Settings) -> Result<Requirements, Vec<Problem>> {
        let Example { servers, favorite } = Example::parse(raw).unwrap();
        if favorite.is_some_and(|favorite| !servers.contains(&favorite)) {
            return Err(vec![Problem::new("favorite", "is not a server")]);
        }
        Ok(Requirements::default())
    }

    fn servers(change: &Change) -> Vec<String> {
        Example::parse(change.config.raw()).unwrap().servers
    }

    fn change(initial: &str, new: &str) -> anyhow::Result<Change> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, initial).unwrap();
        let args = ServeArgs { config: Some(file.path().into()), extension: Some(&EXAMPLE), ..ServeArgs::default() };
        let args = args.with_environment(|name| (name == "PREFIXD_LOG_LEVEL").then(|| "warn".to_owned()));
        let config = Config::resolve(&args, None).unwrap();
        Change::new(&config, config.file.as_ref().unwrap(), new)
    }

    #[test]
    fn a_truncated_file_never_unsets_a_setting_implicitly() {
        let content = "# Settings\ndefault_ttl = '1m'\nservers = [\n'a',\n'b',\n]\nkeep_log_entries = 10\n";
        for length in 0..=content.len() {
            match change(content, &content[..length]) {
                Ok(change) => assert_eq!(servers(&change).len(), 2, "{length}"),
                Err(error) => {
                    assert!(length < content.len(), "the whole file was rejected: {error}");
                    assert!(!error_chain(&*error).contains('\n'), "{error}");
                }
            }
        }
        assert!(servers(&change(content, "servers = ''").unwrap()).is_empty());
    }

    #[test]
    fn each_changed_setting_is_applied_or_named() {
        let initial = "tenant_token_file = 'a'\nservers = 'a'";
        let change = change(initial, "servers = 'b'\nkeep_log_entries = 7\nlog_level = 'info'").unwrap();
        assert_eq!(change.applied, ["servers"]);
        assert_eq!(change.needs_restart, ["tenant_token_file", "keep_log_entries"]);
        assert_eq!(change.overridden, ["log_level is overridden by PREFIXD_LOG_LEVEL"]);
        assert!(change.config.settings.tenant_token_file.is_some());
    }

    #[test]
    fn new_values_must_fit_the_settings_that_stay_until_a_restart() {
        let error = change("servers = 'a'\nfavorite = 'a'", "servers = 'b'").unwrap_err().to_string();
        assert!(error.ends_with("until a restart changes favorite"), "{error}");
    }

    #[test]
    fn only_a_restart_starts_or_stops_the_extension() {
        for line in ["servers = 'a'", "servers = ''"] {
            let added = change("default_ttl = '1m'", &format!("default_ttl = '1m'\n{line}")).unwrap();
            assert_eq!(added.needs_restart, ["servers"], "{line}");
            assert!(added.applied.is_empty(), "{line}");
            assert!(added.config.extension.is_none(), "{line}");
        }
        let removed = change("servers = ''", "default_ttl = '30m'").unwrap();
        assert_eq!(removed.needs_restart, ["servers"]);
        assert!(removed.config.extension.is_some());
    }
}

//! The configuration of a node, merged from flags, environment variables, a TOML file and defaults, and validated as a
//! whole before anything starts. To add a setting, see [`settings`]; rules between settings are in [`validate`].

pub mod args;
pub mod credentials;
pub mod extension;
pub(crate) mod limits;
pub mod memory;
pub mod node;
pub mod parse;
pub(crate) mod paths;
pub mod policy_file;
pub mod raw;
pub(crate) mod reload;
pub mod settings;
pub mod show;
pub mod sources;
pub mod table;
pub mod validate;

pub use args::ServeArgs;
use args::all_specs;
use extension::{ExtensionSettings, Requirements};
pub use limits::FixedLimits;
use policy_file::PolicyFile;
use prefixd_proto::policy::PolicySource;
use prefixd_raft::BootstrapMode;
use raw::{RawSetting, RawSettings};
pub use settings::Settings;
use sources::SettingsFile;
use std::path::{Path, PathBuf};
use std::time::Duration;
use table::SettingSpec;

/// The time that the index service may take to stop, and the default of `--stop-timeout`.
pub const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A valid configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The settings of the index service.
    pub settings: Settings,
    /// The limits that no setting changes.
    pub limits: FixedLimits,
    /// How a node with an empty data directory becomes a member: the setting, or its default for this configuration.
    pub bootstrap: BootstrapMode,
    /// The name of this node: the setting, or its default for this configuration.
    pub node_name: String,
    /// The policy file, opened and parsed.
    pub policy_file: Option<PolicyFile>,
    /// What the extension needs of the node; `None` if the node runs the index service alone.
    pub extension: Option<Requirements>,
    /// The table of the extension that the binary has, whether or not the extension runs.
    extension_settings: Option<&'static ExtensionSettings>,
    /// The settings file as it was at the start, if it can be read again.
    pub(crate) file: Option<SettingsFile>,
    raw: RawSettings,
}

/// An error of the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file can't be read, or isn't TOML.
    #[error("--config {}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// Invalid settings.
    #[error("{}", join_lines(.0))]
    Problems(Vec<Problem>),
}

/// Error message about one setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Problem(String);

impl Problem {
    /// Message for a value that can't be parsed.
    fn invalid(key: &str, setting: &RawSetting, expected: &str) -> Self {
        let flag = key.replace('_', "-");
        Self(format!("--{flag}: expected {expected}, got {:?} (from {})", setting.text, setting.source))
    }

    fn unknown_key(specs: &[&SettingSpec], path: &Path, key: &str) -> Self {
        Self(format!("{}: unknown key {key:?}{}", path.display(), suggestion(specs, key)))
    }

    fn section(path: &Path, name: &str) -> Self {
        Self(format!(
            "{}: remove the line [{name}]: the file has no sections, only lines such as data_dir = \"/data\"",
            path.display()
        ))
    }

    /// Message for the setting with this key. `reason` is the end of a sentence that begins with the flag.
    pub fn new(key: &str, reason: &str) -> Self {
        Self(format!("--{}: {reason}", key.replace('_', "-")))
    }
}

fn join_lines(problems: &[Problem]) -> String {
    problems.iter().map(|p| p.0.as_str()).collect::<Vec<_>>().join("\n")
}

/// Suggests the known key that is most similar to an unknown one.
fn suggestion(specs: &[&SettingSpec], key: &str) -> String {
    let plain = key.replace('-', "_");
    let keys = specs.iter().map(|spec| (strsim::jaro_winkler(spec.key, &plain), spec.key));
    let best = keys.max_by(|a, b| a.0.total_cmp(&b.0)).filter(|(similarity, _)| *similarity > 0.8);
    best.map_or_else(|| "; see `prefixd serve --help`".into(), |(_, known)| format!("; did you mean {known:?}?"))
}

/// True if a flag, a variable or the file has one of an extension's settings, even with its default value.
fn is_any_given(extension: &ExtensionSettings, raw: &RawSettings) -> bool {
    extension.specs.iter().any(|spec| !raw.is_default(spec.key))
}

impl Config {
    /// Reads and validates the configuration. `host_name` is the default for the node's name in a cluster.
    ///
    /// # Errors
    /// Every invalid setting, by its flag.
    pub fn resolve(args: &ServeArgs, host_name: Option<&str>) -> Result<Self, ConfigError> {
        let read = |path: &PathBuf| match std::fs::read_to_string(path) {
            Ok(content) => Ok((path.clone(), content)),
            Err(error) => Err(ConfigError::File { path: path.clone(), reason: error.to_string() }),
        };
        let file = args.config.as_ref().map(read).transpose()?;
        let file = file.as_ref().map(|(path, content)| (path.as_path(), content.as_str()));
        let raw = sources::merge(&all_specs(args.extension), &args.overrides, file)?;
        let running_extension = args.extension.filter(|extension| is_any_given(extension, &raw));
        let valid = validate::validate(&raw, running_extension, host_name).map_err(ConfigError::Problems)?;
        let settings = valid.settings;
        let policy_file = settings.policy_file.clone().map(PolicyFile::open).transpose();
        let policy_file =
            policy_file.map_err(|error| ConfigError::Problems(vec![Problem::new("policy_file", &error)]))?;
        // Only a regular file can be reloaded: a pipe can't be read twice.
        let file = file.filter(|(path, _)| path.is_file()).map(|(path, content)| SettingsFile {
            path: path.to_owned(),
            first_content: content.to_owned(),
            overrides: args.overrides.clone(),
        });
        Ok(Self {
            settings,
            limits: FixedLimits::default(),
            bootstrap: valid.bootstrap,
            node_name: valid.node_name,
            policy_file,
            extension: valid.extension,
            extension_settings: args.extension,
            file,
            raw,
        })
    }

    /// Returns the texts of all settings, from which an extension parses its own.
    pub fn raw(&self) -> &RawSettings {
        &self.raw
    }

    /// Time limit for a graceful shutdown: the setting, or its default for this configuration.
    pub fn stop_timeout(&self) -> Duration {
        let extension_default = self.extension.as_ref().and_then(|extension| extension.stop_timeout);
        self.settings.stop_timeout.or(extension_default).unwrap_or(NODE_STOP_TIMEOUT)
    }

    /// Who sets the policies: the setting, or its default for this configuration.
    pub fn policy_source(&self) -> PolicySource {
        let default = if self.policy_file.is_some() { PolicySource::File } else { PolicySource::Push };
        self.settings.policy_source.unwrap_or(default)
    }

    /// True for a single node whose extension serves clients, and which therefore keeps running without its disk.
    pub fn is_standalone(&self) -> bool {
        let outlives_disk = self.extension.as_ref().is_some_and(|extension| extension.outlives_disk);
        outlives_disk && !self.has_other_peers() && self.bootstrap != BootstrapMode::Never
    }

    /// True if a node with an empty data directory would join its peers, and never create a cluster beside theirs.
    pub fn can_rejoin(&self) -> bool {
        self.has_other_peers() && self.bootstrap != BootstrapMode::Solo
    }

    fn has_other_peers(&self) -> bool {
        self.settings.peers.iter().any(|peer| peer.name != self.node_name)
    }
}

#[cfg(test)]
mod tests;

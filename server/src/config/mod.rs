//! The configuration of a node, merged from flags, environment variables, a TOML file and defaults, and validated as a
//! whole before anything starts. To add a setting, see [`settings`]; rules between settings are in [`validate`].
//!
//! Settings are declared in [tables](table): one for the index service, and one for an [extension] such as the router.

pub mod args;
mod credential_problems;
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
use policy_file::{PolicyFile, PolicyFileError};
use prefixd_proto::policy::PolicySource;
use prefixd_raft::{BootstrapMode, NODE_STOP_TIMEOUT};
use raw::{RawSetting, RawSettings};
pub use settings::{LogFormat, Settings};
use sources::SettingsFile;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use table::flag_of;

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
    /// The settings file as it was at the start; `None` if there is none, or it can't be read again.
    pub(crate) file: Option<SettingsFile>,
    raw: RawSettings,
}

/// Why there is no valid configuration.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum ConfigError {
    /// The settings file can't be read.
    #[error("--config {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The settings file isn't TOML. The parser's error is dropped, because it quotes the line, which may have a secret.
    #[error("--config {}: invalid TOML in line {line}: {message}", path.display())]
    Syntax { path: PathBuf, line: usize, message: String },
    /// Some settings are invalid. The message has one line for each problem.
    #[error("{}", join_lines(.0))]
    Problems(Vec<Problem>),
    /// The policy file can't be read or is invalid.
    #[error("--policy-file: {0}")]
    PolicyFile(#[from] PolicyFileError),
}

/// A problem with one setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum Problem {
    /// A value can't be parsed.
    #[error("--{}: expected {expected}, got {:?} (from {})", flag_of(key), without_credentials(&given.text), given.source)]
    InvalidValue { key: String, given: RawSetting, expected: String },
    /// The settings file has a key that no table has.
    #[error("{}: unknown key {key:?}; {}", path.display(), suggestion(*similar_key))]
    UnknownKey { path: PathBuf, key: String, similar_key: Option<&'static str> },
    /// The settings file has a TOML section.
    #[error(
        "{}: remove the line [{name}]: the file has no sections, only lines such as data_dir = \"/data\"",
        path.display()
    )]
    Section { path: PathBuf, name: String },
    /// A setting violates a rule, such as one of [`validate`].
    #[error("--{}: {reason}", flag_of(key))]
    Rule { key: String, reason: String },
}

impl Problem {
    /// Reports that a setting violates a rule. `reason` is the end of a sentence that begins with the flag.
    pub fn new(key: &str, reason: &str) -> Self {
        Self::Rule { key: key.to_owned(), reason: reason.to_owned() }
    }
}

fn join_lines(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("\n")
}

/// Hides the user and the password of a URL, which needn't be valid.
fn without_credentials(text: &str) -> String {
    if let Some((scheme, rest)) = text.split_once("://")
        && let Some((_, host)) = rest.rsplit_once('@')
    {
        return format!("{scheme}://***@{host}");
    }
    text.to_owned()
}

fn suggestion(similar_key: Option<&str>) -> String {
    match similar_key {
        Some(key) => format!("did you mean {key:?}?"),
        None => "see `prefixd serve --help`".to_owned(),
    }
}

/// An extension is enabled if a flag, a variable or the file gives any of its settings, even with the default value.
fn is_enabled(extension: &ExtensionSettings, raw: &RawSettings) -> bool {
    extension.specs.iter().any(|spec| !raw.is_default(spec.key) && !extension.passive_keys.contains(&spec.key))
}

impl Config {
    /// Reads and validates the configuration. `host_name` is the default for the node's name in a cluster.
    ///
    /// # Errors
    /// The settings file or the policy file can't be read or parsed, or settings are invalid.
    pub fn resolve(args: &ServeArgs, host_name: Option<&str>) -> Result<Self, ConfigError> {
        let file = args.config.as_deref().map(|path| SettingsFile::read(path, &args.overrides)).transpose()?;
        let text = file.as_ref().map(SettingsFile::initial_text);
        let raw = sources::merge(&all_specs(args.extension), &args.overrides, text)?;
        let running_extension = args.extension.filter(|extension| is_enabled(extension, &raw));
        let valid = validate::validate(&raw, running_extension, host_name).map_err(ConfigError::Problems)?;
        let settings = valid.settings;
        let policy_file = settings.policy_file.clone().map(PolicyFile::open).transpose()?;
        // Only a regular file can be reloaded: a pipe can't be read twice.
        let file = file.filter(|file| file.path.is_file());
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
        let is_single_node = !self.has_other_peers() && self.bootstrap != BootstrapMode::Never;
        outlives_disk && is_single_node
    }

    fn has_other_peers(&self) -> bool {
        self.settings.peers.iter().any(|peer| peer.name != self.node_name)
    }
}

#[cfg(test)]
mod tests;

//! Merges settings from all sources. Flags override environment variables, these override the TOML file, and that
//! overrides the defaults. All values are merged as text, so that one parser handles all sources.

use crate::config::raw::{RawSetting, RawSettings};
use crate::config::table::SettingSpec;
use crate::config::{ConfigError, Problem};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// Settings from flags and environment variables, which override the file.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// Flags, by key.
    pub flags: BTreeMap<String, String>,
    /// Environment variables, by key.
    pub environment: BTreeMap<String, String>,
}

/// The TOML file of a running node, and the sources that override it.
#[derive(Clone, Debug)]
pub(crate) struct SettingsFile {
    pub(crate) path: PathBuf,
    /// The content with which the node started.
    pub(crate) first_content: String,
    pub(super) overrides: Overrides,
}

/// Merges all sources. `file` is the path and the content of the TOML file.
///
/// # Errors
/// A file that isn't TOML, unknown keys, and values that are tables.
pub(super) fn merge(
    specs: &[&SettingSpec],
    overrides: &Overrides,
    file: Option<(&Path, &str)>,
) -> Result<RawSettings, ConfigError> {
    let mut table = Table::new();
    let mut file_source = String::new();
    if let Some((path, content)) = file {
        table = toml::from_str(content)
            .map_err(|error| ConfigError::File { path: path.into(), reason: error.to_string() })?;
        reject_unknown_keys(specs, path, &table)?;
        file_source = format!("file {}", path.display());
    }
    let mut problems = Vec::new();
    let mut settings = BTreeMap::new();
    for spec in specs {
        let (text, source) = if let Some(text) = overrides.flags.get(spec.key) {
            (Some(text.clone()), "flag")
        } else if let Some(text) = overrides.environment.get(spec.key) {
            (Some(text.clone()), "environment")
        } else if let Some(value) = table.get(spec.key) {
            (text_of(value), file_source.as_str())
        } else {
            (Some((spec.default)()), "default")
        };
        match text {
            Some(text) => drop(settings.insert(spec.key, RawSetting { text, source: source.to_owned() })),
            None => problems.push(Problem::new(spec.key, &format!("must be a plain value, not a table ({source})"))),
        }
    }
    if problems.is_empty() { Ok(RawSettings::new(settings)) } else { Err(ConfigError::Problems(problems)) }
}

fn reject_unknown_keys(specs: &[&SettingSpec], path: &Path, table: &Table) -> Result<(), ConfigError> {
    let unknown = |key: &&String| !specs.iter().any(|spec| spec.key == key.as_str());
    let problem = |key: &String| match &table[key.as_str()] {
        Value::Table(_) => Problem::section(path, key),
        _ => Problem::unknown_key(specs, path, key),
    };
    let problems: Vec<_> = table.keys().filter(unknown).map(problem).collect();
    if problems.is_empty() { Ok(()) } else { Err(ConfigError::Problems(problems)) }
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Boolean(value) => Some(value.to_string()),
        Value::Integer(value) => Some(value.to_string()),
        Value::Float(value) => Some(value.to_string()),
        Value::Array(items) => items.iter().map(text_of).collect::<Option<Vec<_>>>().map(|items| items.join(",")),
        Value::Table(_) | Value::Datetime(_) => None,
    }
}

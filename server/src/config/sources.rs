//! Merges the sources of the settings. In order of precedence, they are flags, environment variables, the TOML file and
//! the defaults. Values are merged as text, so that one parser handles all sources.

use crate::config::raw::{RawSetting, RawSettings, Source};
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

impl SettingsFile {
    pub(super) fn read(path: &Path, overrides: &Overrides) -> Result<Self, ConfigError> {
        let path = path.to_owned();
        match std::fs::read_to_string(&path) {
            Ok(first_content) => Ok(Self { path, first_content, overrides: overrides.clone() }),
            Err(source) => Err(ConfigError::Read { path, source }),
        }
    }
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
    let table = match file {
        Some((path, content)) => parse_file(specs, path, content)?,
        None => Table::new(),
    };
    let mut problems = Vec::new();
    let mut settings = BTreeMap::new();
    for spec in specs {
        let setting = if let Some(text) = overrides.flags.get(spec.key) {
            RawSetting { text: text.clone(), source: Source::Flag }
        } else if let Some(text) = overrides.environment.get(spec.key) {
            RawSetting { text: text.clone(), source: Source::Environment }
        } else if let Some((path, _)) = file
            && let Some(value) = table.get(spec.key)
        {
            let source = Source::File(path.to_owned());
            let Some(text) = text_of(value) else {
                problems.push(Problem::new(spec.key, &format!("must be a plain value, not a table ({source})")));
                continue;
            };
            RawSetting { text, source }
        } else {
            RawSetting { text: (spec.default)(), source: Source::Default }
        };
        settings.insert(spec.key, setting);
    }
    if problems.is_empty() { Ok(RawSettings::new(settings)) } else { Err(ConfigError::Problems(problems)) }
}

/// Parses the TOML file, and rejects keys that aren't in `specs`.
fn parse_file(specs: &[&SettingSpec], path: &Path, content: &str) -> Result<Table, ConfigError> {
    let table: Table = toml::from_str(content).map_err(|source| ConfigError::Syntax { path: path.into(), source })?;
    let mut problems = Vec::new();
    for (key, value) in &table {
        if specs.iter().any(|spec| spec.key == key) {
            continue;
        }
        if value.is_table() {
            problems.push(Problem::Section { path: path.into(), name: key.clone() });
        } else {
            let similar_key = most_similar_key(specs, key);
            problems.push(Problem::UnknownKey { path: path.into(), key: key.clone(), similar_key });
        }
    }
    if problems.is_empty() { Ok(table) } else { Err(ConfigError::Problems(problems)) }
}

/// Returns the known key of which `unknown` is most likely a misspelling.
fn most_similar_key(specs: &[&SettingSpec], unknown: &str) -> Option<&'static str> {
    const MIN_SIMILARITY: f64 = 0.8;
    let unknown = unknown.replace('-', "_");
    let similarity = |key: &str| strsim::jaro_winkler(key, &unknown);
    let keys = specs.iter().map(|spec| spec.key);
    let best = keys.max_by(|left, right| similarity(left).total_cmp(&similarity(right)))?;
    (similarity(best) > MIN_SIMILARITY).then_some(best)
}

/// Converts a TOML value to the text that its flag would take. Returns `None` for tables and dates.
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

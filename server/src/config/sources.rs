//! Merges settings from all sources. Flags override environment variables, these override the TOML file, and that
//! overrides the defaults. All values are merged as text, so that one parser handles all sources.

use crate::config::raw::{RawSetting, RawSettings};
use crate::config::table::SettingSpec;
use crate::config::{ConfigError, Problem};
use figment::providers::{Format, Serialized, Toml};
use figment::value::{Dict, Map, Num, Value};
use figment::{Figment, Metadata, Profile, Provider};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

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

struct Layer<'a> {
    name: &'static str,
    values: &'a BTreeMap<String, String>,
}

impl Provider for Layer<'_> {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.name)
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        let dict = self.values.iter().map(|(key, text)| (key.clone(), Value::from(text.clone()))).collect();
        Ok(Map::from([(Profile::Default, dict)]))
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
    let defaults = specs.iter().map(|spec| (spec.key.to_owned(), (spec.default)())).collect();
    let mut figment = Figment::from(Layer { name: "default", values: &defaults });
    if let Some((path, content)) = file {
        let table = Toml::from_str::<Dict>(content)
            .map_err(|error| ConfigError::File { path: path.into(), reason: error.to_string() })?;
        reject_unknown_keys(specs, path, &table)?;
        figment = figment.merge(Serialized::defaults(table));
    }
    let figment = figment
        .merge(Layer { name: "environment", values: &overrides.environment })
        .merge(Layer { name: "flag", values: &overrides.flags });
    let mut problems = Vec::new();
    let mut settings = BTreeMap::new();
    for spec in specs {
        match find(&figment, spec, file.map(|(path, _)| path)) {
            Ok(setting) => drop(settings.insert(spec.key, setting)),
            Err(problem) => problems.push(problem),
        }
    }
    if problems.is_empty() { Ok(RawSettings::new(settings)) } else { Err(ConfigError::Problems(problems)) }
}

fn reject_unknown_keys(specs: &[&SettingSpec], path: &Path, table: &Dict) -> Result<(), ConfigError> {
    let unknown = |key: &&String| !specs.iter().any(|spec| spec.key == key.as_str());
    let problem = |key: &String| match &table[key] {
        Value::Dict(..) => Problem::section(path, key),
        _ => Problem::unknown_key(specs, path, key),
    };
    let problems: Vec<_> = table.keys().filter(unknown).map(problem).collect();
    if problems.is_empty() { Ok(()) } else { Err(ConfigError::Problems(problems)) }
}

fn find(figment: &Figment, spec: &SettingSpec, file: Option<&Path>) -> Result<RawSetting, Problem> {
    let found = figment.find_value(spec.key).map_err(|error| Problem::new(spec.key, &error.to_string()))?;
    let source = match figment.get_metadata(found.tag()).map(|metadata| metadata.name.as_ref()) {
        Some(name @ ("default" | "environment" | "flag")) => name.to_owned(),
        _ => file.map_or_else(|| "file".to_owned(), |path| format!("file {}", path.display())),
    };
    match text(&found) {
        Some(text) => Ok(RawSetting { text, source }),
        None => Err(Problem::new(spec.key, &format!("must be a plain value, not a table ({source})"))),
    }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(_, text) => Some(text.clone()),
        Value::Bool(_, value) => Some(value.to_string()),
        Value::Num(_, Num::F64(value)) => Some(value.to_string()),
        Value::Num(_, Num::F32(value)) => Some(value.to_string()),
        Value::Num(_, number) => {
            number.to_i128().map(|n| n.to_string()).or_else(|| number.to_u128().map(|n| n.to_string()))
        }
        Value::Char(_, value) => Some(value.to_string()),
        Value::Array(_, items) => items.iter().map(text).collect::<Option<Vec<_>>>().map(|items| items.join(",")),
        Value::Dict(..) | Value::Empty(..) => None,
    }
}

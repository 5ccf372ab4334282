//! Merges the sources of the settings. In order of precedence, they are flags, environment variables, the TOML file and
//! the defaults. Values are merged as text, so that one parser handles all sources.

use crate::config::raw::{RawSetting, RawSettings, Source};
use crate::config::table::SettingSpec;
use crate::config::{ConfigError, Problem};
use prefixd_net::{MAX_FILE_BYTES, read_text};
use std::collections::BTreeMap;
use std::fs::File;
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
    pub(crate) initial_content: String,
    pub(super) overrides: Overrides,
}

impl SettingsFile {
    pub(super) fn read(path: &Path, overrides: &Overrides) -> Result<Self, ConfigError> {
        let path = path.to_owned();
        match File::open(&path).and_then(|file| read_text(file, MAX_FILE_BYTES)) {
            Ok(initial_content) => Ok(Self { path, initial_content, overrides: overrides.clone() }),
            Err(source) => Err(ConfigError::Read { path, source }),
        }
    }

    pub(super) fn initial_text(&self) -> FileText<'_> {
        FileText { path: &self.path, content: &self.initial_content }
    }
}

/// One version of the TOML file.
#[derive(Copy, Clone)]
pub(super) struct FileText<'a> {
    pub(super) path: &'a Path,
    pub(super) content: &'a str,
}

/// Takes each setting from the source with the highest precedence. The values that it overrides aren't checked.
///
/// # Errors
/// A file that isn't TOML, unknown keys, and values that are tables or dates.
pub(super) fn merge(
    specs: &[&SettingSpec],
    overrides: &Overrides,
    file: Option<FileText<'_>>,
) -> Result<RawSettings, ConfigError> {
    let file = file.map(|file| parse_file(specs, file)).transpose()?;
    let mut problems = Vec::new();
    let mut settings = BTreeMap::new();
    for spec in specs {
        match merge_setting(spec, overrides, file.as_ref()) {
            Ok(setting) => _ = settings.insert(spec.key, setting),
            Err(problem) => problems.push(problem),
        }
    }
    if problems.is_empty() { Ok(RawSettings::new(settings)) } else { Err(ConfigError::Problems(problems)) }
}

fn merge_setting(
    spec: &SettingSpec,
    overrides: &Overrides,
    file: Option<&ParsedFile<'_>>,
) -> Result<RawSetting, Problem> {
    if let Some(text) = overrides.flags.get(spec.key) {
        return Ok(RawSetting { text: text.clone(), source: Source::Flag });
    }
    if let Some(text) = overrides.environment.get(spec.key) {
        return Ok(RawSetting { text: text.clone(), source: Source::Environment });
    }
    if let Some(file) = file
        && let Some(value) = file.table.get(spec.key)
    {
        let source = Source::File(file.path.to_owned());
        return match text_of(value) {
            Some(text) => Ok(RawSetting { text, source }),
            None => {
                Err(Problem::new(spec.key, &format!("must be a plain value; a date or a time needs quotes ({source})")))
            }
        };
    }
    Ok(RawSetting { text: (spec.default)(), source: Source::Default })
}

struct ParsedFile<'a> {
    path: &'a Path,
    table: Table,
}

/// Parses the TOML file, and rejects keys that aren't in `specs`.
fn parse_file<'a>(specs: &[&SettingSpec], file: FileText<'a>) -> Result<ParsedFile<'a>, ConfigError> {
    let FileText { path, content } = file;
    let table: Table = toml::from_str(content).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let line = 1 + content.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        ConfigError::Syntax { path: path.into(), line, message: error.message().to_owned() }
    })?;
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
    if problems.is_empty() { Ok(ParsedFile { path, table }) } else { Err(ConfigError::Problems(problems)) }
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

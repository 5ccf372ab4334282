//! Settings as text, before they are parsed. Each keeps its source for error messages and for `--check`.
//! The [tables](crate::config::table) declare which keys exist.

use crate::config::Problem;
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::path::PathBuf;

/// Where the value of a setting comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The table of settings.
    Default,
    /// The settings file with this path.
    File(PathBuf),
    /// An environment variable.
    Environment,
    /// The command line.
    Flag,
}

impl Display for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => formatter.write_str("default"),
            Self::File(path) => write!(formatter, "file {}", path.display()),
            Self::Environment => formatter.write_str("environment"),
            Self::Flag => formatter.write_str("flag"),
        }
    }
}

/// Text and source of one setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawSetting {
    /// The value as the user writes it. Flags and TOML have no null, so users write `""` to unset a setting.
    pub text: String,
    /// Where the value comes from.
    pub source: Source,
}

impl RawSetting {
    pub(super) fn text_if_set(&self) -> Option<&str> {
        (!self.text.is_empty()).then_some(self.text.as_str())
    }
}

/// Texts of the settings of all tables, by key.
#[derive(Clone, Debug)]
pub struct RawSettings(BTreeMap<&'static str, RawSetting>);

impl RawSettings {
    pub(super) fn new(settings: BTreeMap<&'static str, RawSetting>) -> Self {
        Self(settings)
    }

    /// Parses one setting. The error of `parse` must describe the expected value, as in [`crate::config::parse`].
    ///
    /// # Errors
    /// The value is invalid, or no table has the key.
    pub fn parse<T, E: Display>(&self, key: &str, parse: impl Fn(&str) -> Result<T, E>) -> Result<T, Problem> {
        let setting = self.0.get(key).ok_or_else(|| Problem::new(key, "is not a setting of this node"))?;
        parse(&setting.text).map_err(|expected| Problem::InvalidValue {
            key: key.to_owned(),
            given: setting.clone(),
            expected: expected.to_string(),
        })
    }

    /// Returns the text of one setting; `None` if it is unset, or if no table has the key.
    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.text_if_set()
    }

    /// True if no flag, environment variable or file gives the setting.
    pub(super) fn is_default(&self, key: &str) -> bool {
        self.get(key).is_none_or(|setting| setting.source == Source::Default)
    }

    /// Replaces one setting by its value in `other`.
    pub(super) fn copy_from(&mut self, other: &Self, key: &'static str) {
        if let Some(setting) = other.get(key) {
            self.0.insert(key, setting.clone());
        }
    }

    /// Returns one setting; `None` if no table has the key.
    pub fn get(&self, key: &str) -> Option<&RawSetting> {
        self.0.get(key)
    }
}

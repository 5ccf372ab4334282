//! Settings as text, before they are parsed. Each keeps its source for error messages and for `--check`.

use crate::config::Problem;
use crate::config::parse::Parsed;
use std::collections::BTreeMap;

/// Text and source of one setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawSetting {
    /// The value as text.
    pub text: String,
    /// "default", "flag", "environment" or "file …".
    pub source: String,
}

/// Texts of the settings of all tables, by key.
#[derive(Clone, Debug)]
pub struct RawSettings(BTreeMap<&'static str, RawSetting>);

impl RawSettings {
    /// Creates the settings from their texts.
    pub(super) fn new(settings: BTreeMap<&'static str, RawSetting>) -> Self {
        Self(settings)
    }

    /// Parses one setting.
    ///
    /// # Errors
    /// The value is invalid, or no table has the key.
    pub fn parse<T>(&self, key: &str, parse: impl Fn(&str) -> Parsed<T>) -> Result<T, Problem> {
        let setting = self.0.get(key).ok_or_else(|| Problem::new(key, "is not a setting of this node"))?;
        parse(&setting.text).map_err(|expected| Problem::invalid(key, setting, &expected))
    }

    /// Returns the text of one setting, which is empty if the setting is unset.
    pub(super) fn text(&self, key: &str) -> &str {
        self.get(key).map_or("", |setting| &setting.text)
    }

    /// True if no source has the setting.
    pub(super) fn is_default(&self, key: &str) -> bool {
        self.get(key).is_none_or(|setting| setting.source == "default")
    }

    /// Replaces one setting by its value in `other`.
    pub(super) fn copy_from(&mut self, other: &Self, key: &'static str) {
        if let Some(setting) = other.get(key) {
            self.0.insert(key, setting.clone());
        }
    }

    /// Returns one setting.
    pub fn get(&self, key: &str) -> Option<&RawSetting> {
        self.0.get(key)
    }
}

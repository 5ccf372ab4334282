//! Tables of settings. Each part of a node declares its settings with [`settings_table`].

use crate::config::Problem;
use crate::config::raw::RawSettings;

/// When a running node applies a new value of a setting.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Reloading {
    /// At the next reload.
    Always,
    /// At the next reload, but only an explicit empty value unsets the setting. This protects a setting that requests
    /// depend on from a half-written file, which can be valid TOML.
    UnsetExplicitly,
    /// At the next reload, if the old and the new value are both set. A reload can thus replace a certificate or a
    /// token file, but never turns TLS or authentication on or off.
    WhileSet,
    /// Only after a restart.
    Never,
}

impl Reloading {
    /// True if a reload may replace the text `old` by `new`. An unset setting has no text.
    pub(super) fn allows(self, old: Option<&str>, new: Option<&str>) -> bool {
        match self {
            Self::Always | Self::UnsetExplicitly => true,
            Self::WhileSet => old.is_some() && new.is_some(),
            Self::Never => false,
        }
    }
}

/// Description of one setting.
#[derive(Copy, Clone, Debug)]
pub struct SettingSpec {
    /// The key in the TOML file.
    pub key: &'static str,
    /// The heading in the help text.
    pub group: &'static str,
    /// Returns the default value as text; empty for an optional setting.
    pub default: fn() -> String,
    /// Checks that the value of this setting can be parsed.
    pub check: fn(&RawSettings) -> Result<(), Problem>,
    /// The help text.
    pub help: &'static str,
    /// When a running node applies a new value.
    pub reloading: Reloading,
    /// The Rust type of the value, as written in the table. It only determines the syntax of the flag.
    pub type_name: &'static str,
}

impl SettingSpec {
    /// The long flag without the leading `--`.
    pub fn flag(&self) -> String {
        flag_of(self.key)
    }

    /// The environment variable.
    pub fn variable(&self) -> String {
        format!("PREFIXD_{}", self.key.to_ascii_uppercase())
    }

    /// The default value as text; `None` if the setting is unset by default.
    pub(super) fn default_text(&self) -> Option<String> {
        Some((self.default)()).filter(|text| !text.is_empty())
    }

    /// True for booleans, whose flag needs no value.
    pub(super) fn is_switch(&self) -> bool {
        self.type_name == "bool"
    }

    /// The placeholder for the value in the help text.
    pub(super) fn value_name(&self) -> &'static str {
        for (suffix, name) in [("_addr", "HOST:PORT"), ("_dir", "DIR"), ("_bytes", "SIZE")] {
            if self.key.ends_with(suffix) {
                return name;
            }
        }
        let inner_type = self.type_name.trim_start_matches("Option").trim_matches(['<', '>', ' ']);
        match inner_type {
            "bool" => "BOOL",
            "u64" => "N",
            "Duration" => "DURATION",
            "PathBuf" => "FILE",
            _ => "VALUE",
        }
    }
}

/// Returns the long flag for a key, without the leading `--`.
pub fn flag_of(key: &str) -> String {
    key.replace('_', "-")
}

/// Declares a struct with the values of settings, and a constant with their [`SettingSpec`]s.
///
/// Settings are listed in groups, each under its heading. A setting has its help text as a doc comment, and then
/// `key: Type = default, parser;`. A variant of [`Reloading`] may follow the parser, and the default is `Never`.
#[macro_export]
macro_rules! settings_table {
    (@reloading) => { $crate::config::table::Reloading::Never };
    (@reloading $variant:ident) => { $crate::config::table::Reloading::$variant };
    (
        $(#[doc = $struct_doc:literal])+ pub struct $name:ident;
        $(#[doc = $specs_doc:literal])+ pub const $specs:ident;
        $($group:literal {
            $($(#[doc = $help:literal])+ $key:ident: $type:ty = $default:expr, $parse:expr $(, $reloading:ident)?;)*
        })*
    ) => {
        $(#[doc = $struct_doc])+
        #[derive(Clone, Debug)]
        pub struct $name {
            $($($(#[doc = $help])+ pub $key: $type,)*)*
        }

        $(#[doc = $specs_doc])+
        pub const $specs: &[$crate::config::table::SettingSpec] = &[$($($crate::config::table::SettingSpec {
            key: stringify!($key),
            group: $group,
            default: || $default.to_string(),
            check: |raw| raw.parse(stringify!($key), $parse).map(drop),
            help: concat!($($help),+).trim_ascii(),
            reloading: $crate::config::table::settings_table!(@reloading $($reloading)?),
            type_name: stringify!($type),
        },)*)*];

        impl $name {
            /// Parses every setting of this table.
            ///
            /// # Errors
            /// The first value that can't be parsed.
            pub fn parse(raw: &$crate::config::raw::RawSettings) -> Result<Self, $crate::config::Problem> {
                Ok(Self { $($($key: raw.parse(stringify!($key), $parse)?,)*)* })
            }
        }
    };
}
pub use settings_table;

//! The settings of an [extension](crate::extension), such as the router. They are merged, validated and reloaded
//! together with the settings of the index service.

use crate::config::Problem;
use crate::config::raw::RawSettings;
use crate::config::settings::{PortSetting, Settings};
use crate::config::table::SettingSpec;
use prefixd_net::FlagFile;
use std::time::Duration;

/// The table of an extension's settings, and their rules. Unless one of them is given, only its chooser runs.
#[derive(Debug)]
pub struct ExtensionSettings {
    /// The settings, in the order of the help text. See [`crate::settings_table`].
    pub specs: &'static [SettingSpec],
    /// Keys of the settings that the chooser applies by itself, and that don't start the rest of the extension.
    pub passive_keys: &'static [&'static str],
    /// Checks the extension's values, each of which is valid on its own, against each other and against the settings
    /// of the index service. Returns all violated rules as the error.
    pub validate: fn(&RawSettings, &Settings) -> Result<Requirements, Vec<Problem>>,
}

/// What an extension needs of its node, given its settings.
#[derive(Clone, Debug, Default)]
pub struct Requirements {
    /// Ports to bind and to pass on in an upgrade.
    pub ports: Vec<PortSetting>,
    /// Flags of the files with API keys, such as `engine-key-file`. The node reloads these files when they change.
    pub key_flags: &'static [&'static str],
    /// Files that the extension will write.
    pub output_files: Vec<FlagFile>,
    /// Default of `--stop-timeout`, if the extension needs more time to stop than the index service.
    pub stop_timeout: Option<Duration>,
    /// True if a stopping node must be unready for a while before it closes its ports, so that gateways notice.
    pub needs_stop_notice: bool,
    /// True if the extension serves clients that a single node must keep serving after its disk has failed.
    pub outlives_disk: bool,
}

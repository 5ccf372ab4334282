//! The settings of the router. Unless one of them is given, the router only answers Choose. To add a setting, see
//! `table`; rules between settings are in `validate`.

mod parse;
mod table;
#[cfg(test)]
mod tests;
mod validate;

use prefixd_server::config::extension::ExtensionSettings;
pub use table::RouterSettings;
pub(crate) use validate::ENGINE_KEY_FLAG;

/// The router's settings, for the configuration of a node.
pub static SETTINGS: ExtensionSettings = ExtensionSettings {
    specs: table::SPECS,
    passive_keys: &["access_log", "record_trace"],
    validate: validate::validate,
};

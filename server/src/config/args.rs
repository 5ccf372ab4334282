//! Command-line flags of `prefixd serve`, generated from the table of settings. The help text shows the defaults;
//! [`crate::config::sources`] applies them.

use crate::config::extension::ExtensionSettings;
use crate::config::settings::SPECS;
use crate::config::sources::Overrides;
use crate::config::table::SettingSpec;
use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use std::path::PathBuf;

/// Parsed command line of `prefixd serve`.
#[derive(Clone, Debug, Default)]
pub struct ServeArgs {
    /// The TOML file.
    pub config: Option<PathBuf>,
    /// Print the configuration instead of serving.
    pub check: bool,
    /// Settings from flags and environment variables.
    pub overrides: Overrides,
    /// The settings that the node has besides those of the index service.
    pub extension: Option<&'static ExtensionSettings>,
}

impl ServeArgs {
    /// Adds the flags of all settings to a command. `-h` lists only the first group of each table.
    pub fn add_flags(mut command: Command, extension: Option<&'static ExtensionSettings>) -> Command {
        let config = Arg::new("config").long("config").value_name("FILE").value_parser(value_parser!(PathBuf)).help(
            "Read settings from this TOML file, which is reloaded when it changes and on SIGHUP. Keys are flag names \
             with underscores [env: PREFIXD_CONFIG=]",
        );
        let check = Arg::new("check")
            .long("check")
            .action(ArgAction::SetTrue)
            .help("Validate the configuration, print it with the source of each value, and exit");
        for table in tables(extension) {
            for spec in table {
                let is_in_first_group = spec.group == table[0].group;
                command = command.arg(argument(spec).hide_short_help(!is_in_first_group));
            }
        }
        command.arg(config).arg(check).after_help("Run `prefixd serve --help` for more settings.")
    }

    /// Reads the flags that [`Self::add_flags`] has added.
    pub fn from_matches(matches: &ArgMatches, extension: Option<&'static ExtensionSettings>) -> Self {
        let mut overrides = Overrides::default();
        for spec in all_specs(extension) {
            if let Some(text) = matches.get_one::<String>(spec.key) {
                overrides.flags.insert(spec.key.into(), text.clone());
            }
        }
        let config = matches.get_one::<PathBuf>("config").cloned();
        Self { config, check: matches.get_flag("check"), overrides, extension }
    }

    /// Adds the settings in environment variables. Unknown PREFIXD_… variables are ignored: Kubernetes sets some for a
    /// Service named `prefixd`.
    pub fn with_environment(mut self, variable: impl Fn(&str) -> Option<String>) -> Self {
        self.config = self.config.or_else(|| variable("PREFIXD_CONFIG").map(PathBuf::from));
        for spec in all_specs(self.extension) {
            if let Some(text) = variable(&spec.variable()) {
                self.overrides.environment.insert(spec.key.into(), text);
            }
        }
        self
    }
}

fn tables(extension: Option<&'static ExtensionSettings>) -> impl Iterator<Item = &'static [SettingSpec]> {
    [SPECS].into_iter().chain(extension.map(|extension| extension.specs))
}

/// Returns the settings of the index service, and then those of the extension.
pub(super) fn all_specs(extension: Option<&'static ExtensionSettings>) -> Vec<&'static SettingSpec> {
    tables(extension).flatten().collect()
}

/// Builds the flag of a setting.
fn argument(spec: &SettingSpec) -> Arg {
    let default = spec.default_text().map(|text| format!(" [default: {text}]")).unwrap_or_default();
    let first_sentence = spec.help.split_once(". ").map_or(spec.help, |(first, _)| first);
    let summary = first_sentence.trim_end_matches('.');
    let argument = Arg::new(spec.key)
        .long(spec.flag())
        .value_name(spec.value_name())
        .help_heading(spec.group)
        .help(format!("{summary}{default}"))
        .long_help(format!("{}{default} [env: {}=]", spec.help, spec.variable()));
    if spec.is_switch() {
        let values = PossibleValuesParser::new(["true", "false"]);
        return argument.num_args(0..=1).default_missing_value("true").value_parser(values).hide_possible_values(true);
    }
    // A value may be a negative number.
    argument.allow_hyphen_values(true)
}

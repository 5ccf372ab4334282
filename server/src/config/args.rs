//! Command-line flags of `prefixd serve`, generated from the table of settings. The help text shows the defaults;
//! [`crate::config::sources`] applies them.

use crate::config::settings::{SPECS, SettingSpec};
use crate::config::sources::Overrides;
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
}

impl clap::Args for ServeArgs {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new("config").long("config").value_name("FILE").value_parser(value_parser!(PathBuf)).help(
            "Read settings from this TOML file, which is reloaded when it changes and on SIGHUP. Keys are flag names \
             with underscores [env: PREFIXD_CONFIG=]",
        );
        let check = Arg::new("check")
            .long("check")
            .action(ArgAction::SetTrue)
            .help("Validate the configuration, print it with the source of each value, and exit");
        let command = SPECS.iter().fold(command, |command, spec| command.arg(argument(spec)));
        command.arg(config).arg(check).after_help("Run `prefixd serve --help` for more settings.")
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.config = matches.get_one::<PathBuf>("config").cloned();
        self.check = matches.get_flag("check");
        for spec in SPECS {
            if let Some(text) = matches.get_one::<String>(spec.key) {
                self.overrides.flags.insert(spec.key.into(), text.clone());
            }
        }
        Ok(())
    }
}

impl ServeArgs {
    /// Adds the settings in environment variables. Unknown PREFIXD_… variables are ignored: Kubernetes sets some for a
    /// service of that name.
    pub fn with_environment(mut self, variable: impl Fn(&str) -> Option<String>) -> Self {
        self.config = self.config.or_else(|| variable("PREFIXD_CONFIG").map(PathBuf::from));
        for spec in SPECS {
            if let Some(text) = variable(&spec.variable()) {
                self.overrides.environment.insert(spec.key.into(), text);
            }
        }
        self
    }
}

/// The flag of a setting. `-h` lists only the first group.
fn argument(spec: &SettingSpec) -> Arg {
    let default = if (spec.default)().is_empty() { String::new() } else { format!(" [default: {}]", (spec.default)()) };
    let summary = spec.help.split_once(". ").map_or(spec.help, |(first, _)| first).trim_end_matches('.');
    let argument = Arg::new(spec.key)
        .long(spec.flag())
        .value_name(spec.value_name())
        .help_heading(spec.group)
        .hide_short_help(spec.group != SPECS[0].group)
        .help(format!("{summary}{default}"))
        .long_help(format!("{}{default} [env: {}=]", spec.help, spec.variable()));
    if spec.is_switch() {
        let values = PossibleValuesParser::new(["true", "false"]);
        return argument.num_args(0..=1).default_missing_value("true").value_parser(values).hide_possible_values(true);
    }
    argument.allow_hyphen_values(true)
}

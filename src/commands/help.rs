//! The layout of `prefixd --help`. clap lists all subcommands under one heading, so a template groups them by task.

use crate::commands::Command;
use clap::Subcommand;

/// The headings of the help text, each with the names of its subcommands.
pub const GROUPS: [(&str, &[&str]); 7] = [
    ("Service commands", &["serve", "sidecar"]),
    ("Index commands", &["lookup", "report"]),
    ("Administration commands", &["top", "doctor", "ctl"]),
    ("Disaster recovery commands", &["backup", "restore", "recover"]),
    ("Evaluation commands", &["demo", "replay", "bench"]),
    ("Development commands", &["dev", "simulated-engine"]),
    ("Other commands", &["generate"]),
];

/// Returns the help template of the top-level command.
pub(super) fn template() -> String {
    let prefixd = Command::augment_subcommands(clap::Command::new("prefixd"));
    let header = prefixd.get_styles().get_header();
    let literal = prefixd.get_styles().get_literal();
    let width = prefixd.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = prefixd.find_subcommand(name).and_then(clap::Command::get_about).cloned().unwrap_or_default();
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}\n");
    template + "\nRun `prefixd COMMAND --help` for the flags of a command.\n"
}

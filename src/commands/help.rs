//! The layout of `prefixd --help` and `prefixd ctl --help`. clap lists all subcommands under one heading, so a template
//! groups them by task.

use clap::Subcommand;

/// The headings of a help text, each with the names of its subcommands.
pub type Groups = &'static [(&'static str, &'static [&'static str])];

/// The groups of `prefixd --help`.
pub const GROUPS: Groups = &[
    ("Service commands", &["serve", "sidecar"]),
    ("Index commands", &["lookup", "report"]),
    ("Administration commands", &["top", "doctor", "ctl"]),
    ("Disaster recovery commands", &["backup", "restore", "recover"]),
    ("Evaluation commands", &["demo", "replay", "bench"]),
    ("Development commands", &["dev", "simulated-engine"]),
    ("Other commands", &["generate"]),
];

/// The groups of `prefixd ctl --help`.
pub const CTL_GROUPS: Groups = &[
    ("Cluster commands", &["status", "member", "transfer-leader", "digest"]),
    ("Index commands", &["replicas", "entries", "clear", "sweep"]),
    ("Tenant commands", &["tenant", "policy", "template"]),
    ("Disaster recovery commands", &["backup", "restore", "recover"]),
    ("Router commands", &["engine", "request", "compare"]),
];

/// Returns the help template of a command with the subcommands `S`. `name` is the command as the user types it.
pub(super) fn template<S: Subcommand>(name: &'static str, groups: Groups) -> String {
    let parent = S::augment_subcommands(clap::Command::new(name));
    let header = parent.get_styles().get_header();
    let literal = parent.get_styles().get_literal();
    let width = parent.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, commands) in groups {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in *commands {
            let about = parent.find_subcommand(command).and_then(clap::Command::get_about).cloned().unwrap_or_default();
            template += &format!("  {literal}{command:<width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}\n");
    template + &format!("\nRun `{name} COMMAND --help` for the flags of a command.\n")
}

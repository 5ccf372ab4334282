//! `prefixd generate`: writes shell completions and man pages, for packages.

use crate::commands::Cli;
use anyhow::{Context, Result};
use clap::{CommandFactory, Subcommand};
use clap_complete::Shell;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

/// Subcommands of `prefixd generate`.
#[derive(Debug, Subcommand)]
pub enum Generate {
    /// Print a shell completion script
    ///
    /// To enable completions in bash, run `source <(prefixd generate completions bash)`.
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Write a man page for each command
    Man {
        /// Existing directory to write the pages to
        folder: PathBuf,
    },
}

/// Runs the subcommand.
pub(super) fn run(generate: &Generate) -> Result<ExitCode> {
    let mut prefixd = Cli::command();
    match generate {
        Generate::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut prefixd, "prefixd", &mut script);
            // A closed pipe, as with `| head`, is not an error.
            _ = io::Write::write_all(&mut io::stdout(), &script);
        }
        Generate::Man { folder } => {
            clap_mangen::generate_to(prefixd, folder).with_context(|| folder.display().to_string())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_a_man_page_for_each_command() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(run(&Generate::Man { folder: folder.path().to_owned() }).unwrap(), ExitCode::SUCCESS);
        for page in ["prefixd.1", "prefixd-serve.1", "prefixd-ctl-status.1"] {
            let text = std::fs::read_to_string(folder.path().join(page)).unwrap();
            assert!(text.contains(".SH NAME"), "{page}");
        }
    }
}

//! A node *refuses* a data directory that may have lost acknowledged data. [`move_aside`] renames such a directory, and
//! [`RejoinHelp`] tells an operator how to do so. Every error that refuses a directory ends with these instructions.

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// Suffix of the name to which the data directory is moved.
const REFUSED_SUFFIX: &str = ".refused";

/// First words of [`RejoinHelp`].
const HELP_START: &str = "Acknowledged data may be lost";

/// Prints how to replace a refused data directory: the command to run, and the flag to start the node with.
/// Formatting accesses the file system, in order to suggest an unused name.
#[derive(Copy, Clone, Debug)]
pub struct RejoinHelp<'a>(pub &'a Path);

impl RejoinHelp<'_> {
    /// Returns an error message without these instructions, for a node that has no cluster to rejoin. It works on
    /// text because several error types embed the instructions in their messages.
    pub fn strip(message: &str) -> &str {
        match message.split_once(HELP_START) {
            Some((problem, _)) => problem.trim_end_matches(['.', ' ']),
            None => message,
        }
    }
}

impl fmt::Display for RejoinHelp<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The relative path will do if the working directory is unknown.
        let path = absolute_without_trailing_slash(self.0).unwrap_or_else(|_| self.0.to_owned());
        let dir = path.display().to_string();
        write!(f, "{HELP_START}, so this node must rejoin as a new member: stop it, ")?;
        if path.exists() {
            let target = unused_name(&dir);
            let from = shell_quote(&dir);
            let to = shell_quote(&target);
            write!(f, "run `mv {from} {to}` (or empty the volume that is mounted there), ")?;
        }
        f.write_str(
            "and start it with its usual flags and --bootstrap=never. If it has no peers, restore a backup, or start \
             it without that flag",
        )
    }
}

/// Moves a refused data directory to `DIR.refused`, and returns that path. Unlike the instructions, it tries no other
/// name, so copies can't pile up without an operator.
///
/// # Errors
/// A directory was moved aside before, or the path is a mount point.
pub fn move_aside(data_dir: &Path) -> io::Result<PathBuf> {
    let mut target = absolute_without_trailing_slash(data_dir)?.into_os_string();
    target.push(REFUSED_SUFFIX);
    let target = PathBuf::from(target);
    if target.exists() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{} exists", target.display())));
    }
    std::fs::rename(data_dir, &target)?;
    Ok(target)
}

fn absolute_without_trailing_slash(dir: &Path) -> io::Result<PathBuf> {
    Ok(std::path::absolute(dir)?.components().collect())
}

/// Returns the first of `DIR.refused`, `DIR.refused-2` and so on that doesn't exist.
fn unused_name(dir: &str) -> String {
    let mut name = format!("{dir}{REFUSED_SUFFIX}");
    let mut number = 1;
    while Path::new(&name).exists() {
        number += 1;
        name = format!("{dir}{REFUSED_SUFFIX}-{number}");
    }
    name
}

/// Quotes a word for a POSIX shell if it needs it.
fn shell_quote(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+=:,@".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return Cow::Borrowed(word);
    }
    Cow::Owned(format!("'{}'", word.replace('\'', r"'\''")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Runs the command between the backticks.
    fn run_printed_command(message: &str) {
        let command = message.split('`').nth(1).unwrap();
        assert!(Command::new("sh").args(["-c", command]).status().unwrap().success(), "{command}");
    }

    #[test]
    fn a_path_with_a_trailing_slash_is_moved_aside() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data/");
        std::fs::create_dir(&dir).unwrap();
        assert_eq!(move_aside(&dir).unwrap(), root.path().join("data.refused"));
    }

    #[test]
    fn the_printed_command_moves_the_directory() {
        let root = tempfile::tempdir().unwrap();
        for name in ["data", "it's a disk", "a\"b$c"] {
            let dir = root.path().join(name);
            std::fs::create_dir(&dir).unwrap();
            run_printed_command(&RejoinHelp(&dir).to_string());
            assert!(!dir.exists(), "{name}");
            assert!(root.path().join(format!("{name}.refused")).exists(), "{name}");
            std::fs::create_dir(&dir).unwrap();
            run_printed_command(&RejoinHelp(&dir).to_string());
            assert!(!dir.exists(), "{name}");
            assert!(root.path().join(format!("{name}.refused-2")).exists(), "{name}");
        }
    }
}

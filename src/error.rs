//! Errors of commands. A command returns an [`anyhow::Error`], and [`exit_code`] prints it.

use prefixd_net::log_writer::STDERR;
use std::fmt::Display;
use std::process::ExitCode;

/// Error in the flags of a command, or in a file that they name.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UsageError(String);

/// Creates the error for invalid flags. The process exits with code 2.
pub(crate) fn usage(error: impl Display) -> anyhow::Error {
    UsageError(error.to_string()).into()
}

/// Prints the error of a command, if it has one, and returns the exit code: 2 for invalid flags, 1 for other errors.
pub(crate) fn exit_code(command: &str, result: anyhow::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        STDERR.send(format!("prefixd {command}: {error}\n"));
        if error.is::<UsageError>() { ExitCode::from(2) } else { ExitCode::FAILURE }
    })
}

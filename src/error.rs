//! Errors of commands. A command returns an [`anyhow::Error`], and [`exit_code`] prints it.

use prefixd_net::error_chain;
use prefixd_net::log_writer::STDERR;
use std::error::Error;
use std::process::ExitCode;

/// Error in the flags of a command, or in a file that they name.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct UsageError(Box<dyn Error + Send + Sync>);

/// Marks an error or a message as caused by invalid flags, so that the process exits with code 2.
pub(crate) fn usage(error: impl Into<Box<dyn Error + Send + Sync>>) -> anyhow::Error {
    UsageError(error.into()).into()
}

/// Prints the error of a command with all its causes. Returns the exit code: 2 for invalid flags, 1 for other errors.
pub(crate) fn exit_code(command: &str, result: anyhow::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        STDERR.send(format!("prefixd {command}: {}\n", error_chain(&*error)));
        if error.is::<UsageError>() { ExitCode::from(2) } else { ExitCode::FAILURE }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_usage_error_keeps_its_causes() {
        let error = usage(anyhow::anyhow!("no such file").context("--engine-key-file k"));
        assert!(error.is::<UsageError>());
        assert_eq!(error_chain(&*error), "--engine-key-file k: no such file");
    }

    #[test]
    fn only_invalid_flags_exit_with_2() {
        assert_eq!(exit_code("test", Err(usage("invalid flag").context("with a context"))), ExitCode::from(2));
        assert_eq!(exit_code("test", Err(anyhow::anyhow!("another error"))), ExitCode::FAILURE);
        assert_eq!(exit_code("test", Ok(ExitCode::FAILURE)), ExitCode::FAILURE);
    }
}

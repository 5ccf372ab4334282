//! One node or engine as a child process: starts it, prefixes its output with its name, and stops it.

use crate::commands::dev::PARENT_VARIABLE;
use crate::print;
use rustix::process::{Pid, Signal, kill_process};
use std::fmt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

/// Maximum length of an output line; longer ones are split.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// Longest wait for the rest of a child's output after its end. A process that it started may hold the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Tells some children to stop.
#[derive(Clone)]
pub struct StopSignal {
    stop: CancellationToken,
    kill: CancellationToken,
    timeout: Duration,
}

/// A running process.
pub struct Child {
    process: tokio::process::Child,
    pid: Option<Pid>,
    output: tokio::task::JoinHandle<()>,
}

/// End of a child.
#[derive(Debug)]
pub enum ExitReason {
    /// The process exited, by itself or after SIGTERM.
    Exited(ExitStatus),
    /// The process was killed, after a timeout or on request.
    Killed,
    /// The status of the process can't be read.
    Unknown(io::Error),
}

impl StopSignal {
    /// Creates a signal that isn't set. `timeout` is the time between SIGTERM and SIGKILL.
    pub fn new(timeout: Duration) -> Self {
        Self { stop: CancellationToken::new(), kill: CancellationToken::new(), timeout }
    }

    /// Stops the children gracefully.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Kills the children.
    pub fn kill(&self) {
        self.stop.cancel();
        self.kill.cancel();
    }
}

impl Child {
    /// Starts a process in a process group of its own, so that Ctrl-C on the terminal doesn't reach it directly.
    /// Its output goes to `log`, or else is printed.
    pub fn start(executable: &Path, name: &str, arguments: &[String], log: Option<&File>) -> io::Result<Self> {
        let output = || log.map_or_else(|| Ok(Stdio::piped()), |log| log.try_clone().map(Stdio::from));
        let mut process = Command::new(executable)
            .args(arguments)
            .env(PARENT_VARIABLE, std::process::id().to_string())
            .env_remove("PREFIXD_ADDR_FILE")
            .stdin(Stdio::null())
            .stdout(output()?)
            .stderr(output()?)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let pid = process.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let stdout = process.stdout.take();
        let stderr = process.stderr.take();
        let name = name.to_owned();
        let output = tokio::spawn(async move {
            tokio::join!(print_output(&name, stdout), print_output(&name, stderr));
        });
        Ok(Self { process, pid, output })
    }

    /// Waits until the process has ended, and stops it when the signal is set. Its output is printed by then.
    pub async fn wait(mut self, signal: &StopSignal) -> ExitReason {
        let reason = tokio::select! {
            status = self.process.wait() => status.map_or_else(ExitReason::Unknown, ExitReason::Exited),
            () = signal.stop.cancelled() => self.stop(signal).await,
        };
        let _ = tokio::time::timeout(OUTPUT_TIMEOUT, self.output).await;
        reason
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub async fn kill(mut self) {
        // Fails only if it has ended.
        _ = self.process.kill().await;
    }

    async fn stop(&mut self, signal: &StopSignal) -> ExitReason {
        // The process hasn't been reaped, so that the id is still its own. An error means that it has ended.
        let _ = self.pid.map(|pid| kill_process(pid, Signal::TERM));
        tokio::select! {
            status = self.process.wait() => return status.map_or_else(ExitReason::Unknown, ExitReason::Exited),
            () = tokio::time::sleep(signal.timeout) => {}
            () = signal.kill.cancelled() => {}
        }
        match self.process.kill().await {
            Ok(()) => ExitReason::Killed,
            Err(error) => ExitReason::Unknown(error),
        }
    }
}

impl ExitReason {
    /// True if the process exited with code 0.
    pub fn is_success(&self) -> bool {
        matches!(self, Self::Exited(status) if status.success())
    }
}

impl fmt::Display for ExitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(status) => write!(f, "exited ({status})"),
            Self::Killed => write!(f, "was killed, because it didn't stop in time"),
            Self::Unknown(error) => write!(f, "ended with an unknown status: {error}"),
        }
    }
}

/// Prints each line with the name of the node in front.
async fn print_output(name: &str, output: Option<impl AsyncRead + Unpin>) {
    let Some(output) = output else { return };
    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    loop {
        line.clear();
        match (&mut output).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await {
            Ok(read_bytes) if read_bytes > 0 => {
                print::line(&format!("{name} | {}", String::from_utf8_lossy(&line).trim_end()));
            }
            _ => return,
        }
    }
}

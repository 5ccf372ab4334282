//! `prefixd ctl backup`: saves a backup of a node's state to a file. The backup is written to FILE.partial, synced, read
//! back and verified, and only then renamed to FILE. A backup to standard output is verified as it passes.

use crate::commands::backup::{summary, to_json};
use crate::commands::ctl::Args;
use crate::error::usage;
use crate::print;
use anyhow::{Context, Result, bail, ensure};
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressStyle};
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{BackupPart, BackupRequest, StatusRequest};
use prefixd_proto::call_failure::{ServerPort, describe_error};
use prefixd_raft::UNKNOWN_STALE_MS;
use prefixd_raft::backup::{self, Contents};
use prefixd_server::advice::findings::BEHIND_MS;
use prefixd_server::time_format::duration;
use prefixd_storage::atomic_file::sync_dir;
use prefixd_storage::file_lock::open_locked;
use std::fs::File;
use std::io::{self, BufRead, Cursor, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::Streaming;
use tonic::transport::Channel;

/// Flags of `prefixd ctl backup`.
#[derive(Debug, clap::Args)]
pub(super) struct Backup {
    /// File to write, or - for standard output; a file is named FILE.partial until the backup is complete
    file: PathBuf,
    /// Replace FILE if it exists
    #[arg(long)]
    force: bool,
}

impl Backup {
    fn is_stdout(&self) -> bool {
        self.file.as_os_str() == "-"
    }

    /// Checks that no file would be overwritten without --force, and that no terminal would get the backup.
    pub(super) fn check_file(&self) -> Result<()> {
        if self.is_stdout() {
            let advice = "standard output is a terminal: redirect it, and don't pass -t to kubectl exec";
            return if io::stdout().is_terminal() { Err(usage(advice)) } else { Ok(()) };
        }
        let exists = self.file.try_exists().with_context(|| self.file.display().to_string())?;
        ensure!(self.force || !exists, "{} exists; use another name, or --force to replace it", self.file.display());
        Ok(())
    }
}

/// Saves the backup and prints a summary.
pub(super) async fn run(args: &Args, backup: &Backup, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    warn_if_stale(args, &mut node).await?;
    if backup.is_stdout() {
        return write_to_stdout(args, node).await;
    }
    let mut name = backup.file.clone().into_os_string();
    name.push(".partial");
    let partial = PathBuf::from(name);
    let file = open_partial(&partial).with_context(|| partial.display().to_string())?;
    let saved = match receive(args, node, &file, &partial).await {
        Ok(()) => verify_and_rename(backup, partial.clone(), file).await,
        Err(error) => Err(error),
    };
    match saved {
        Ok(contents) => {
            print::line(&if args.json { to_json(&backup.file, &contents) } else { summary(&backup.file, &contents) });
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => {
            let _ = std::fs::remove_file(&partial);
            Err(error)
        }
    }
}

/// Warns if the node may lack recent changes. The backup is still taken, because no other node may be left.
async fn warn_if_stale(args: &Args, node: &mut AdminClient<Channel>) -> Result<()> {
    let status = node.status(args.request(StatusRequest {})).await?.into_inner();
    let age = match status.stale_ms {
        ..BEHIND_MS => return Ok(()),
        UNKNOWN_STALE_MS.. => "of unknown age".to_owned(),
        stale_ms => format!("up to {} old", duration(stale_ms * 1_000)),
    };
    let name = status.node_name;
    writeln!(io::stderr(), "warning: {name} is stale, so this backup is {age}; back up the leader if there is one")?;
    Ok(())
}

/// Opens and locks the partial file.
fn open_partial(partial: &Path) -> Result<File> {
    let file = match open_locked(partial, File::options().read(true).create(true)) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => bail!("in use by another backup"),
        opened => opened?,
    };
    file.set_len(0)?;
    Ok(file)
}

/// The bytes of a backup as a node sends them. Whatever is read is also written to `copy`. Blocking.
struct Download<W> {
    parts: Streaming<BackupPart>,
    part: Cursor<Vec<u8>>,
    copy: W,
    timeout: Duration,
    bar: ProgressBar,
}

impl<W> Download<W> {
    async fn start(args: &Args, mut node: AdminClient<Channel>, copy: W) -> Result<Self> {
        let parts = node.backup(BackupRequest {}).await?.into_inner();
        let bar = ProgressBar::new_spinner().with_style(ProgressStyle::with_template("{spinner} {msg}")?);
        Ok(Self { parts, part: Cursor::default(), copy, timeout: args.timeout, bar })
    }
}

impl<W: Write> Read for Download<W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.part.fill_buf()?.is_empty() {
            let next = Handle::current().block_on(tokio::time::timeout(self.timeout, self.parts.message()));
            let next = next.map_err(|_| io::Error::other(format!("the node sent no data for {:?}", self.timeout)))?;
            let Some(part) = next.map_err(|status| io::Error::other(describe_error(&status, ServerPort::Node)))? else {
                return Ok(0);
            };
            self.copy.write_all(&part.data)?;
            self.copy.flush()?;
            self.bar.inc(part.data.len() as u64);
            self.bar.set_message(progress_message(&part, self.bar.position()));
            self.part = Cursor::new(part.data);
        }
        self.part.read(buffer)
    }
}

fn progress_message(part: &BackupPart, received_bytes: u64) -> String {
    let entries = HumanCount(part.walked_entries);
    if part.is_waiting {
        format!("waiting for the node's snapshot, which has read {entries} entries")
    } else if part.data.is_empty() {
        format!("the node has read {entries} entries")
    } else {
        format!("received {}", HumanBytes(received_bytes))
    }
}

async fn receive(args: &Args, node: AdminClient<Channel>, file: &File, partial: &Path) -> Result<()> {
    let mut download = Download::start(args, node, file.try_clone()?).await?;
    let received = tokio::task::spawn_blocking(move || io::copy(&mut download, &mut io::sink())).await?;
    received.map(drop).with_context(|| partial.display().to_string())
}

/// Writes the backup to standard output, and its summary to standard error.
async fn write_to_stdout(args: &Args, node: AdminClient<Channel>) -> Result<ExitCode> {
    let name = Path::new("standard output");
    let download = Download::start(args, node, io::stdout()).await?;
    let contents = tokio::task::spawn_blocking(move || backup::verify_stream(download, name)).await??;
    writeln!(io::stderr(), "{}", if args.json { to_json(name, &contents) } else { summary(name, &contents) })?;
    Ok(ExitCode::SUCCESS)
}

async fn verify_and_rename(backup: &Backup, partial: PathBuf, file: File) -> Result<Contents> {
    file.sync_all().with_context(|| partial.display().to_string())?;
    let path = partial.clone();
    let contents = tokio::task::spawn_blocking(move || backup::verify(&path)).await?;
    let contents = contents.context("the received backup is invalid")?;
    backup.check_file()?;
    let renamed = std::fs::rename(&partial, &backup.file).and_then(|()| {
        let dir = backup.file.parent().filter(|dir| !dir.as_os_str().is_empty());
        sync_dir(dir.unwrap_or(Path::new(".")))
    });
    renamed.with_context(|| backup.file.display().to_string())?;
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwrites_only_with_force() {
        let dir = tempfile::tempdir().unwrap();
        let backup = |force| Backup { file: dir.path().join("b.pfbk"), force };
        backup(false).check_file().unwrap();
        std::fs::write(dir.path().join("b.pfbk"), b"older").unwrap();
        let error = prefixd_net::error_chain(&*backup(false).check_file().unwrap_err());
        assert!(error.contains("b.pfbk exists") && error.contains("--force"), "{error}");
        backup(true).check_file().unwrap();
    }

    #[test]
    fn partial_file_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let partial = dir.path().join("b.pfbk.partial");
        let first = open_partial(&partial).unwrap();
        let error = prefixd_net::error_chain(&*open_partial(&partial).unwrap_err());
        assert!(error.contains("in use by another backup"), "{error}");
        assert_eq!(first.metadata().unwrap().len(), 0);
        (&first).write_all(b"half").unwrap();
        // Closing the file doesn't suffice while another test forks, because the child process has a copy.
        first.unlock().unwrap();
        assert_eq!(open_partial(&partial).unwrap().metadata().unwrap().len(), 0, "truncated");
    }
}

//! `prefixd ctl backup`: saves a backup of a node's state to a file. The backup is written to FILE.partial, synced, read
//! back and verified, and only then renamed to FILE.

use crate::commands::backup::{summary, to_json};
use crate::commands::ctl::Args;
use crate::print;
use anyhow::{Result, anyhow};
use clap::builder::{OsStringValueParser, TypedValueParser};
use prefixd_proto::admin::BackupRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_raft::backup::{self, Contents};
use prefixd_storage::atomic_file::sync_dir;
use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use tonic::transport::Channel;

/// Flags of `prefixd ctl backup`.
#[derive(Debug, clap::Args)]
pub(super) struct Backup {
    /// File to write; it is named FILE.partial until the backup is complete
    #[arg(value_parser = OsStringValueParser::new().try_map(parse_file))]
    file: PathBuf,
    /// Replace FILE if it exists
    #[arg(long)]
    force: bool,
}

/// Parses a path. Rejects `-`, which means standard output to other programs.
fn parse_file(name: OsString) -> Result<PathBuf, &'static str> {
    match name == "-" {
        true => Err("a backup can't be written to standard output, because it is read back and renamed"),
        false => Ok(name.into()),
    }
}

impl Backup {
    /// Checks that no file would be overwritten without --force.
    pub(super) fn check_file(&self) -> Result<()> {
        let exists = self.file.try_exists().map_err(|error| anyhow!("{}: {error}", self.file.display()))?;
        match self.force || !exists {
            true => Ok(()),
            false => Err(anyhow!("{} exists; use another name, or --force to replace it", self.file.display())),
        }
    }
}

/// Saves the backup and prints a summary.
pub(super) async fn run(args: &Args, backup: &Backup, node: AdminClient<Channel>) -> Result<bool> {
    let mut name = backup.file.clone().into_os_string();
    name.push(".partial");
    let partial = PathBuf::from(name);
    let file = open_partial(&partial)?;
    let saved = match receive(args, node, &file, &partial).await {
        Ok(()) => verify_and_rename(backup, partial.clone(), file).await,
        Err(error) => Err(error),
    };
    match saved {
        Ok(contents) => {
            print::line(&if args.json { to_json(&backup.file, &contents) } else { summary(&backup.file, &contents) });
            Ok(true)
        }
        Err(error) => {
            let _ = std::fs::remove_file(&partial);
            Err(error)
        }
    }
}

/// Opens and locks the partial file. Only its owner may read it: it contains the ids and hashes of all tenants.
fn open_partial(partial: &Path) -> Result<File> {
    let failed = |error: &dyn std::fmt::Display| anyhow!("{}: {error}", partial.display());
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(partial);
    let file = file.map_err(|error| failed(&error))?;
    file.try_lock().map_err(|_| failed(&"in use by another backup"))?;
    file.set_len(0).map_err(|error| failed(&error))?;
    Ok(file)
}

async fn receive(args: &Args, mut node: AdminClient<Channel>, mut file: &File, partial: &Path) -> Result<()> {
    let mut parts = node.backup(BackupRequest {}).await?.into_inner();
    loop {
        let part = tokio::time::timeout(args.timeout(), parts.message()).await;
        let part = part.map_err(|_| anyhow!("the node sent no data for {} seconds", args.timeout))?;
        match part? {
            Some(part) => file.write_all(&part.data).map_err(|error| anyhow!("{}: {error}", partial.display()))?,
            None => return Ok(()),
        }
    }
}

async fn verify_and_rename(backup: &Backup, partial: PathBuf, file: File) -> Result<Contents> {
    file.sync_all().map_err(|error| anyhow!("{}: {error}", partial.display()))?;
    let path = partial.clone();
    let contents = tokio::task::spawn_blocking(move || backup::verify(&path)).await?;
    let contents = contents.map_err(|error| anyhow!("the received backup is invalid: {error}"))?;
    backup.check_file()?;
    let renamed = std::fs::rename(&partial, &backup.file).and_then(|()| {
        let dir = backup.file.parent().filter(|dir| !dir.as_os_str().is_empty());
        sync_dir(dir.unwrap_or(Path::new(".")))
    });
    renamed.map_err(|error| anyhow!("{}: {error}", backup.file.display()))?;
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn overwrites_only_with_force() {
        let dir = tempfile::tempdir().unwrap();
        let backup = |force| Backup { file: dir.path().join("b.pfbk"), force };
        backup(false).check_file().unwrap();
        std::fs::write(dir.path().join("b.pfbk"), b"older").unwrap();
        let error = backup(false).check_file().unwrap_err().to_string();
        assert!(error.contains("b.pfbk exists") && error.contains("--force"), "{error}");
        backup(true).check_file().unwrap();
    }

    #[test]
    fn partial_file_is_private_and_locked() {
        let dir = tempfile::tempdir().unwrap();
        let partial = dir.path().join("b.pfbk.partial");
        let first = open_partial(&partial).unwrap();
        let error = open_partial(&partial).unwrap_err().to_string();
        assert!(error.contains("in use by another backup"), "{error}");
        let metadata = first.metadata().unwrap();
        assert_eq!((metadata.permissions().mode() & 0o777, metadata.len()), (0o600, 0));
        (&first).write_all(b"half").unwrap();
        drop(first);
        assert_eq!(open_partial(&partial).unwrap().metadata().unwrap().len(), 0, "truncated");
    }
}

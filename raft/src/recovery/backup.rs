//! Backups: writes the state of a running node into a file, checks such a file, and restores it into a running
//! cluster or into a new one.
//!
//! The storage crate defines the layout of the file; its records are those of snapshots. Only an offline restore holds a whole
//! state in memory. A file is accepted only if the digest computed from its records is the one in its header.

mod check;
pub(crate) mod online;
mod restore;
pub(crate) mod take;
mod worth;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]
pub(crate) mod tests;

pub use check::{Contents, TenantContents, verify, verify_stream};
pub use restore::{Ids, Restored, restore};
pub use worth::Worth;

use crate::entry_codec::FEATURE_MAX;
use prefixd_storage::BackupError;
use std::path::{Path, PathBuf};

/// Reason why a backup cannot be used or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupFault {
    /// The file is truncated, damaged, no backup, or of a later release.
    #[error(transparent)]
    File(#[from] BackupError),
    /// A record is invalid, or the records do not match the header.
    #[error("{}: {what}; use another backup", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The error.
        what: String,
    },
    /// The feature level of the cluster is higher than this release supports.
    #[error(
        "{}: taken at feature level {found}, this release reads up to {known}: restore it with the release that took it \
         ({release}), or a later one",
        path.display()
    )]
    FeatureLevel {
        /// The file.
        path: PathBuf,
        /// Level of the cluster.
        found: u32,
        /// Highest level that this release supports.
        known: u32,
        /// Release that wrote the backup.
        release: String,
    },
    /// The data directory can't be used or written.
    #[error("{0}")]
    Disk(String),
}

impl BackupFault {
    fn content(path: &Path, what: impl std::fmt::Display) -> Self {
        Self::Content { path: path.to_owned(), what: what.to_string() }
    }

    fn disk(error: impl std::fmt::Display) -> Self {
        Self::Disk(error.to_string())
    }

    /// Rejects a backup whose commands only a later release can apply.
    fn check_level(path: &Path, found: u32, release: &str) -> Result<(), Self> {
        if found <= FEATURE_MAX {
            return Ok(());
        }
        Err(Self::FeatureLevel { path: path.to_owned(), found, known: FEATURE_MAX, release: release.to_owned() })
    }
}

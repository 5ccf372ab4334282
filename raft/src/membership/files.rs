//! Implementation of [`Disk`] with the identity file and the promise file of the data directory.

use crate::membership::bootstrap_decision::DiskState;
use crate::membership::bootstrap_state::{Disk, DiskFailure};
use crate::membership::promise::Promise;
use prefixd_storage::{DataDir, DataDirError, Identity};
use std::path::PathBuf;

/// The files of a node's identity and promise.
pub(crate) enum IdentityFiles {
    /// Holds the lock of the data directory.
    Locked(DataDir),
    /// The node runs without its data directory. It reads as an empty disk, and every write fails.
    Unavailable { node_id: u64 },
}

#[derive(Debug, thiserror::Error)]
enum MissingFiles {
    #[error("the data directory is not open")]
    NoDirectory,
    #[error("{} is gone", .0.display())]
    Deleted(PathBuf),
}

impl IdentityFiles {
    /// Releases the lock of the data directory.
    pub(crate) fn unlock(&self) -> Result<(), DataDirError> {
        match self {
            Self::Locked(dir) => dir.unlock(),
            Self::Unavailable { .. } => Ok(()),
        }
    }

    fn dir(&self) -> Result<&DataDir, DiskFailure> {
        match self {
            Self::Locked(dir) => Ok(dir),
            Self::Unavailable { .. } => Err(DiskFailure::new(MissingFiles::NoDirectory)),
        }
    }

    fn identity(&self) -> Result<Identity, DiskFailure> {
        let path = self.dir()?.identity_path();
        let identity = Identity::read(&path).map_err(DiskFailure::new)?;
        identity.ok_or_else(|| DiskFailure::new(MissingFiles::Deleted(path)))
    }
}

impl Disk for IdentityFiles {
    fn read(&self) -> Result<DiskState, DiskFailure> {
        if let Self::Unavailable { node_id } = *self {
            return Ok(DiskState { node_id, cluster_id: None, promise: None });
        }
        let identity = self.identity()?;
        let promise = self.dir()?.promise().map_err(DiskFailure::new)?;
        let promise = promise.map(|held| Promise::new(held.cluster_id, held.members)).transpose();
        Ok(DiskState {
            node_id: identity.node_id,
            cluster_id: identity.cluster_id,
            promise: promise.map_err(DiskFailure::new)?,
        })
    }

    fn make_promise(&self, promise: &Promise) -> Result<(), DiskFailure> {
        let members = promise.founders().iter().map(|founder| (founder.name.clone(), founder.node_id)).collect();
        let stored = prefixd_storage::Promise { cluster_id: promise.cluster_id(), members };
        stored.make(&self.dir()?.promise_path()).map_err(DiskFailure::new)
    }

    fn clear_promise(&self) -> Result<(), DiskFailure> {
        prefixd_storage::Promise::clear(&self.dir()?.promise_path()).map_err(DiskFailure::new)
    }

    fn adopt(&self, cluster_id: u128) -> Result<(), DiskFailure> {
        let identity = Identity { cluster_id: Some(cluster_id), ..self.identity()? };
        identity.write(&self.dir()?.identity_path()).map_err(DiskFailure::new)
    }
}

//! Implementation of [`Disk`] with the identity file and the promise file of the data directory.

use crate::membership::bootstrap_decision::DiskState;
use crate::membership::bootstrap_state::{Disk, DiskFailure};
use crate::membership::promise::{Founder, Promise};
use prefixd_storage::{DataDir, DataDirError, Identity, PromisedMember};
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

    fn promise(&self) -> Result<Option<Promise>, DiskFailure> {
        let Some(stored) = self.dir()?.promise().map_err(DiskFailure::new)? else { return Ok(None) };
        let founders = stored.members.into_iter().map(|member| Founder::new(member.name, member.node_id)).collect();
        Promise::new(stored.cluster_id, founders).map(Some).map_err(DiskFailure::new)
    }
}

impl Disk for IdentityFiles {
    fn read(&self) -> Result<DiskState, DiskFailure> {
        if let Self::Unavailable { node_id } = *self {
            return Ok(DiskState { node_id, cluster_id: None, promise: None });
        }
        let identity = self.identity()?;
        Ok(DiskState { node_id: identity.node_id, cluster_id: identity.cluster_id, promise: self.promise()? })
    }

    fn make_promise(&self, promise: &Promise) -> Result<(), DiskFailure> {
        let to_stored = |founder: &Founder| PromisedMember { name: founder.name.clone(), node_id: founder.node_id };
        let members = promise.founders().iter().map(to_stored).collect();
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

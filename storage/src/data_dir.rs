//! Data directory of a node.
//!
//! | name | content | module |
//! |---|---|---|
//! | `lock` | lock of the process that uses the directory | here |
//! | `identity` | identity of the node | [`crate::identity`] |
//! | `promise` | bootstrap promise | [`crate::identity`] |
//! | `peer_disks` | what the node knows of its peers' disks | [`crate::identity`] |
//! | `log.frames` | the *store*: the log and the vote | [`crate::log`] |
//! | `log.mark` | the *witness*: a note of the store's last commit, which reveals lost commits | [`crate::log`] |
//! | `snapshots/` | snapshot generations | [`crate::snapshot`] |
//! | `restoring` | marker of an unfinished restore | `restoring` |
//! | `damaged-N/` | files that were moved aside | `damaged` |
//!
//! A directory in which a file is missing is refused. Otherwise a node that has lost its vote would start as a new one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::atomic_file::{parent, remove_durably, sync_dir};
use crate::failure::{FailureKind, kind_of};
use crate::file_lock::open_locked;
use crate::identity::{Identity, IdentityError, Promise};
use crate::log::{
    FileLog, LogOptions, OLD_STORE_FILE_NAME, OpenError, STORE_FILE_NAME, WITNESS_FILE_NAME, convert_old_log,
    is_unused_witness,
};

mod damaged;
mod owner;
mod restoring;
mod space;
mod watch;

pub use damaged::{damaged_dirs_need_attention, move_damaged_files, next_damaged_dir};
pub use owner::{check_owner, keeping_owner};
pub use space::{disk_free_bytes, stored_bytes};
pub use watch::DataDirWatch;

const LOCK_FILE_NAME: &str = "lock";
const IDENTITY_FILE_NAME: &str = "identity";
const PROMISE_FILE_NAME: &str = "promise";
const PEER_DISKS_FILE_NAME: &str = "peer_disks";
const SNAPSHOTS_DIR_NAME: &str = "snapshots";

/// The files of a node, in the order in which [`move_damaged_files`] moves them. The identity is last, so that a
/// directory is refused as incomplete after an interruption, and not taken for an unused one.
const NODE_FILE_NAMES: [&str; 7] = [
    WITNESS_FILE_NAME,
    OLD_STORE_FILE_NAME,
    STORE_FILE_NAME,
    SNAPSHOTS_DIR_NAME,
    PROMISE_FILE_NAME,
    PEER_DISKS_FILE_NAME,
    IDENTITY_FILE_NAME,
];

/// Path of the file with the identity of a node.
pub fn identity_path(data_dir: &Path) -> PathBuf {
    data_dir.join(IDENTITY_FILE_NAME)
}

/// True if [`DataDir::open`] would convert files, after which the release that wrote them can't read them.
pub fn needs_conversion(data_dir: &Path) -> bool {
    data_dir.join(OLD_STORE_FILE_NAME).exists()
}

/// Path of the directory with the snapshots of a node.
pub fn snapshots_path(data_dir: &Path) -> PathBuf {
    data_dir.join(SNAPSHOTS_DIR_NAME)
}

/// Path of the file with what a node knows of its peers' disks.
pub fn peer_disks_path(data_dir: &Path) -> PathBuf {
    data_dir.join(PEER_DISKS_FILE_NAME)
}

/// A data directory, locked for this process until dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    presence: Presence,
    /// Open file with the lock.
    lock: File,
}

/// Files that existed when the directory was opened, or that [`DataDir::create`] has added since.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Presence {
    /// True if the commit witness of the log exists.
    pub witness: bool,
    /// True if the store of the log exists.
    pub store: bool,
    /// True if the identity file exists.
    pub identity: bool,
    /// True if `snapshots/` is not empty.
    pub snapshots: bool,
}

impl Presence {
    /// Returns true for a directory that no node has used.
    pub fn is_unused(&self) -> bool {
        !self.identity
    }
}

/// Error of opening or using a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A system call failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// File or directory of the call.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
    /// Another process uses the directory.
    #[error("{}: the data directory is in use by another process", path.display())]
    InUse {
        /// Path of the directory.
        path: PathBuf,
    },
    /// Some files of a node are missing.
    #[error("{}: {missing} is missing, but {present} exists", path.display())]
    Incomplete {
        /// Path of the directory.
        path: PathBuf,
        /// Name of the missing file.
        missing: &'static str,
        /// Name of an existing file or directory.
        present: &'static str,
    },
    /// A restore into the directory was interrupted.
    #[error(
        "{}: a restore into this directory did not finish: run `prefixd restore FILE --data-dir {}` again, or empty \
         the directory",
        path.display(), shell_word(path)
    )]
    UnfinishedRestore {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The directory for a restore is not empty.
    #[error(
        "{}: not empty: it contains {found}. Restore into an empty or new directory: move this one, or use another \
         --data-dir",
        path.display()
    )]
    NotEmpty {
        /// Path of the directory.
        path: PathBuf,
        /// Name of a file in it.
        found: String,
    },
    /// The directory is not in the state that the call needs.
    #[error("{}: {problem}", path.display())]
    WrongState {
        /// Path of the directory.
        path: PathBuf,
        /// What prevents the call.
        problem: DirProblem,
    },
    /// The identity or promise could not be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log could not be created or opened.
    #[error(transparent)]
    Log(#[from] OpenError),
}

/// Reason for [`DataDirError::WrongState`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirProblem {
    /// A node is to be created in a directory that has an identity.
    #[error("the directory belongs to a node already")]
    AlreadyCreated,
    /// A node is to be loaded from a directory without an identity.
    #[error("the directory belongs to no node yet")]
    NotCreated,
    /// The identity has disappeared since the directory was opened. Raised by the Raft crate.
    #[error("the identity file is missing")]
    IdentityLost,
    /// The arguments of [`DataDir::create`] contradict each other.
    #[error("the identity and the log options have different store uuids")]
    UuidMismatch,
    /// The target of a restore is a file.
    #[error("this is a file; --data-dir must be an empty or new directory")]
    NotADirectory,
    /// [`move_damaged_files`] has no unused subdirectory left.
    #[error("files were moved aside too often; check the disk, and move the directories damaged-* to another disk")]
    TooManyDamagedDirs,
    /// [`move_damaged_files`] would leave too little space for the files that replace the moved files.
    #[error("there is no space for new files beside the old ones; free disk space, or replace the disk")]
    NoSpaceForNewFiles,
}

impl DataDirError {
    /// Returns true if the only problem is a full disk.
    pub fn is_disk_full(&self) -> bool {
        match self {
            DataDirError::Io { source, .. } | DataDirError::Identity(IdentityError::Io { source, .. }) => {
                kind_of(source) == FailureKind::DiskFull
            }
            DataDirError::Log(OpenError::Failed(failure)) => failure.kind == FailureKind::DiskFull,
            _ => false,
        }
    }

    fn io(path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
        let path = path.to_owned();
        move |source| DataDirError::Io { path, source }
    }
}

impl DataDir {
    /// Opens and locks the directory, and creates it if it doesn't exist. Converts the log of an earlier release.
    ///
    /// # Errors
    /// Another process has the lock, a file is missing, a restore is unfinished, or a system call fails.
    pub fn open(path: &Path) -> Result<DataDir, DataDirError> {
        restoring::refuse_unfinished(path)?;
        let snapshots = path.join(SNAPSHOTS_DIR_NAME);
        fs::create_dir_all(&snapshots).map_err(DataDirError::io(&snapshots))?;
        let lock = take_lock(path)?;
        // Again, because a restore may have begun between the first check and the lock.
        restoring::refuse_unfinished(path)?;
        owner::make_private(path);
        for dir in [path, parent(path)] {
            sync_dir(dir).map_err(DataDirError::io(dir))?;
        }
        convert_old_log(path)?;
        let exists = |name: &str| path.join(name).try_exists().map_err(DataDirError::io(&path.join(name)));
        let presence = Presence {
            witness: exists(WITNESS_FILE_NAME)?,
            store: exists(STORE_FILE_NAME)?,
            identity: exists(IDENTITY_FILE_NAME)?,
            snapshots: !restoring::content_paths(&snapshots).map_err(DataDirError::io(&snapshots))?.is_empty(),
        };
        let dir = DataDir { path: path.to_owned(), presence, lock };
        dir.check_presence()?;
        Ok(dir)
    }

    /// Refuses a directory that has lost a file. Files are created in the order witness, store, identity, so an
    /// interrupted creation leaves no identity and the witness of an empty log.
    fn check_presence(&self) -> Result<(), DataDirError> {
        let Presence { witness, store, identity, snapshots } = self.presence;
        let incomplete = |missing, present| Err(DataDirError::Incomplete { path: self.path.clone(), missing, present });
        if identity && !witness {
            return incomplete(WITNESS_FILE_NAME, IDENTITY_FILE_NAME);
        }
        if identity && !store {
            return incomplete(STORE_FILE_NAME, IDENTITY_FILE_NAME);
        }
        if store && !witness {
            return incomplete(WITNESS_FILE_NAME, STORE_FILE_NAME);
        }
        if !identity && snapshots {
            return incomplete(IDENTITY_FILE_NAME, SNAPSHOTS_DIR_NAME);
        }
        if !identity && witness {
            let witness_path = self.path.join(WITNESS_FILE_NAME);
            let bytes = fs::read(&witness_path).map_err(DataDirError::io(&witness_path))?;
            if !is_unused_witness(&bytes) {
                return incomplete(IDENTITY_FILE_NAME, WITNESS_FILE_NAME);
            }
        }
        Ok(())
    }

    /// Leaves the directory to another process. This process must not write to it any more.
    ///
    /// # Errors
    /// The lock can't be released.
    pub fn unlock(&self) -> Result<(), DataDirError> {
        self.lock.unlock().map_err(DataDirError::io(&self.path))
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns which files the directory has, without accessing the disk.
    pub fn presence(&self) -> Presence {
        self.presence
    }

    /// Returns the path of the snapshots.
    pub fn snapshots_path(&self) -> PathBuf {
        snapshots_path(&self.path)
    }

    /// Returns the path of the identity.
    pub fn identity_path(&self) -> PathBuf {
        identity_path(&self.path)
    }

    /// Returns the path of the promise.
    pub fn promise_path(&self) -> PathBuf {
        self.path.join(PROMISE_FILE_NAME)
    }

    /// Creates an empty log and the identity in an unused directory. `options` must have the store uuid of the
    /// identity.
    ///
    /// # Errors
    /// The directory has an identity already, the uuids differ, or a file can't be written.
    pub fn create(&mut self, identity: &Identity, options: &LogOptions) -> Result<(), DataDirError> {
        if self.presence.identity {
            return Err(self.wrong_state(DirProblem::AlreadyCreated));
        }
        if identity.store_uuid != options.store_uuid {
            return Err(self.wrong_state(DirProblem::UuidMismatch));
        }
        // Remove the files of an interrupted creation, newest first, so that another interruption leaves a valid state.
        for name in [STORE_FILE_NAME, WITNESS_FILE_NAME] {
            let path = self.path.join(name);
            remove_durably(&path).map_err(DataDirError::io(&path))?;
        }
        FileLog::create(&self.path, options)?;
        identity.write(&self.identity_path())?;
        self.presence = Presence { witness: true, store: true, identity: true, ..self.presence };
        Ok(())
    }

    /// Reads the identity without changing its incarnation, the number of starts.
    ///
    /// # Errors
    /// The identity is missing, damaged or can't be read.
    pub fn read_identity(&self) -> Result<Identity, DataDirError> {
        Identity::read(&self.identity_path())?.ok_or_else(|| self.wrong_state(DirProblem::NotCreated))
    }

    /// Loads the directory for a start of the node: counts the start in the stored identity, and opens the log.
    /// `options_for` returns the log's options for a store uuid.
    ///
    /// # Errors
    /// The identity or the log is missing or damaged, or can't be read or written.
    pub fn load(&self, options_for: impl FnOnce(u128) -> LogOptions) -> Result<(Identity, FileLog), DataDirError> {
        // Opening the log writes to it, which is pointless if the start can't be counted.
        if matches!(disk_free_bytes(&self.path), Ok(0)) {
            return Err(DataDirError::io(&self.path)(rustix::io::Errno::NOSPC.into()));
        }
        // The log is opened first, so that a directory with an unusable log keeps its identity file.
        let (mut identity, log) = self.inspect(options_for)?;
        identity.incarnation += 1;
        identity.write(&self.identity_path())?;
        Ok((identity, log))
    }

    /// Reads the identity and opens the log, like [`DataDir::load`], but doesn't count as a start of the node.
    ///
    /// # Errors
    /// The identity or the log is missing, damaged or can't be read.
    pub fn inspect(&self, options_for: impl FnOnce(u128) -> LogOptions) -> Result<(Identity, FileLog), DataDirError> {
        let identity = self.read_identity()?;
        let log = FileLog::open(&self.path, options_for(identity.store_uuid))?;
        Ok((identity, log))
    }

    /// Reads the bootstrap promise, if the node has made one.
    ///
    /// # Errors
    /// The file is damaged or can't be read.
    pub fn promise(&self) -> Result<Option<Promise>, IdentityError> {
        Promise::read(&self.promise_path())
    }

    fn wrong_state(&self, problem: DirProblem) -> DataDirError {
        DataDirError::WrongState { path: self.path.clone(), problem }
    }
}

/// Locks the directory for this process until the returned file is closed.
fn take_lock(path: &Path) -> Result<File, DataDirError> {
    let lock_path = path.join(LOCK_FILE_NAME);
    open_locked(&lock_path, File::options().create(true)).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => DataDirError::InUse { path: path.to_owned() },
        _ => DataDirError::Io { path: lock_path, source },
    })
}

/// Returns a path as one word of a shell command. Quoting fails only for a NUL, which no path has.
fn shell_word(path: &Path) -> String {
    shlex::try_quote(&path.to_string_lossy()).unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests;

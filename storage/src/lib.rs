//! Files of a data directory: the Raft log with the vote, the node's identity, and snapshots; and backup files.
//!
//! After a crash everything that was reported durable is still there, or the node refuses to start and says why.
//! Records of the log and of snapshots are sequences of bytes to this crate. It knows nothing of the index, of Raft or
//! of the network.
//!
//! Start at [`data_dir`], then [`log`] and [`snapshot`]. `docs/contributing/storage.md` lists the files.

#![cfg_attr(test, expect(clippy::panic, reason = "tests may panic"))]

pub mod atomic_file;
pub mod backup;
pub mod codec;
pub mod data_dir;
pub mod failure;
pub mod file_lock;
pub mod identity;
pub mod log;
pub mod snapshot;

#[cfg(test)]
mod fixture_tests;
#[cfg(test)]
mod small_disk;

pub use backup::{BackupEnd, BackupError, BackupHeader, BackupReader, BackupWriter};
pub use codec::CodecError;
pub use data_dir::{
    DataDir, DataDirError, DataDirWatch, DirProblem, Presence, check_owner, damaged_dirs_need_attention,
    disk_free_bytes, identity_path, keeping_owner, move_damaged_files, needs_conversion, next_damaged_dir,
    peer_disks_path, snapshots_path, stored_bytes,
};
pub use failure::{FailureKind, StorageFailure};
pub use identity::{Identity, IdentityError, PeerDisk, PeerDisks, Promise, PromisedMember};
pub use log::{
    FaultHook, FileLog, LogError, LogFile, LogOptions, LogPos, LogRecord, LogState, LogStats, LogStore, OnDurable,
    OpenError, Vote,
};
pub use snapshot::{Generation, SetAsideGeneration, SnapshotError, SnapshotManifest, SnapshotStore, SnapshotWriter};

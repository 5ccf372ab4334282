//! The small files that tie a node to its cluster: its [`Identity`], the [`Promise`] that it may make during bootstrap,
//! and [`PeerDisks`], the latest known state of its peers' disks. Each file is replaced atomically.
//!
//! A *disk* is the data directory of one node. The order of the fields of each struct is part of the file format.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::atomic_file::{read_synced, remove_durably, write_atomically};
use crate::codec::{self, CodecError, Magic};
use crate::log::LogPos;

const IDENTITY_MAGIC: Magic = *b"PFID";
const PROMISE_MAGIC: Magic = *b"PFPR";
const PEER_DISKS_MAGIC: Magic = *b"PFPD";
const VERSION: u16 = 2;
/// Version 1 has the same layout.
const READABLE_VERSIONS: RangeInclusive<u16> = 1..=VERSION;
const FILE_LIMIT_BYTES: usize = 1 << 20;

/// Identity of a node with its data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Cluster of the node; `None` until it has created or joined one.
    pub cluster_id: Option<u128>,
    /// Random id, never 0, which is chosen once for each data directory.
    pub node_id: u64,
    /// Number of starts with this data directory.
    pub incarnation: u64,
    /// Random id that the files of the log carry too, so that files of another directory are recognized.
    pub store_uuid: u128,
    /// Name of the node.
    pub node_name: String,
}

/// Promise of a node to create a certain cluster and no other. It keeps partly connected nodes from creating two
/// clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// Id of the future cluster.
    pub cluster_id: u128,
    /// Initial members, sorted by name.
    pub members: Vec<PromisedMember>,
}

/// An initial member of a promised cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromisedMember {
    /// Name of the node.
    pub name: String,
    /// Its [`Identity::node_id`].
    pub node_id: u64,
}

/// Record of the disks of a cluster, by which a node detects that a peer runs on an old copy of its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerDisks {
    /// Cluster of the disks.
    pub cluster_id: u128,
    /// One entry for each node.
    pub disks: Vec<PeerDisk>,
}

/// Latest known state of a disk.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerDisk {
    /// Id of the node with this disk.
    pub node_id: u64,
    /// Number of starts.
    pub incarnation: u64,
    /// Random id of the latest start.
    pub start_id: u64,
    /// Highest term in which the disk granted a vote.
    pub vote_term: u64,
    /// Last committed log entry that the disk acknowledged.
    pub committed: Option<LogPos>,
}

/// Error of reading or writing one of these files.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file could not be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
    /// The content of the file is damaged, of another release, or too large to be read back.
    #[error("{}: {source}{}", path.display(), remedy(source))]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Defect of the content.
        source: CodecError,
    },
    /// The node id of an identity is 0.
    #[error("{}: invalid: node id 0", path.display())]
    ZeroNodeId {
        /// Path of the file.
        path: PathBuf,
    },
    /// The members of a promise are invalid.
    #[error(
        "{}: invalid: members must be sorted by name, unique, at least one, and none with node id 0",
        path.display()
    )]
    InvalidMembers {
        /// Path of the file.
        path: PathBuf,
    },
    /// The node has made another promise before.
    #[error(
        "{}: this node has promised to create cluster {:032x} with {}; it can't promise cluster {:032x} with {}",
        path.display(), held.cluster_id, format_members(held), asked.cluster_id, format_members(asked)
    )]
    ConflictingPromise {
        /// Path of the file.
        path: PathBuf,
        /// Promise of the node.
        held: Box<Promise>,
        /// Promise that was requested.
        asked: Box<Promise>,
    },
}

/// Returns what an operator can do about an unreadable file.
fn remedy(error: &CodecError) -> &'static str {
    match error {
        CodecError::UnsupportedVersion { .. } => {
            ". Start this node with the release that wrote the file, or with another --data-dir"
        }
        _ => "",
    }
}

fn format_members(promise: &Promise) -> String {
    let members: Vec<_> =
        promise.members.iter().map(|member| format!("{}={:016x}", member.name, member.node_id)).collect();
    members.join(",")
}

impl Identity {
    /// Reads the identity at `path`; `None` if there is none.
    ///
    /// # Errors
    /// The file is damaged or can't be read.
    pub fn read(path: &Path) -> Result<Option<Identity>, IdentityError> {
        let identity: Option<Identity> = read(path, IDENTITY_MAGIC)?;
        if let Some(identity) = &identity {
            identity.check(path)?;
        }
        Ok(identity)
    }

    /// Writes the identity to `path`, durable on return.
    ///
    /// # Errors
    /// The node id is 0, or the file can't be written or synced.
    pub fn write(&self, path: &Path) -> Result<(), IdentityError> {
        self.check(path)?;
        write(path, IDENTITY_MAGIC, self)
    }

    fn check(&self, path: &Path) -> Result<(), IdentityError> {
        if self.node_id == 0 {
            return Err(IdentityError::ZeroNodeId { path: path.into() });
        }
        Ok(())
    }
}

impl Promise {
    /// Reads the promise at `path`; `None` if there is none.
    ///
    /// # Errors
    /// The file is damaged or can't be read.
    pub fn read(path: &Path) -> Result<Option<Promise>, IdentityError> {
        read(path, PROMISE_MAGIC)
    }

    /// Makes the promise, durable on return. Refused if the node has made another one.
    ///
    /// # Errors
    /// The members are invalid, there is another promise, or the file can't be written or synced.
    pub fn make(&self, path: &Path) -> Result<(), IdentityError> {
        let is_sorted_and_unique = self.members.is_sorted_by(|member, next| member.name < next.name);
        let has_zero_id = self.members.iter().any(|member| member.node_id == 0);
        if self.members.is_empty() || !is_sorted_and_unique || has_zero_id {
            return Err(IdentityError::InvalidMembers { path: path.into() });
        }
        match Promise::read(path)? {
            Some(held) if held == *self => Ok(()),
            Some(held) => Err(IdentityError::ConflictingPromise {
                path: path.into(),
                held: Box::new(held),
                asked: Box::new(self.clone()),
            }),
            None => write(path, PROMISE_MAGIC, self),
        }
    }

    /// Deletes the promise, durable on return. Allowed only while no peer relies on it, or when the node belongs to the
    /// promised cluster.
    ///
    /// # Errors
    /// The file can't be removed.
    pub fn clear(path: &Path) -> Result<(), IdentityError> {
        remove_durably(path).map_err(|source| IdentityError::Io { path: path.into(), source })
    }
}

impl PeerDisks {
    /// Reads the file at `path`; `None` if there is none.
    ///
    /// # Errors
    /// The file is damaged or can't be read.
    pub fn read(path: &Path) -> Result<Option<PeerDisks>, IdentityError> {
        read(path, PEER_DISKS_MAGIC)
    }

    /// Writes the file to `path`, durable on return.
    ///
    /// # Errors
    /// The file can't be written or synced.
    pub fn write(&self, path: &Path) -> Result<(), IdentityError> {
        write(path, PEER_DISKS_MAGIC, self)
    }
}

fn read<T: serde::de::DeserializeOwned>(path: &Path, magic: Magic) -> Result<Option<T>, IdentityError> {
    let io = |source| IdentityError::Io { path: path.into(), source };
    let unreadable = |source| IdentityError::Unreadable { path: path.into(), source };
    let Some(bytes) = read_synced(path, FILE_LIMIT_BYTES).map_err(io)? else { return Ok(None) };
    codec::decode(magic, READABLE_VERSIONS, &bytes).map(Some).map_err(unreadable)
}

fn write<T: Serialize>(path: &Path, magic: Magic, value: &T) -> Result<(), IdentityError> {
    let bytes = codec::encode_within(magic, VERSION, value, FILE_LIMIT_BYTES - codec::OVERHEAD_BYTES)
        .map_err(|source| IdentityError::Unreadable { path: path.into(), source })?;
    write_atomically(path, &bytes).map_err(|source| IdentityError::Io { path: path.into(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity { cluster_id: None, node_id: 77, incarnation: 1, store_uuid: 1 << 100, node_name: "node-0".into() }
    }

    fn member(name: &str, node_id: u64) -> PromisedMember {
        PromisedMember { name: name.into(), node_id }
    }

    fn promise(cluster_id: u128) -> Promise {
        Promise { cluster_id, members: vec![member("a", 1), member("b", 2)] }
    }

    #[test]
    fn writes_and_reads_an_identity() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("identity");
        assert_eq!(Identity::read(&path).unwrap(), None);
        identity().write(&path).unwrap();
        assert_eq!(Identity::read(&path).unwrap(), Some(identity()));
    }

    #[test]
    fn refuses_node_id_zero() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("identity");
        let nobody = Identity { node_id: 0, ..identity() };
        assert!(matches!(nobody.write(&path), Err(IdentityError::ZeroNodeId { .. })));
    }

    #[test]
    fn refuses_a_damaged_identity() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("identity");
        identity().write(&path).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            std::fs::write(&path, &damaged).unwrap();
            let error = Identity::read(&path).unwrap_err();
            assert!(matches!(error, IdentityError::Unreadable { .. }), "byte {at}: {error}");
            assert!(error.to_string().contains("identity"), "{error}");
        }
    }

    #[test]
    fn writes_and_reads_the_disks_of_peers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peer_disks");
        assert_eq!(PeerDisks::read(&path).unwrap(), None);
        let disk = PeerDisk {
            node_id: 7,
            incarnation: 3,
            committed: Some(LogPos { term: 2, index: 9 }),
            ..Default::default()
        };
        let known = PeerDisks { cluster_id: 5, disks: vec![disk] };
        known.write(&path).unwrap();
        assert_eq!(PeerDisks::read(&path).unwrap(), Some(known));
    }

    #[test]
    fn refuses_a_second_promise() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("promise");
        promise(5).make(&path).unwrap();
        promise(5).make(&path).unwrap();
        let error = promise(6).make(&path).unwrap_err();
        assert!(matches!(error, IdentityError::ConflictingPromise { .. }), "{error}");
        assert_eq!(Promise::read(&path).unwrap(), Some(promise(5)));
        Promise::clear(&path).unwrap();
        promise(6).make(&path).unwrap();
    }

    #[test]
    fn refuses_a_promise_with_unsorted_members() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("promise");
        let unsorted = Promise { cluster_id: 1, members: vec![member("b", 2), member("a", 1)] };
        assert!(matches!(unsorted.make(&path), Err(IdentityError::InvalidMembers { .. })));
    }

    #[test]
    fn an_unreadable_promise_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("promise");
        for bytes in [b"garbage".to_vec(), codec::encode(PROMISE_MAGIC, VERSION + 1, &promise(5)).unwrap()] {
            std::fs::write(&path, &bytes).unwrap();
            assert!(matches!(promise(6).make(&path), Err(IdentityError::Unreadable { .. })));
            assert_eq!(std::fs::read(&path).unwrap(), bytes);
        }
    }
}

//! Snapshots of a node: generations of records, each of them complete or absent.
//!
//! A generation is a directory with a sled database and a manifest. It is written under a temporary name, read back,
//! synced and renamed, and never changes after that. The two latest are kept. A generation whose files differ from the
//! checksums in its manifest is set aside. Records are sequences of bytes to this module.
//!
//! | module | content |
//! |---|---|
//! | `store` | the generations of a node |
//! | `writer` | writing a generation |
//! | `generation` | a finished generation and its records |
//! | `manifest`, `frames` | formats on disk |
//! | `files` | checksums and syncs of the database's files |
//! | `sled_db` | the only code that calls sled |

mod error;
mod files;
mod frames;
mod generation;
mod manifest;
mod sled_db;
mod store;
mod users;
mod writer;

#[cfg(test)]
mod small_disk_tests;
#[cfg(test)]
mod tests;

pub use error::SnapshotError;
pub use frames::MAX_RECORD_BYTES;
pub use generation::{Generation, SnapshotRecords};
pub use manifest::SnapshotManifest;
pub use store::{SetAsideGeneration, SnapshotStore};
pub use writer::{SealedSnapshot, SnapshotWriter};

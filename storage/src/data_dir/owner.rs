//! The owner of a node's files. A node usually runs as a service user, and operators run offline commands as root.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::damaged::DAMAGED_DIR_NAMES;
use super::restoring::content_paths;
use super::space::node_files;
use super::{
    DataDirError, IDENTITY_FILE_NAME, LOCK_FILE_NAME, NODE_FILE_NAMES, PEER_DISKS_FILE_NAME, PROMISE_FILE_NAME,
    identity_path,
};

const ROOT_UID: u32 = 0;
/// The permission bits of the group and of other users.
const SHARED_PERMISSIONS: u32 = 0o077;

/// Runs `write`, which may create files in a data directory. If root does so in the directory of another user, that
/// user gets the new files, also if `write` fails. A new directory gets the owner of its parent. Blocks.
///
/// # Errors
/// The owner of a file can't be changed.
pub fn keeping_owner<T>(data_dir: &Path, write: impl FnOnce() -> T) -> Result<T, DataDirError> {
    let identity = std::path::absolute(identity_path(data_dir)).map_err(DataDirError::io(data_dir))?;
    let nearest_existing = identity.ancestors().find_map(|path| fs::metadata(path).ok());
    let Some(owner) = nearest_existing.filter(|owner| geteuid().is_root() && owner.uid() != ROOT_UID) else {
        return Ok(write());
    };
    let mut paths: Vec<PathBuf> = identity.ancestors().take_while(|path| !path.exists()).map(Path::to_owned).collect();
    let result = write();
    paths.extend(written_paths(data_dir));
    for path in paths {
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        // The user could have linked any file of root into the directory.
        let has_other_names = metadata.is_file() && metadata.nlink() > 1;
        if metadata.uid() == ROOT_UID && !has_other_names {
            lchown(&path, Some(owner.uid()), Some(owner.gid())).map_err(|error| {
                let problem = format!("was written, but can't be given to user {}: {error}", owner.uid());
                DataDirError::Io { path, source: io::Error::new(error.kind(), problem) }
            })?;
        }
    }
    Ok(result)
}

/// Checks that the owner of no file keeps this process from using a data directory. Blocks.
///
/// # Errors
/// A file or directory of another user can't be used. The message says how to change the owner.
pub fn check_owner(data_dir: &Path) -> Result<(), DataDirError> {
    let user = geteuid().as_raw();
    for path in std::iter::once(data_dir.to_owned()).chain(written_paths(data_dir)) {
        let Ok(metadata) = fs::metadata(&path) else { continue };
        let owner = metadata.uid();
        // These files are replaced by a rename.
        let is_only_read =
            [IDENTITY_FILE_NAME, PEER_DISKS_FILE_NAME, PROMISE_FILE_NAME].iter().any(|name| path.ends_with(name));
        let needed = if is_only_read { Access::READ_OK } else { Access::READ_OK | Access::WRITE_OK };
        let access = accessat(CWD, &path, needed, AtFlags::EACCESS);
        if owner != user && access == Err(Errno::ACCESS) {
            let advice = format!(
                "permission denied: its owner is user {owner}, and prefixd runs as user {user}; {}",
                owner_remedy(data_dir, user)
            );
            return Err(DataDirError::Io { path, source: io::Error::new(io::ErrorKind::PermissionDenied, advice) });
        }
    }
    Ok(())
}

/// Takes the permissions of the group and of other users from a node's files, which an earlier release or a copy may have
/// left. The directory itself may have other files, and keeps its mode. Blocks.
pub(super) fn make_private(data_dir: &Path) {
    for name in NODE_FILE_NAMES.into_iter().chain(DAMAGED_DIR_NAMES) {
        let path = data_dir.join(name);
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        if !metadata.is_symlink() && metadata.mode() & SHARED_PERMISSIONS != 0 {
            // A node can use files that it doesn't own, and volumes without modes.
            _ = fs::set_permissions(&path, Permissions::from_mode(metadata.mode() & !SHARED_PERMISSIONS));
        }
    }
}

/// Says how `user` can get a data directory. A directory with the files of others, such as `/var/lib`, must keep its owner.
fn owner_remedy(data_dir: &Path, user: u32) -> String {
    let is_empty = content_paths(data_dir).is_ok_and(|paths| paths.is_empty());
    if is_empty || identity_path(data_dir).exists() {
        format!("run prefixd as the owner, or run `chown -R {user} {}` as root", super::shell_word(data_dir))
    } else {
        format!("--data-dir must name a directory that only this node uses, and that belongs to user {user}")
    }
}

/// Returns the paths of the lock and of a node's files and directories.
fn written_paths(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    node_files(data_dir).into_iter().map(|(path, _)| path).chain([data_dir.join(LOCK_FILE_NAME)])
}

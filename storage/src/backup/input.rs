//! Reads from a backup file that may be truncated.

use std::io::{self, Read};
use std::path::Path;

use crate::backup::error::BackupError;

/// Like [`Read::read_exact`], but a [`BackupError::Truncated`] says where the file ends. `at` is the current offset of
/// `input` in the file.
pub(super) fn read_exact(input: &mut impl Read, buffer: &mut [u8], path: &Path, at: u64) -> Result<(), BackupError> {
    let mut filled = 0;
    while filled < buffer.len() {
        match input.read(&mut buffer[filled..]) {
            Ok(0) => return Err(BackupError::Truncated { path: path.to_owned(), bytes: at + filled as u64 }),
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(source) => return Err(BackupError::Io { path: path.to_owned(), source }),
        }
    }
    Ok(())
}

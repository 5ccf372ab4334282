//! Files named by command-line flags or environment variables.

use crate::error_chain::{BoxError, error_chain};
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

/// Maximum size of a file.
const MAX_FILE_BYTES: usize = 4 << 20;

/// Reads a file to its end.
///
/// # Errors
/// The file can't be read, or is larger than `max_bytes`.
pub fn read_limited(file: impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    file.take(max_bytes as u64 + 1).read_to_end(&mut content)?;
    if content.len() > max_bytes {
        return Err(io::Error::other(format!("larger than {max_bytes} bytes")));
    }
    Ok(content)
}

/// A file that can't be read or has invalid content. The message begins with the flag and the path.
#[derive(Debug, thiserror::Error)]
#[error("{file}: {}", error_chain(&**source))]
pub struct FileError {
    file: FlagFile,
    source: BoxError,
}

/// A file and the flag that names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagFile {
    /// The flag without its dashes, or the name of an environment variable, which is in upper case.
    pub flag: &'static str,
    /// The value of the flag.
    pub path: PathBuf,
}

impl FlagFile {
    /// Returns the file of an optional flag.
    pub fn optional(flag: &'static str, path: Option<&PathBuf>) -> Option<Self> {
        path.map(|path| Self { flag, path: path.clone() })
    }

    /// Reads the file.
    ///
    /// # Errors
    /// A file that can't be read or is too large.
    pub fn read(&self) -> Result<FileContent, FileError> {
        match File::open(&self.path).and_then(|file| read_limited(file, MAX_FILE_BYTES)) {
            Ok(bytes) => Ok(FileContent { file: self.clone(), bytes }),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Creates an error about this file. `reason` must not quote the content, which may be secret.
    pub fn error(&self, reason: impl Into<BoxError>) -> FileError {
        FileError { file: self.clone(), source: reason.into() }
    }
}

impl fmt::Display for FlagFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Flags are always in lower case. The distinction affects only this text, so it has no type.
        let is_environment_variable = self.flag.starts_with(char::is_uppercase);
        let dashes = if is_environment_variable { "" } else { "--" };
        write!(f, "{dashes}{} {}", self.flag, self.path.display())
    }
}

/// The content of a file. Not `Debug`, because it may be a private key.
#[derive(Clone, PartialEq, Eq)]
pub struct FileContent {
    /// The file.
    pub file: FlagFile,
    /// The content.
    pub bytes: Vec<u8>,
}

impl FileContent {
    /// Creates an error about this file. `reason` must not quote the content, which may be secret.
    pub fn error(&self, reason: impl Into<BoxError>) -> FileError {
        self.file.error(reason)
    }
}

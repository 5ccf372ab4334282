//! Files named by command-line flags or environment variables.

use crate::error_chain::{BoxError, error_chain};
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

/// Maximum size of a file.
pub const MAX_FILE_BYTES: usize = 4 << 20;

/// Reads a file that a person may have saved. It is in UTF-8, or in the encoding that its byte order mark names.
///
/// # Errors
/// The file can't be read, is larger than `max_bytes`, or isn't text.
pub fn read_text(file: impl Read, max_bytes: usize) -> io::Result<String> {
    decode(&read_limited(file, max_bytes)?).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "not UTF-8 text"))
}

fn read_limited(file: impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    file.take(max_bytes as u64 + 1).read_to_end(&mut content)?;
    if content.len() > max_bytes {
        return Err(io::Error::other(format!("larger than {max_bytes} bytes")));
    }
    Ok(content)
}

fn decode(content: &[u8]) -> Option<String> {
    let (text, _encoding, is_malformed) = encoding_rs::UTF_8.decode(content);
    (!is_malformed).then(|| text.into_owned())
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
            // PEM allows any bytes between its blocks.
            Ok(bytes) => {
                Ok(FileContent { file: self.clone(), bytes: decode(&bytes).map_or(bytes, String::into_bytes) })
            }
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
    /// The content. Text is in UTF-8, without a byte order mark.
    pub bytes: Vec<u8>,
}

impl FileContent {
    /// Creates an error about this file. `reason` must not quote the content, which may be secret.
    pub fn error(&self, reason: impl Into<BoxError>) -> FileError {
        self.file.error(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_dropped() {
        let utf16: Vec<u8> = "\u{feff}Grüße".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in ["Grüße".as_bytes(), "\u{feff}Grüße".as_bytes(), &utf16] {
            assert_eq!(read_text(saved, 100).unwrap(), "Grüße");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        for (saved, read) in [(&b"\xef\xbb\xbfkey"[..], &b"key"[..]), (b"# M\xfcller", b"# M\xfcller")] {
            std::fs::write(&file, saved).unwrap();
            assert_eq!(FlagFile { flag: "f", path: file.path().into() }.read().unwrap().bytes, read);
        }
        assert_eq!(read_text(&b"Gr\xfc\xdfe"[..], 100).unwrap_err().to_string(), "not UTF-8 text");
    }
}

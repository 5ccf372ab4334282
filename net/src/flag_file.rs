//! Files named by command-line flags.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

/// Maximum size of a file.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// A file and the flag that names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagFile {
    /// The flag without its dashes.
    pub flag: &'static str,
    /// The file.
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
    pub fn read(&self) -> Result<FileContent, String> {
        let mut bytes = Vec::new();
        let read = File::open(&self.path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
        match read {
            Ok(n) if n as u64 > MAX_FILE_BYTES => Err(self.error(&format!("larger than {MAX_FILE_BYTES} bytes"))),
            Ok(_) => Ok(FileContent { file: self.clone(), bytes }),
            Err(error) => Err(self.error(&error.to_string())),
        }
    }

    /// Returns an error message that starts with the flag and the path.
    pub fn error(&self, reason: &str) -> String {
        format!("{self}: {reason}")
    }
}

impl fmt::Display for FlagFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{} {}", self.flag, self.path.display())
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
    /// Returns an error message that starts with the flag and the path.
    pub fn error(&self, reason: &str) -> String {
        self.file.error(reason)
    }
}

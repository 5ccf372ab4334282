//! The destination of the access log.

use prefixd_net::log_writer::{LogWriter, STDOUT};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the file is opened again, so that it can be rotated by renaming it.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// A file, or standard output.
#[derive(Clone, Debug)]
pub struct AccessLog(Option<Arc<LogWriter>>);

struct RotatedFile {
    path: PathBuf,
    file: File,
    opened_at: Instant,
}

impl AccessLog {
    /// Opens a file for appending. `-` stands for standard output.
    ///
    /// # Errors
    /// The file can't be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self(None));
        }
        let file = RotatedFile { path: path.to_owned(), file: append_to(path)?, opened_at: Instant::now() };
        Ok(Self(Some(Arc::new(LogWriter::start("access-log", file)))))
    }

    pub(super) fn writer(&self) -> &LogWriter {
        self.0.as_deref().unwrap_or_else(|| &STDOUT)
    }
}

impl Write for RotatedFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        if self.opened_at.elapsed() >= REOPEN_INTERVAL {
            self.opened_at = Instant::now();
            // The old file is better than none.
            if let Ok(file) = append_to(&self.path) {
                self.file = file;
            }
        }
        self.file.write(lines)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

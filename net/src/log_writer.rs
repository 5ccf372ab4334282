//! Writes lines on a thread of its own, so that a full pipe or a stalled disk never blocks the code that logs.

use parking_lot::{Condvar, Mutex};
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SendError, Sender};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// Maximum number of bytes that wait for one destination.
const MAX_PENDING_BYTES: usize = 1 << 20;
/// Maximum time by which the last lines delay the end of the process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The writer of standard error.
pub static STDERR: LazyLock<LogWriter> = LazyLock::new(|| LogWriter::start("stderr", io::stderr()));
/// The writer of standard output.
pub static STDOUT: LazyLock<LogWriter> = LazyLock::new(|| LogWriter::start("stdout", io::stdout()));

/// Waits for a limited time until [`STDERR`] and [`STDOUT`] have written their lines. Call it before the process ends.
pub fn flush_standard_streams() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    for stream in [&STDERR, &STDOUT] {
        if let Some(writer) = LazyLock::get(stream) {
            writer.flush_until(deadline);
        }
    }
}

/// A bounded queue of lines for one destination. Each call of [`Write::write`] must have whole lines.
#[derive(Debug)]
pub struct LogWriter {
    lines: Sender<Vec<u8>>,
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Bytes that are queued or being written.
    pending_bytes: Mutex<usize>,
    /// Notified after each write.
    written: Condvar,
    dropped_lines: AtomicU64,
}

impl Progress {
    fn count_dropped(&self, lines: &[u8]) {
        let count = lines.split_inclusive(|byte| *byte == b'\n').count();
        self.dropped_lines.fetch_add(count as u64, Ordering::Relaxed);
    }
}

impl LogWriter {
    /// Starts a thread that writes to `destination` until the writer is dropped. If the system refuses the thread, all
    /// lines are dropped.
    pub fn start(thread_name: &str, destination: impl Write + Send + 'static) -> Self {
        let (lines, queue) = mpsc::channel();
        let progress = Arc::new(Progress::default());
        let writer = Self { lines, progress: Arc::clone(&progress) };
        _ = std::thread::Builder::new()
            .name(thread_name.into())
            .spawn(move || drain_queue(queue, destination, &progress));
        writer
    }

    /// Queues lines, which include their newlines, or drops them all if the queue is full.
    pub fn send(&self, lines: impl Into<Vec<u8>>) {
        let lines = lines.into();
        let bytes = lines.len();
        let mut pending_bytes = self.progress.pending_bytes.lock();
        if *pending_bytes + bytes > MAX_PENDING_BYTES {
            self.progress.count_dropped(&lines);
        } else if let Err(SendError(lines)) = self.lines.send(lines) {
            self.progress.count_dropped(&lines);
        } else {
            *pending_bytes += bytes;
        }
    }

    /// Number of lines that didn't fit into the queue, or whose write failed.
    pub fn dropped_lines(&self) -> u64 {
        self.progress.dropped_lines.load(Ordering::Relaxed)
    }

    /// Blocks until the queue is empty or the deadline has passed.
    pub fn flush_until(&self, deadline: Instant) {
        let mut pending_bytes = self.progress.pending_bytes.lock();
        self.progress.written.wait_while_until(&mut pending_bytes, |bytes| *bytes > 0, deadline);
    }
}

impl Write for &LogWriter {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.send(lines);
        Ok(lines.len())
    }

    /// Does nothing, because logging must not block. See [`LogWriter::flush_until`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn drain_queue(queue: Receiver<Vec<u8>>, mut destination: impl Write, progress: &Progress) {
    for lines in queue {
        if destination.write_all(&lines).is_err() {
            progress.count_dropped(&lines);
        }
        *progress.pending_bytes.lock() -= lines.len();
        progress.written.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_written_whole_or_counted() {
        const LINES: u64 = 4_000;
        let (reader, pipe) = io::pipe().unwrap();
        let writer = LogWriter::start("test", pipe);
        let line = "x".repeat(999) + "\n";
        for _ in 0..LINES {
            writer.send(line.as_str());
        }
        writer.flush_until(Instant::now());
        let dropped = writer.dropped_lines();
        assert!(dropped > 0);
        drop(writer);
        // `assert_eq!` would print megabytes.
        assert!(io::read_to_string(reader).unwrap() == line.repeat((LINES - dropped) as usize));
    }

    #[test]
    fn counts_failed_writes() {
        let writer = LogWriter::start("test", io::Cursor::new([0; 0]));
        writer.send("one\ntwo\n");
        writer.flush_until(Instant::now() + Duration::from_secs(60));
        assert_eq!(writer.dropped_lines(), 2);
    }
}

//! Files that commands of `prefixd ctl` send to a node.

use anyhow::{Result, anyhow};
use std::io::Read;
use std::path::Path;

/// Reads a file of limited size; `-` is standard input.
///
/// # Errors
/// The name of the file, and why it can't be read.
pub(super) fn read(file: &Path, max_bytes: usize) -> Result<Vec<u8>> {
    let limit = max_bytes as u64;
    let mut content = Vec::new();
    let read = match file.to_str() {
        Some("-") => std::io::stdin().take(limit + 1).read_to_end(&mut content),
        _ => std::fs::File::open(file).and_then(|file| file.take(limit + 1).read_to_end(&mut content)),
    };
    read.map_err(|error| anyhow!("{}: {error}", file.display()))?;
    if content.len() > max_bytes {
        return Err(anyhow!("{}: larger than {max_bytes} bytes", file.display()));
    }
    Ok(content)
}

//! Files that commands of `prefixd ctl` send to a node.

use anyhow::{Context, Result};
use prefixd_net::read_text;
use std::path::Path;

/// Reads a text file of limited size; `-` is standard input.
///
/// # Errors
/// The name of the file, and why it can't be read.
pub(super) fn read(file: &Path, max_bytes: usize) -> Result<String> {
    let content = match file.to_str() {
        Some("-") => read_text(std::io::stdin(), max_bytes),
        _ => std::fs::File::open(file).and_then(|file| read_text(file, max_bytes)),
    };
    content.with_context(|| file.display().to_string())
}

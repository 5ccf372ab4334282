//! Checks the files and directories that a node will open, without creating anything.

use crate::config::{Config, Settings};
use anyhow::{Context, ensure};
use rustix::fs::{Access, access};
use std::path::Path;

/// Checks the files that the node writes besides its data, and the directory of the tokenizers.
pub(crate) fn check_paths(config: &Config) -> anyhow::Result<()> {
    let settings = &config.settings;
    // The passive settings name files too, although they don't start the extension.
    if let Some(Ok(extension)) = config.extension_settings.map(|table| (table.validate)(config.raw(), settings)) {
        for file in &extension.output_files {
            check_output_file(&file.path, &settings.data_dir).with_context(|| format!("--{}", file.flag))?;
        }
    }
    if let Some(file) = &settings.addr_file {
        check_output_file(file, &settings.data_dir).context("--addr-file")?;
    }
    if let Some(dir) = &settings.tokenizer_models_dir {
        ensure!(dir.is_dir(), "--tokenizer-models-dir: {} is not a directory", dir.display());
    }
    Ok(())
}

/// Checks that the data directory is writable, or can be created.
pub(crate) fn check_data_dir(settings: &Settings) -> anyhow::Result<()> {
    prefixd_storage::check_owner(&settings.data_dir).context("--data-dir")?;
    // If no part of a relative path exists, it is created in the working directory.
    let existing = settings.data_dir.ancestors().find(|path| path.exists());
    check_writable_dir(existing.unwrap_or(Path::new("."))).context("--data-dir")
}

/// Checks that a file is writable, or can be created.
fn check_output_file(file: &Path, data_dir: &Path) -> anyhow::Result<()> {
    ensure!(!file.is_dir(), "{} is a directory", file.display());
    if file.exists() {
        return check_access(file, Access::WRITE_OK);
    }
    let Some(dir) = file.parent() else { return Ok(()) };
    // The node creates the data directory and its ancestors. The empty parent of a bare file name also passes here.
    let is_created_with_data_dir = !dir.exists() && data_dir.starts_with(dir);
    if is_created_with_data_dir { Ok(()) } else { check_writable_dir(dir) }
}

fn check_writable_dir(dir: &Path) -> anyhow::Result<()> {
    ensure!(dir.is_dir(), "{} is not a directory", dir.display());
    check_access(dir, Access::WRITE_OK | Access::EXEC_OK)
}

fn check_access(path: &Path, needed: Access) -> anyhow::Result<()> {
    access(path, needed).with_context(|| path.display().to_string())
}

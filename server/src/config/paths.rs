//! Checks the files and directories that a node will open, without creating anything.

use crate::config::{Config, Settings};
use rustix::fs::{Access, access};
use std::path::Path;

/// Checks the files that the node writes besides its data, and the directory of the tokenizers.
pub(crate) fn check_paths(config: &Config) -> Result<(), String> {
    let settings = &config.settings;
    let mut files = config.extension.as_ref().map(|extension| extension.output_files.clone()).unwrap_or_default();
    files.extend(settings.addr_file.clone().map(|path| ("--addr-file", path)));
    for (flag, file) in &files {
        if file.is_dir() {
            return Err(format!("{flag}: {} is a directory", file.display()));
        }
        if file.exists() {
            access(file, Access::WRITE_OK).map_err(|error| format!("{flag}: {}: {error}", file.display()))?;
        } else if let Some(dir) = file.parent().filter(|dir| !settings.data_dir.starts_with(dir) || dir.exists()) {
            check_writable(flag, dir)?;
        }
    }
    match &settings.tokenizer_models_dir {
        Some(dir) if !dir.is_dir() => Err(format!("--tokenizer-models-dir: {} is not a directory", dir.display())),
        _ => Ok(()),
    }
}

/// Checks that the data directory is writable, or can be created.
pub(crate) fn check_data_dir(settings: &Settings) -> Result<(), String> {
    let existing = settings.data_dir.ancestors().find(|path| path.exists());
    check_writable("--data-dir", existing.unwrap_or(Path::new(".")))
}

fn check_writable(flag: &str, dir: &Path) -> Result<(), String> {
    if !dir.is_dir() {
        return Err(format!("{flag}: {} is not a directory", dir.display()));
    }
    access(dir, Access::WRITE_OK | Access::EXEC_OK).map_err(|error| format!("{flag}: {}: {error}", dir.display()))
}

//! Models whose chats and prompts this process can tokenize.

use crate::error::FileError;
use crate::jinja::Clock;
use crate::{LoadError, LocalModel};
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// Maximum number of slashes in the name of a model. Also ends the search if a symbolic link points to a folder above
/// it.
const MAX_SLASHES: usize = 4;

/// Models of a folder, in memory. The name of a model is its path below the folder: `Qwen/Qwen3-8B` is in
/// `FOLDER/Qwen/Qwen3-8B`. A symbolic link gives a model a second name, without loading it twice.
#[derive(Clone, Debug, Default)]
pub struct LocalModels {
    models: BTreeMap<String, Arc<LocalModel>>,
}

impl LocalModels {
    /// Loads all models of a folder.
    ///
    /// # Errors
    /// A file can't be read or isn't supported, or there is no model.
    pub fn load(dir: &Path) -> Result<Self, LoadError> {
        Self::load_with_clock(dir, || chrono::Local::now().naive_local())
    }

    pub(super) fn load_with_clock(dir: &Path, clock: Clock) -> Result<Self, LoadError> {
        let mut loader = Loader { clock, by_path: HashMap::new(), models: BTreeMap::new() };
        loader.load_folders(dir, "", 0)?;
        Ok(Self { models: loader.models })
    }

    /// Returns the model with this name. The name may be untrusted, since it is never used as a path.
    pub fn get(&self, model: &str) -> Option<&Arc<LocalModel>> {
        self.models.get(model)
    }

    /// Names of the models, sorted.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.models.keys().map(String::as_str)
    }
}

struct Loader {
    clock: Clock,
    /// Models by their path without symbolic links.
    by_path: HashMap<PathBuf, Arc<LocalModel>>,
    models: BTreeMap<String, Arc<LocalModel>>,
}

impl Loader {
    /// Loads the models below `parent`. Their names begin with `prefix`, which contains `slashes` slashes.
    fn load_folders(&mut self, parent: &Path, prefix: &str, slashes: usize) -> Result<(), LoadError> {
        let folders = list_folders(parent).map_err(|error| LoadError::new(parent, error))?;
        if folders.is_empty() && parent.join("tokenizer.json").exists() {
            return Err(LoadError::new(parent, FileError::UnnamedModel));
        }
        if folders.is_empty() {
            return Err(LoadError::new(parent, FileError::NoModel));
        }
        for (name, folder) in folders {
            let name = format!("{prefix}{name}");
            if folder.join("tokenizer.json").exists() {
                let model = self.load_model(&folder)?;
                self.models.insert(name, model);
            } else if slashes < MAX_SLASHES {
                self.load_folders(&folder, &format!("{name}/"), slashes + 1)?;
            } else {
                return Err(LoadError::new(&folder, FileError::TooDeep));
            }
        }
        Ok(())
    }

    fn load_model(&mut self, folder: &Path) -> Result<Arc<LocalModel>, LoadError> {
        let path = folder.canonicalize().map_err(|error| LoadError::new(folder, error))?;
        if let Some(model) = self.by_path.get(&path) {
            return Ok(model.clone());
        }
        let model = Arc::new(LocalModel::load(folder, self.clock)?);
        self.by_path.insert(path, model.clone());
        Ok(model)
    }
}

/// True for the hidden folders of download tools and Kubernetes, and for the folder in the root of an ext4 volume.
fn is_system_folder(name: &str) -> bool {
    name.starts_with('.') || name == "lost+found"
}

/// Returns the name and path of each subfolder that can contain models.
fn list_folders(parent: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        if !is_system_folder(&name) && entry.path().is_dir() {
            folders.push((name, entry.path()));
        }
    }
    Ok(folders)
}

//! Models whose chats and prompts this process can tokenize.

use crate::error::FileError;
use crate::jinja::Clock;
use crate::model_files::{self, TOKENIZER};
use crate::{LoadError, LocalModel, MemoryNeeds};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// Maximum number of slashes in the name of a model. Also ends the search if a symbolic link points to a folder above
/// it.
const MAX_SLASHES: usize = 4;
/// Prefix of the folder of a model in the cache of the Hugging Face Hub.
const HUB_PREFIX: &str = "models--";

/// Models of a folder, in memory. The name of a model is its path below the folder: `Qwen/Qwen3-8B` is in
/// `FOLDER/Qwen/Qwen3-8B`. A symbolic link gives a model a second name, without loading it twice. In the cache of the
/// Hugging Face Hub, a model has its name on the Hub.
#[derive(Clone, Debug, Default)]
pub struct LocalModels {
    entries: BTreeMap<String, Entry>,
}

/// The state of one model's folder.
#[derive(Clone, Debug, Default)]
struct Entry {
    /// The [`model_files::stamp`] of the files that were last read; `None` if they are to be read again.
    stamp: Option<u64>,
    /// The latest version that could be loaded, and its memory.
    model: Option<Arc<LocalModel>>,
    resident_bytes: u64,
    /// Why the latest files couldn't be loaded.
    error: Option<String>,
}

impl LocalModels {
    /// Loads all models of a folder. Also returns why each other subfolder was skipped, sorted by path.
    ///
    /// # Errors
    /// No model can be loaded. The error is that of the first folder that was skipped.
    pub fn load(dir: &Path) -> Result<(Self, Vec<LoadError>), LoadError> {
        Self::load_with_clock(dir, local_time)
    }

    pub(super) fn load_with_clock(dir: &Path, clock: Clock) -> Result<(Self, Vec<LoadError>), LoadError> {
        Self::default().update(dir, clock, |_| true)
    }

    /// Like [`LocalModels::load`], but reads only the models whose files have changed. A model keeps its version if the
    /// new one is invalid, or unless it `fits`. That function gets the memory of all models with the new one, and the
    /// peak of the new one alone.
    ///
    /// # Errors
    /// The folder has no model any longer.
    pub fn reload(&self, dir: &Path, fits: impl Fn(MemoryNeeds) -> bool) -> Result<Self, LoadError> {
        Ok(self.update(dir, local_time, fits)?.0)
    }

    fn update(
        &self,
        dir: &Path,
        clock: Clock,
        fits: impl Fn(MemoryNeeds) -> bool,
    ) -> Result<(Self, Vec<LoadError>), LoadError> {
        let all = Search::run(dir)?;
        let mut models = self.clone();
        models.entries.retain(|name, _| all.iter().flatten().any(|found| found.name == *name));
        let updated = all.into_iter().map(|found| models.update_model(found?, clock, &fits));
        let skipped: Vec<_> = updated.filter_map(Result::err).collect();
        if models.names().next().is_none() {
            return Err(skipped.into_iter().next().unwrap_or_else(|| LoadError::new(dir, FileError::NoModel)));
        }
        Ok((models, skipped))
    }

    fn update_model(
        &mut self,
        found: Found,
        clock: Clock,
        fits: impl Fn(MemoryNeeds) -> bool,
    ) -> Result<(), LoadError> {
        let stamp = Some(model_files::stamp(&found.real_folder));
        // The files are unchanged, or have been read under another name.
        if let Some(known) = self.entries.values().find(|entry| entry.stamp == stamp).cloned() {
            let entry = self.entries.entry(found.name).or_default();
            if entry.stamp != stamp {
                *entry = known;
            }
            return Ok(());
        }
        let others = self.entries.iter().filter(|(name, _)| **name != found.name);
        let by_model: HashMap<_, _> =
            others.filter_map(|(_, entry)| Some((Arc::as_ptr(entry.model.as_ref()?), entry.resident_bytes))).collect();
        let mut needs = MemoryNeeds::default();
        // The next step reports a file that can't be read.
        _ = needs.add_file(&found.folder.join(TOKENIZER));
        let has_room =
            fits(MemoryNeeds { resident_bytes: needs.resident_bytes + by_model.values().sum::<u64>(), ..needs });
        let loaded = match has_room {
            true => LocalModel::load(&found.folder, clock),
            false => Err(LoadError::new(&found.folder, FileError::TooLittleMemory)),
        };
        let entry = self.entries.entry(found.name).or_default();
        entry.stamp = stamp.filter(|_| has_room);
        entry.error = loaded.as_ref().err().map(ToString::to_string);
        entry.model = Some(Arc::new(loaded?));
        entry.resident_bytes = needs.resident_bytes;
        Ok(())
    }

    /// Estimates the memory of the models of a folder, without loading them. What can't be read needs none, and is
    /// reported by [`LocalModels::load`].
    pub fn memory_needs(dir: &Path) -> MemoryNeeds {
        let mut needs = MemoryNeeds::default();
        let mut seen = HashSet::new();
        for found in Search::run(dir).unwrap_or_default().into_iter().flatten() {
            if seen.insert(found.real_folder) {
                _ = needs.add_file(&found.folder.join(TOKENIZER));
            }
        }
        needs
    }

    /// Returns the model with this name. The name may be untrusted, since it is never used as a path.
    pub fn get(&self, model: &str) -> Option<&Arc<LocalModel>> {
        self.entries.get(model)?.model.as_ref()
    }

    /// Names of the models, sorted.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().filter(|(_, entry)| entry.model.is_some()).map(|(name, _)| name.as_str())
    }

    /// Names of the models whose latest files couldn't be loaded, each with the reason.
    pub fn errors(&self) -> impl Iterator<Item = (&str, &str)> {
        self.entries.iter().filter_map(|(name, entry)| Some((name.as_str(), entry.error.as_deref()?)))
    }
}

fn local_time() -> chrono::NaiveDateTime {
    chrono::Local::now().naive_local()
}

/// The folder of a model.
struct Found {
    name: String,
    folder: PathBuf,
    /// The folder without symbolic links.
    real_folder: PathBuf,
}

/// Each subfolder so far, with its model or with the reason why it is skipped.
struct Search(Vec<Result<Found, LoadError>>);

impl Search {
    fn run(dir: &Path) -> Result<Vec<Result<Found, LoadError>>, LoadError> {
        let mut search = Self(Vec::new());
        search.add_folders(dir, "", 0)?;
        Ok(search.0)
    }

    /// Adds the models below `parent`. Their names begin with `prefix`, which contains `slashes` slashes.
    fn add_folders(&mut self, parent: &Path, prefix: &str, slashes: usize) -> Result<(), LoadError> {
        let folders = list_folders(parent).map_err(|error| LoadError::new(parent, error))?;
        let has_tokenizer = parent.join(TOKENIZER).exists();
        if has_tokenizer {
            self.0.push(Err(LoadError::new(parent, FileError::UnnamedModel)));
        } else if folders.is_empty() {
            return Err(LoadError::new(parent, FileError::NoModel));
        }
        for (folder_name, folder) in folders {
            let name = format!("{prefix}{folder_name}");
            let added = if folder.join(TOKENIZER).exists() {
                self.add_model(name, &folder)
            } else if let Some(hub_name) = folder_name.strip_prefix(HUB_PREFIX) {
                self.add_from_hub_cache(hub_name.replace("--", "/"), &folder)
            } else if slashes < MAX_SLASHES {
                self.add_folders(&folder, &format!("{name}/"), slashes + 1)
            } else {
                Err(LoadError::new(&folder, FileError::TooDeep))
            };
            self.0.extend(added.err().map(Err));
        }
        Ok(())
    }

    /// Adds the revision that `refs/main` names, or else the only revision. The layout is described at
    /// <https://huggingface.co/docs/huggingface_hub/guides/manage-cache>.
    fn add_from_hub_cache(&mut self, name: String, folder: &Path) -> Result<(), LoadError> {
        let snapshots = folder.join("snapshots");
        let mut revisions = list_folders(&snapshots).map_err(|error| LoadError::new(&snapshots, error))?;
        if let Ok(main) = fs::read_to_string(folder.join("refs/main")) {
            revisions.retain(|(revision, _)| revision == main.trim());
        }
        let [(_, revision)] = &revisions[..] else { return Err(LoadError::new(folder, FileError::UnknownRevision)) };
        if !revision.join(TOKENIZER).exists() {
            return Err(LoadError::new(revision, FileError::NoModel));
        }
        self.add_model(name, revision)
    }

    fn add_model(&mut self, name: String, folder: &Path) -> Result<(), LoadError> {
        let real_folder = folder.canonicalize().map_err(|error| LoadError::new(folder, error))?;
        self.0.push(Ok(Found { name, folder: folder.to_owned(), real_folder }));
        Ok(())
    }
}

/// True for the hidden folders of download tools and Kubernetes, and for the folder in the root of an ext4 volume.
fn is_system_folder(name: &str) -> bool {
    name.starts_with('.') || name == "lost+found"
}

/// Returns the name and path of each subfolder that can contain models, sorted.
fn list_folders(parent: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        if !is_system_folder(&name) && entry.path().is_dir() {
            folders.push((name, entry.path()));
        }
    }
    folders.sort();
    Ok(folders)
}

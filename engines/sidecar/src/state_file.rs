//! Saves a replica's blocks to a file, so that a restarted sidecar can resume. An engine announces each block only
//! once, and its replay buffer is short. The file contains hashes, but no tokens.

use crate::blocks::{BlockMap, Inconvertible, MapV1, MapV2};
use crate::reporter::{Identity, Reporter};
use crate::subscription::Position;
use prefixd_kinds::metrics::MAX_RANKS;
use prefixd_storage::atomic_file::{read_synced, write_atomically};
use prefixd_storage::codec::{self, CodecError, Magic};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use xxhash_rust::xxh3::xxh3_128;

const MAGIC: Magic = *b"PXSB";
/// Version of the format. Raise it with every change of [`BlockMap`]'s fields, and keep reading earlier versions.
const VERSION: u16 = 3;
/// Largest file.
const MAX_BYTES: usize = 2 << 30;
const EXTENSION: &str = "blocks";
const PRIVATE_DIR_MODE: u32 = 0o700;
/// The permission bits that let the group or other users write.
const WRITABLE_BY_OTHERS: u32 = 0o022;
/// Minimum interval between two writes.
const INTERVAL: Duration = Duration::from_secs(10);
/// The interval grows with the map, which limits the rate to 400 KB/s.
const INTERVAL_PER_BLOCK: Duration = Duration::from_micros(100);
/// Age at which the files of other replicas are removed.
const MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Limits the periodic writes of all ranks, each of which takes a thread for as long as the disk stalls.
static PERIODIC_WRITES: Semaphore = Semaphore::const_new(16);

/// Content of a file. `Map` is a reference when it is written.
#[derive(Serialize, Deserialize)]
pub(crate) struct Saved<Map = BlockMap> {
    /// Start of the engine's process in seconds since the Unix epoch, if the engine reports it.
    pub(crate) started_at: Option<f64>,
    /// The last message that was applied to the map.
    pub(crate) position: Position,
    pub(crate) map: Map,
}

/// The default folder of the files, for the current user.
pub fn default_state_dir() -> PathBuf {
    std::env::temp_dir().join(format!("prefixd-sidecar-{}", rustix::process::geteuid().as_raw()))
}

/// The files in a folder by name, each with the time at which it was saved, in microseconds since the Unix epoch.
/// Blocks on the file system.
pub fn saved_files(dir: &Path) -> HashMap<String, u64> {
    let saved = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok().filter(|name| is_file_name(name))?;
        let since_epoch = entry.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        Some((name, u64::try_from(since_epoch.as_micros()).ok()?))
    };
    readable_entries(dir).filter_map(saved).collect()
}

/// Stores a file from another node, with `saved_us` as its modification time. Blocks on the file system.
///
/// # Errors
/// The name is not that of such a file, or it can't be written.
pub fn store_copy(dir: &Path, name: &str, saved_us: u64, content: &[u8]) -> io::Result<()> {
    if !is_file_name(name) {
        return Err(io::Error::other(format!("{name:?} is not a file of saved blocks")));
    }
    let path = dir.join(name);
    write(&path, content)?;
    File::options().write(true).open(path)?.set_modified(UNIX_EPOCH + Duration::from_micros(saved_us))
}

/// Replaces a file. Its folder is created, unless the one above it is gone too.
fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        // The folder usually exists. Any other error also fails the write.
        _ = DirBuilder::new().mode(PRIVATE_DIR_MODE).create(dir);
    }
    write_atomically(path, content)
}

fn is_file_name(name: &str) -> bool {
    let Some((hash, extension)) = name.split_once('.') else { return false };
    extension == EXTENSION && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Lists a folder, and ignores all errors.
fn readable_entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// The file of one replica.
pub(crate) struct StateFile {
    path: PathBuf,
    /// Position of the latest write.
    saved: Option<Position>,
    saved_at: Instant,
    writing: Option<JoinHandle<()>>,
}

impl StateFile {
    /// Finds the file of a replica and reads it, if it is valid and within `max_bytes`. Creates the folder. Blocks on
    /// the file system.
    ///
    /// # Errors
    /// The folder can't be created, other users can write to it, or the file has a later version and must be kept.
    pub(crate) fn open(dir: &Path, identity: &Identity, max_bytes: usize) -> io::Result<(Self, Option<Saved>)> {
        DirBuilder::new().recursive(true).mode(PRIVATE_DIR_MODE).create(dir)?;
        let folder = fs::metadata(dir)?;
        let is_private = folder.uid() == rustix::process::geteuid().as_raw() && folder.mode() & WRITABLE_BY_OTHERS == 0;
        // The default folder is in the temporary directory, where any user could have created it.
        if dir == default_state_dir() && !is_private {
            return Err(io::Error::other("other users can write to it"));
        }
        let path = path_of(dir, identity, &identity.replica.replica_id);
        let saved = match read(&path, max_bytes) {
            Ok(saved) => saved,
            Err(error) if is_unknown_version(&error) => {
                return Err(io::Error::other(format!("{error}; delete {} and restart", path.display())));
            }
            Err(error) => {
                warn_of_ignored(&path, &error);
                None
            }
        };
        remove_old_files(dir);
        Ok((Self { path, saved: None, saved_at: Instant::now(), writing: None }, saved))
    }

    /// Reads what a replica has saved under an earlier id, unless it has its own file by now. The earlier file stays
    /// until it is [too old](MAX_AGE), because another sidecar may have that id. Blocks on the file system.
    pub(crate) fn read_earlier(&self, identity: &Identity, earlier_id: &str, max_bytes: usize) -> Option<Saved> {
        if self.path.exists() {
            return None;
        }
        let path = path_of(self.path.parent()?, identity, earlier_id);
        read(&path, max_bytes).inspect_err(|error| warn_of_ignored(&path, error)).ok()?
    }

    /// Starts to write the blocks, if they have changed and the last write was long enough ago.
    pub(crate) fn save_if_due(&mut self, reporter: &Reporter) {
        let blocks = u32::try_from(reporter.map().slots()).unwrap_or(u32::MAX);
        let interval = INTERVAL.max(INTERVAL_PER_BLOCK * blocks);
        if self.saved_at.elapsed() >= interval
            && self.writing.as_ref().is_none_or(JoinHandle::is_finished)
            && let Ok(permit) = PERIODIC_WRITES.try_acquire()
        {
            self.start_writing(reporter, Some(permit));
        }
    }

    /// Writes the blocks for the last time.
    pub(crate) async fn close(mut self, reporter: &Reporter) {
        self.wait().await;
        self.start_writing(reporter, None);
        self.wait().await;
    }

    async fn wait(&mut self) {
        if let Some(writing) = self.writing.take() {
            _ = writing.await;
        }
    }

    fn start_writing(&mut self, reporter: &Reporter, permit: Option<SemaphorePermit<'static>>) {
        let Some(position) = reporter.position().filter(|position| self.saved != Some(*position)) else { return };
        let path = self.path.clone();
        let is_first = self.saved.is_none();
        self.saved = Some(position);
        self.saved_at = Instant::now();
        let content = Saved { started_at: reporter.identity().started_at, position, map: reporter.map() };
        let bytes = codec::encode_within(MAGIC, VERSION, &content, MAX_BYTES).map_err(io::Error::other);
        self.writing = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = bytes.and_then(|bytes| write(&path, &bytes))
                && is_first
            {
                tracing::warn!(file = %path.display(), %error, "can't save the engine's blocks: check --state-dir");
            }
            drop(permit);
        }));
    }
}

fn path_of(dir: &Path, identity: &Identity, replica_id: &str) -> PathBuf {
    let Identity { tenant_id, model_id, replica, .. } = identity;
    let names = format!("{:?}", [tenant_id.as_str(), model_id, replica_id, &replica.hash_scheme]);
    dir.join(format!("{:032x}.{EXTENSION}", xxh3_128(names.as_bytes())))
}

fn read(path: &Path, max_bytes: usize) -> io::Result<Option<Saved>> {
    let Some(bytes) = read_synced(path, max_bytes.min(MAX_BYTES))? else { return Ok(None) };
    let saved = match codec::decode_within::<Saved>(MAGIC, VERSION..=VERSION, &bytes, MAX_BYTES) {
        Ok(saved) => Saved { map: saved.map.restored(), ..saved },
        Err(CodecError::UnsupportedVersion { found: 1, .. }) => convert::<MapV1>(1, &bytes)?,
        Err(CodecError::UnsupportedVersion { found: 2, .. }) => convert::<MapV2>(2, &bytes)?,
        Err(error) => return Err(io::Error::other(error)),
    };
    Ok(Some(saved))
}

/// Decodes a file of an earlier version, whose map has the type `Map`.
fn convert<Map>(version: u16, bytes: &[u8]) -> io::Result<Saved>
where
    Map: DeserializeOwned + TryInto<BlockMap, Error = Inconvertible>,
{
    let old: Saved<Map> = codec::decode_within(MAGIC, version..=version, bytes, MAX_BYTES).map_err(io::Error::other)?;
    let map = old.map.try_into().map_err(io::Error::other)?;
    Ok(Saved { started_at: old.started_at, position: old.position, map })
}

fn warn_of_ignored(path: &Path, error: &io::Error) {
    tracing::warn!(file = %path.display(), %error, "ignoring the blocks that the last sidecar saved");
}

fn is_unknown_version(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(CodecError::UnsupportedVersion { .. }))
}

/// Keeps only the newest files in the folder of one engine, up to `max_bytes`. An engine that keeps renaming its model
/// would fill the disk. Blocks on the file system.
pub fn trim_folder(dir: &Path, max_bytes: usize) {
    let mut files: Vec<(String, u64)> = saved_files(dir).into_iter().collect();
    files.sort_unstable_by_key(|(_, saved_us)| *saved_us);
    let mut bytes = 0;
    for (newer_files, (name, _)) in files.iter().rev().enumerate() {
        let path = dir.join(name);
        bytes += fs::metadata(&path).map_or(0, |file| file.len());
        if newer_files >= MAX_RANKS || bytes > max_bytes as u64 {
            _ = fs::remove_file(path);
        }
    }
}

/// Removes week-old files from the subfolders of `dir`, and then empty subfolders. Blocks on the file system.
pub fn remove_old_folders(dir: &Path) {
    for folder in readable_entries(dir).map(|entry| entry.path()) {
        remove_old_files(&folder);
        _ = fs::remove_dir(folder);
    }
}

fn remove_old_files(dir: &Path) {
    for path in readable_entries(dir).map(|entry| entry.path()) {
        let age = fs::metadata(&path).ok().and_then(|file| file.modified().ok()?.elapsed().ok());
        if path.extension().is_some_and(|extension| extension == EXTENSION) && age.is_some_and(|age| age > MAX_AGE) {
            _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::{Adapter, Attention, Batch, Event, Medium, Removed, Stored};
    use crate::subscription::Update;
    use prefixd_index::fingerprint::{self, HYBRID_MARKER, resume_point};
    use prefixd_test_support::fixtures::{children, examples, releases};
    use std::collections::BTreeSet;

    #[test]
    fn replaces_a_damaged_file_but_no_file_of_a_later_version() {
        let dir = tempfile::tempdir().unwrap();
        let open = || StateFile::open(dir.path(), &Identity::default(), MAX_BYTES);
        let path = open().unwrap().0.path;
        let version = VERSION + 1;
        fs::write(&path, codec::encode(MAGIC, version, "other blocks").unwrap()).unwrap();
        let error = open().err().unwrap().to_string();
        assert!(error.contains(&format!("format version {version} is not readable")), "{error}");
        fs::write(&path, "damaged").unwrap();
        assert!(open().unwrap().1.is_none());
    }

    #[test]
    fn reads_the_files_of_released_versions() {
        for release in releases() {
            let engines = children(&release.join("data/engines"));
            let file = engines.iter().flat_map(|engine| children(engine)).next().unwrap();
            let Saved { mut map, .. } = read(&file, MAX_BYTES).unwrap().unwrap();
            assert_eq!(map.block_size(), 16);
            map.report_all();
            let chains = map.take_changes(MAX_BYTES).stored;
            assert_eq!(chains.len(), 1);
            assert_eq!(chains[0].hashes.len(), 25);
            assert_eq!(chains[0].start_tokens, 0);
            assert_eq!(chains[0].tier, 1);
        }
    }

    /// Opens a replica whose file is one of those in `fixtures/`.
    fn open_fixture(name: &str) -> Option<Saved> {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name);
        fs::copy(fixture, path_of(dir.path(), &Identity::default(), "")).unwrap();
        StateFile::open(dir.path(), &Identity::default(), MAX_BYTES).unwrap().1
    }

    /// Returns the hashes that a map reports, each with its tier.
    fn reported(map: &mut BlockMap) -> BTreeSet<(u64, u8)> {
        map.report_all();
        let mut entries = BTreeSet::new();
        for chain in map.take_changes(MAX_BYTES).stored {
            entries.extend(chain.hashes.iter().map(|hash| (*hash, chain.tier)));
        }
        entries
    }

    /// Returns the prefix hashes of the prompt in the fixtures of version 1.
    fn prompt_hashes() -> [u64; 4] {
        let tokens: Vec<u32> = (0..64).collect();
        fingerprint::chain(&tokens, 16).collect::<Vec<_>>().try_into().unwrap()
    }

    fn evict(map: &mut BlockMap, name: u64) {
        map.apply(&Event::Removed(Removed { hashes: vec![name], medium: Medium::Gpu, group: 0 }));
    }

    #[test]
    fn reads_the_files_of_nodes_in_versions_2_and_3() {
        for name in ["v2/node.blocks", "v3/node.blocks"] {
            let mut map = open_fixture(name).unwrap().map;
            assert_eq!((map.block_size(), map.held()), (16, 25), "{name}");
            map.report_all();
            let [chain] = &map.take_changes(MAX_BYTES).stored[..] else { panic!("{name}") };
            assert_eq!((chain.hashes.len(), chain.start_tokens, chain.tier), (25, 0, 1), "{name}");
        }
    }

    #[test]
    fn continues_a_prompt_of_version_1_without_its_offloaded_copies() {
        let [first, second, third, fourth] = prompt_hashes();
        let Saved { started_at, position, mut map } = open_fixture("v1/offloaded.blocks").unwrap();
        assert_eq!((started_at, position), (Some(1.5), Position { number: 7, digest: 8 }));
        assert_eq!(map.adapter_name(1), "sql");
        assert_eq!(reported(&mut map), BTreeSet::from([(first, 1), (second, 1)]));

        map.apply(&Event::Stored(Stored {
            hashes: vec![3, 4],
            parent: Some(2),
            tokens: (32..64).collect(),
            block_size: 16,
            adapter: Adapter::Named("sql".into()),
            ..Stored::default()
        }));
        assert_eq!(reported(&mut map), BTreeSet::from([(first, 1), (second, 1), (third, 1), (fourth, 1)]));
    }

    #[test]
    fn the_engine_can_evict_the_blocks_that_version_1_has_recovered() {
        let mut map = open_fixture("v1/recovered.blocks").unwrap().map;
        assert_eq!(reported(&mut map), prompt_hashes().map(|hash| (hash, 1)).into());
        for name in [4, 3, 2, 1] {
            evict(&mut map, name);
        }
        assert_eq!(reported(&mut map), BTreeSet::new());
    }

    #[test]
    fn only_the_held_blocks_of_version_1_are_resume_points() {
        let [first, second, ..] = prompt_hashes();
        let in_gpu = |hashes: &[u64]| hashes.iter().map(|hash| (*hash, 1)).collect::<BTreeSet<_>>();
        let mut map = open_fixture("v1/hybrid.blocks").unwrap().map;
        assert_eq!(reported(&mut map), in_gpu(&[HYBRID_MARKER, first, second, resume_point(second)]));
        evict(&mut map, 2);
        assert_eq!(reported(&mut map), in_gpu(&[HYBRID_MARKER, first]));
    }

    #[test]
    fn starts_without_the_blocks_that_cannot_be_converted() {
        for name in ["v1/several-names.blocks", "v1/single-pages.blocks", "v1/router-hashes.blocks"] {
            assert!(open_fixture(name).is_none(), "{name}");
        }
    }

    #[test]
    fn an_earlier_id_counts_only_until_the_replica_has_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity::default();
        let saved = Saved { started_at: None, position: Position::default(), map: hybrid_map() };
        let earlier_path = path_of(dir.path(), &identity, "earlier");
        fs::write(&earlier_path, codec::encode(MAGIC, VERSION, &saved).unwrap()).unwrap();
        let (file, _) = StateFile::open(dir.path(), &identity, MAX_BYTES).unwrap();

        assert_eq!(file.read_earlier(&identity, "earlier", MAX_BYTES).unwrap().map.held(), 3);
        assert!(earlier_path.exists());
        let other_tenant = Identity { tenant_id: "other".into(), ..Identity::default() };
        assert!(file.read_earlier(&other_tenant, "earlier", MAX_BYTES).is_none());
        fs::write(&file.path, "damaged").unwrap();
        assert!(file.read_earlier(&identity, "earlier", MAX_BYTES).is_none());
    }

    /// Returns the blocks of a hybrid model with an adapter. One block also has a copy in host memory.
    fn hybrid_map() -> BlockMap {
        let prompt = Stored {
            hashes: vec![1, 2, 3],
            tokens: (0..48).collect(),
            block_size: 16,
            adapter: Adapter::Named("sql".into()),
            attention: Attention::WholePrefix,
            ..Stored::default()
        };
        let window = Stored { group: 1, attention: Attention::Window(32), ..prompt.clone() };
        let state = Stored { group: 2, attention: Attention::State, ..prompt.clone() };
        let offloaded = Stored { hashes: vec![1], medium: Medium::Host, ..Stored::default() };
        let mut map = BlockMap::default();
        for stored in [prompt, window, state, offloaded] {
            map.apply(&Event::Stored(stored));
        }
        map
    }

    #[test]
    fn continues_with_the_hybrid_models_of_released_versions() {
        let position = Position { number: 7, digest: 8 };
        let current = Saved { started_at: Some(1.5), position, map: hybrid_map() };
        let after_removals = |mut map: BlockMap| {
            map.apply(&Event::Removed(Removed { hashes: vec![3], medium: Medium::Gpu, group: 1 }));
            map.apply(&Event::Removed(Removed { hashes: vec![1], medium: Medium::Gpu, group: 0 }));
            map.report_all();
            map.take_changes(MAX_BYTES)
        };
        let expected = after_removals(hybrid_map());
        assert!(!expected.stored.is_empty());

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("example");
        for example in examples("hybrid.blocks", &codec::encode(MAGIC, VERSION, &current).unwrap()) {
            fs::write(&path, example).unwrap();
            let saved = read(&path, MAX_BYTES).unwrap().unwrap();
            assert_eq!(saved.started_at, current.started_at);
            assert_eq!(saved.position, position);
            assert_eq!(saved.map.adapter_name(1), "sql");
            assert_eq!(after_removals(saved.map), expected);
        }
    }

    #[test]
    fn saved_blocks_are_read_only_for_the_same_names_and_within_the_budget() {
        let dir = tempfile::tempdir().unwrap();
        let open = |identity: &Identity, max_bytes: usize| StateFile::open(dir.path(), identity, max_bytes).unwrap();
        let saved = Saved { started_at: None, position: Position::default(), map: hybrid_map() };
        let path = open(&Identity::default(), MAX_BYTES).0.path;
        fs::write(path, codec::encode(MAGIC, VERSION, &saved).unwrap()).unwrap();
        let changes: [fn(&mut Identity); 4] = [
            |identity| identity.tenant_id.push('x'),
            |identity| identity.model_id.push('x'),
            |identity| identity.replica.replica_id.push('x'),
            |identity| identity.replica.hash_scheme.push('x'),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut other = Identity::default();
            change(&mut other);
            assert!(open(&other, MAX_BYTES).1.is_none(), "change {number}");
        }
        assert!(open(&Identity::default(), MAX_BYTES).1.is_some());
        assert!(open(&Identity::default(), 16).1.is_none());
    }

    #[test]
    fn a_copy_cannot_leave_its_folder() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["../a.blocks", "a/a.blocks", "a.other"] {
            assert!(store_copy(dir.path(), name, 0, &[]).is_err(), "{name}");
        }
    }

    #[tokio::test]
    async fn the_blocks_are_saved_again_after_each_interval() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = StateFile::open(dir.path(), &Identity::default(), MAX_BYTES).unwrap();
        let mut reporter = Reporter::new(Identity::default(), Instant::now());
        for number in 1..=3 {
            let position = Position { number, digest: 0 };
            reporter.update(&Update::Events(Batch::default(), position), Instant::now());
            file.saved_at -= INTERVAL;
            file.save_if_due(&reporter);
            // The finished write stays in its place, as it does between two calls.
            while !file.writing.as_ref().unwrap().is_finished() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(read(&file.path, MAX_BYTES).unwrap().unwrap().position, position);
        }
    }
}

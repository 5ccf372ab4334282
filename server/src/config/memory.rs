//! Reads the memory limit of the process from the machine and its cgroups, and checks settings and usage against it.

use crate::config::Config;
use crate::finding_codes as codes;
use prefixd_index::limits::MAX_INDEX_BYTES;
use prefixd_net::memory_guard;
use prefixd_proto::finding::{Finding, Severity};
use prefixd_tokenizer::{LocalModels, MemoryNeeds};
use procfs::process::Process;
use std::fs::read_to_string;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// Default share of the memory for the index. The rest is for calls, queues, caches and snapshots.
const INDEX_PERCENT: u64 = 40;
/// Share of the limit above which the memory counts as exhausted.
const EXHAUSTED_PERCENT: u64 = 90;
/// Memory that is assumed if /proc/meminfo can't be read, as on systems other than Linux.
const ASSUMED_BYTES: u64 = 4_096 * MIB;

/// Minimum memory of a node.
const MIN_BYTES: u64 = 256 * MIB;
/// Memory that a node needs in addition to the index, the write queue and the messages of calls.
const BASE_BYTES: u64 = 96 * MIB;
/// Memory of a node before it loads anything.
const PROGRAM_BYTES: u64 = 16 * MIB;

/// Recent lookups take at most the node's memory divided by this.
const LOOKUPS_DIVISOR: u64 = 16;
/// Memory for recent lookups that [`BASE_BYTES`] includes.
const BASE_LOOKUPS_BYTES: u64 = 16 * MIB;
/// Maximum memory for recent lookups. It holds a minute of 500 lookups per second with 32,000 tokens.
const MAX_LOOKUPS_BYTES: u64 = 512 * MIB;

/// The pre-images of a snapshot take at most the node's memory divided by this.
const PREIMAGES_DIVISOR: u64 = 32;
/// Memory for pre-images that [`BASE_BYTES`] includes.
const BASE_PREIMAGES_BYTES: u64 = 4 * MIB;
/// Maximum memory for pre-images. It lets reports continue at full speed while the disk pauses for seconds.
const MAX_PREIMAGES_BYTES: u64 = 256 * MIB;
/// Time for which a node reports that it has closed a connection for lack of memory.
const SHORTAGE_FINDING_TIME: Duration = Duration::from_mins(30);

/// The node has less memory than its settings need.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TooLittleMemory {
    #[error(
        "this node has {node_mib} MiB of memory, but needs at least {} MiB: raise its memory limit",
        MIN_BYTES / MIB
    )]
    ForAnyNode { node_mib: u64 },
    #[error(
        "this node has {node_mib} MiB of memory, but its settings need at least {needed_mib} MiB: raise its memory \
         limit, or lower --max-index-bytes, --max-call-bytes or --max-message-bytes"
    )]
    ForSettings { node_mib: u64, needed_mib: u64 },
    #[error(
        "this node has {node_mib} MiB of memory, but needs about {needed_mib} MiB with the tokenizers in \
         --tokenizer-models-dir: raise its memory limit, or remove the models that it doesn't need"
    )]
    WithTokenizers { node_mib: u64, needed_mib: u64 },
}

/// Checks that the limits of a configuration fit into the memory of this process.
pub(crate) fn check(config: &Config) -> Result<(), TooLittleMemory> {
    check_bytes(node_bytes(), configured_bytes(config))?;
    let dir = config.settings.tokenizer_models_dir.as_deref();
    check_tokenizers(node_bytes(), configured_bytes(config), dir.map(LocalModels::memory_needs).unwrap_or_default())
}

/// True if a running node can load one more tokenizer. `needs` has the memory of all, and the peak of that one.
pub(crate) fn fits_tokenizers(config: &Config, needs: MemoryNeeds) -> bool {
    let node_bytes = node_bytes();
    let has_room_now = needed_limit(used_bytes().unwrap_or(0) + needs.peak_bytes) <= node_bytes;
    has_room_now && check_tokenizers(node_bytes, configured_bytes(config), needs).is_ok()
}

/// The tokenizers are loaded before the index, so their peak shares the memory only with the program.
fn check_tokenizers(node_bytes: u64, configured_bytes: u64, needs: MemoryNeeds) -> Result<(), TooLittleMemory> {
    let running_bytes = needed_limit(configured_bytes + BASE_BYTES + needs.resident_bytes);
    let needed_bytes = running_bytes.max(PROGRAM_BYTES + needs.peak_bytes);
    if needed_bytes > node_bytes {
        // The default limits would take up to two thirds of any further memory.
        let missing_bytes = running_bytes.saturating_sub(node_bytes);
        let needed_mib = needed_bytes.max(node_bytes + 3 * missing_bytes).div_ceil(MIB);
        return Err(TooLittleMemory::WithTokenizers { node_mib: node_bytes / MIB, needed_mib });
    }
    Ok(())
}

/// The lowest limit with which a node that uses this much memory doesn't count as [exhausted](is_exhausted).
fn needed_limit(used_bytes: u64) -> u64 {
    used_bytes.saturating_mul(100) / EXHAUSTED_PERCENT
}

fn configured_bytes(config: &Config) -> u64 {
    let buffer_bytes = config.write_queue_bytes() + config.max_call_bytes();
    config.max_index_bytes() + buffer_bytes as u64
}

/// Returns the memory for [recent lookups](crate::recent_lookups).
pub(crate) fn recent_lookups_bytes(config: &Config) -> usize {
    lookups_bytes(node_bytes(), configured_bytes(config)) as usize
}

fn lookups_bytes(node_bytes: u64, configured_bytes: u64) -> u64 {
    let available_bytes = BASE_LOOKUPS_BYTES + spare_bytes(node_bytes, configured_bytes) / 2;
    (node_bytes / LOOKUPS_DIVISOR).min(available_bytes).min(MAX_LOOKUPS_BYTES)
}

/// Returns the memory for the old values of the entries that change during a snapshot.
pub(crate) fn snapshot_preimage_bytes(config: &Config) -> usize {
    preimage_bytes(node_bytes(), configured_bytes(config)) as usize
}

fn preimage_bytes(node_bytes: u64, configured_bytes: u64) -> u64 {
    let available_bytes = BASE_PREIMAGES_BYTES + spare_bytes(node_bytes, configured_bytes) / 4;
    (node_bytes / PREIMAGES_DIVISOR).min(available_bytes).min(MAX_PREIMAGES_BYTES)
}

/// The memory that the settings leave.
fn spare_bytes(node_bytes: u64, configured_bytes: u64) -> u64 {
    node_bytes.saturating_sub(configured_bytes + BASE_BYTES)
}

fn check_bytes(node_bytes: u64, configured_bytes: u64) -> Result<(), TooLittleMemory> {
    let node_mib = node_bytes / MIB;
    let needed_bytes = needed_limit(configured_bytes + BASE_BYTES);
    // If both requirements are missed, the error names the higher one.
    if needed_bytes > node_bytes.max(MIN_BYTES) {
        return Err(TooLittleMemory::ForSettings { node_mib, needed_mib: needed_bytes.div_ceil(MIB) });
    }
    if node_bytes < MIN_BYTES {
        return Err(TooLittleMemory::ForAnyNode { node_mib });
    }
    Ok(())
}

/// Returns the memory limit of this process.
pub fn node_bytes() -> u64 {
    read_lowest_limit(Path::new("/")).unwrap_or(ASSUMED_BYTES)
}

/// True if the process uses almost all of its memory. Pages of files don't count, since the kernel can reclaim them.
/// False if the usage is unknown.
pub fn is_exhausted() -> bool {
    static CACHED_LIMIT: LazyLock<u64> = LazyLock::new(node_bytes);
    let Some(used_bytes) = used_bytes() else { return false };
    let is_near = |limit: u64| needed_limit(used_bytes) > limit;
    // The cached limit saves reading the cgroup files in the common case. It may have been raised since, so confirm.
    is_near(*CACHED_LIMIT) && is_near(node_bytes())
}

fn used_bytes() -> Option<u64> {
    let pages = Process::myself().and_then(|process| process.statm()).ok()?;
    Some(pages.resident.saturating_sub(pages.shared) * procfs::page_size())
}

/// Returns a finding if a port has recently closed a connection because [`is_exhausted`].
pub(crate) fn shortage_finding() -> Option<Finding> {
    shortage_finding_after(memory_guard::last_closed_at()?.elapsed())
}

fn shortage_finding_after(elapsed: Duration) -> Option<Finding> {
    let problem = "the node was almost out of memory, and closed the connections that kept sending";
    let fix = "raise its memory limit, or lower --max-index-bytes or --max-connections";
    (elapsed < SHORTAGE_FINDING_TIME)
        .then(|| Finding::new(Severity::Degraded, codes::MEMORY_EXHAUSTED, problem, fix).public())
}

/// Default of --max-index-bytes.
pub(super) fn default_index_bytes() -> u64 {
    (node_bytes() / 100 * INDEX_PERCENT).min(MAX_INDEX_BYTES)
}

/// Returns the lowest of the machine's memory and the limits of this process's cgroups, in the file system at `root`.
fn read_lowest_limit(root: &Path) -> Option<u64> {
    let machine = machine_bytes(root)?;
    // A kernel without cgroups lacks this file.
    let cgroups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    Some(cgroups.lines().filter_map(|line| cgroup_limit(root, line)).fold(machine, u64::min))
}

fn machine_bytes(root: &Path) -> Option<u64> {
    let meminfo = read_to_string(root.join("proc/meminfo")).ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim_end_matches("kB").trim().parse().ok()?;
    Some(kib.saturating_mul(1_024))
}

/// Returns the lowest memory limit of a cgroup and its ancestors. `line` is `ID:CONTROLLER:PATH`, as in cgroups(7).
fn cgroup_limit(root: &Path, line: &str) -> Option<u64> {
    let (_id, rest) = line.split_once(':')?;
    let (controller, path) = rest.split_once(':')?;
    let (mount, file) = match controller {
        // Version 2 has a single hierarchy, and names no controller.
        "" => ("sys/fs/cgroup", "memory.max"),
        "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        _ => return None,
    };
    let read_limit = |cgroup: &Path| {
        let text = read_to_string(root.join(mount).join(cgroup).join(file)).ok()?;
        // A cgroup without a limit has no file, or the word "max".
        text.trim().parse::<u64>().ok()
    };
    Path::new(path.trim_start_matches('/')).ancestors().filter_map(read_limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokenizers_need_memory_beside_the_index_and_while_they_load() {
        let check = |resident_mib: u64, peak_mib: u64| {
            let needs = MemoryNeeds { resident_bytes: resident_mib * MIB, peak_bytes: peak_mib * MIB };
            check_tokenizers(512 * MIB, 300 * MIB, needs)
        };
        assert_eq!(check(64, 400), Ok(()));
        assert_eq!(check(72, 400), Err(TooLittleMemory::WithTokenizers { node_mib: 512, needed_mib: 536 }));
        assert_eq!(check(64, 500), Err(TooLittleMemory::WithTokenizers { node_mib: 512, needed_mib: 516 }));
    }

    #[test]
    fn too_little_memory_names_the_minimum() {
        assert!(check_bytes(128 << 20, 84 << 20).unwrap_err().to_string().contains("at least 256 MiB"));
        assert!(check_bytes(512 << 20, 500 << 20).unwrap_err().to_string().contains("at least 663 MiB"));
    }

    #[test]
    fn the_settings_must_fit_below_the_point_of_exhaustion() {
        let buffer_bytes = 32 * MIB;
        assert_eq!(check_bytes(MIN_BYTES, MIN_BYTES / 100 * INDEX_PERCENT + buffer_bytes), Ok(()));
        let refusal = TooLittleMemory::ForSettings { node_mib: 256, needed_mib: 285 };
        assert_eq!(check_bytes(MIN_BYTES, 128 * MIB + buffer_bytes), Err(refusal));
    }

    #[test]
    fn recent_lookups_follow_the_memory_that_the_settings_leave() {
        for (node_mib, configured_mib, lookups_mib) in
            [(256, 135, 16), (4_096, 2_000, 256), (4_096, 4_000, 16), (65_536, 13_000, 512)]
        {
            assert_eq!(lookups_bytes(node_mib * MIB, configured_mib * MIB), lookups_mib * MIB);
        }
    }

    #[test]
    fn preimages_follow_the_memory_that_the_settings_leave() {
        for (node_mib, configured_mib, preimage_mib) in [(256, 135, 8), (4_096, 4_000, 4), (65_536, 13_000, 256)] {
            assert_eq!(preimage_bytes(node_mib * MIB, configured_mib * MIB), preimage_mib * MIB);
        }
    }

    #[test]
    fn the_finding_of_a_shortage_ends() {
        assert!(shortage_finding_after(Duration::ZERO).is_some());
        assert!(shortage_finding_after(SHORTAGE_FINDING_TIME).is_none());
    }

    #[test]
    fn the_lowest_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        };
        write("proc/meminfo", "MemTotal:        8000 kB\nMemFree: 1 kB\n");
        assert_eq!(read_lowest_limit(root.path()), Some(8_192_000));
        write("proc/self/cgroup", "4:memory:/docker/a\n0::/pod/container\n");
        write("sys/fs/cgroup/pod/container/memory.max", "max\n");
        assert_eq!(read_lowest_limit(root.path()), Some(8_192_000));
        write("sys/fs/cgroup/pod/memory.max", "5000\n");
        assert_eq!(read_lowest_limit(root.path()), Some(5_000));
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n");
        assert_eq!(read_lowest_limit(root.path()), Some(4_000));
    }
}

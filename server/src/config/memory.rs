//! The memory that a node may use.

use prefixd_index::limits::MAX_INDEX_BYTES;
use procfs::process::Process;
use std::fs::read_to_string;
use std::path::Path;
use std::sync::LazyLock;

/// Memory for the index by default, in percent. A node that gets a snapshot from the leader has two indexes for a while.
const INDEX_PERCENT: u64 = 40;
/// Use in percent from which the memory is exhausted.
const EXHAUSTED_PERCENT: u64 = 90;
/// Memory that is assumed on systems other than Linux.
const ASSUMED_BYTES: u64 = 4 << 30;

/// The memory that this process may use.
pub fn node_bytes() -> u64 {
    limit(Path::new("/")).unwrap_or(ASSUMED_BYTES)
}

/// True if the process uses almost all of its memory. Pages of files don't count, since the kernel can reclaim them.
pub fn is_exhausted() -> bool {
    static BYTES_AT_START: LazyLock<u64> = LazyLock::new(node_bytes);
    let Ok(pages) = Process::myself().and_then(|process| process.statm()) else { return false };
    let used_bytes = pages.resident.saturating_sub(pages.shared) * procfs::page_size();
    let is_near = |limit: u64| used_bytes > limit / 100 * EXHAUSTED_PERCENT;
    // The limit may have been raised since the start.
    is_near(*BYTES_AT_START) && is_near(node_bytes())
}

/// Default of --max-index-bytes.
pub(super) fn default_index_bytes() -> u64 {
    (node_bytes() / 100 * INDEX_PERCENT).min(MAX_INDEX_BYTES)
}

/// The lowest of the machine's memory and the limits of this process's cgroup and its parents, in cgroups v1 or v2.
fn limit(root: &Path) -> Option<u64> {
    let machine = read_to_string(root.join("proc/meminfo")).ok()?;
    let machine = machine.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let mut lowest = machine.trim_end_matches("kB").trim().parse::<u64>().ok()?.saturating_mul(1_024);
    for line in read_to_string(root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        let read = |group: &Path| read_to_string(root.join(mount).join(group).join(file)).ok()?.trim().parse().ok();
        lowest = Path::new(group.trim_start_matches('/')).ancestors().filter_map(read).fold(lowest, u64::min);
    }
    Some(lowest)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
            limit(root.path())
        };
        assert_eq!(write("proc/meminfo", "MemTotal:        8000 kB\nMemFree: 1 kB\n"), Some(8_192_000));
        write("proc/self/cgroup", "4:memory:/docker/a\n0::/pod/container\n");
        assert_eq!(write("sys/fs/cgroup/pod/container/memory.max", "max\n"), Some(8_192_000));
        assert_eq!(write("sys/fs/cgroup/pod/memory.max", "5000\n"), Some(5_000));
        assert_eq!(write("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n"), Some(4_000));
    }
}

"""The resources that a process uses, and the limits above which it has a leak."""

import collections
import mmap
import pathlib
import statistics

import psutil

import heap

ALLOCATED = "allocated, MiB"
RESIDENT = "resident, MiB"
OPEN_FILES = "open files"
LOG = "Raft log, MiB"
OTHER_FILES = "other files, MiB"
QUANTITIES = (ALLOCATED, RESIDENT, OPEN_FILES, LOG, OTHER_FILES)
MIB = 1 << 20
# The index maps its memory in chunks of this size, outside the allocator. See map_chunk in index/src/store/memory.rs.
CHUNK_BYTES = 2 * MIB

# The limits apply to the median of each period, which ignores the peaks of snapshots and recoveries.
PERIOD_MINUTES = 10
# All caches fill during the first periods. The highest of their medians is the baseline for the rest of the run.
BASELINE_PERIODS = 2
MAX_NODE_GROWTH = {ALLOCATED: 12, OPEN_FILES: 5}
MAX_SIDECAR_GROWTH = {ALLOCATED: 3, OPEN_FILES: 2, OTHER_FILES: 1}
MAX_RESIDENT_PER_ALLOCATED = 1.6
# A node keeps two snapshots, and 128 MiB of log for each. A third snapshot or its log exceeds these limits.
MAX_LOG_MIB = 3 * 128
MAX_SNAPSHOT_BYTES_PER_ENTRY = 22


def measure(process):
    """Returns the use of each resource. Raises `OSError` or `psutil.Error` if the process or a file disappears."""
    running = psutil.Process(process.child.pid)
    memory = running.memory_info()
    # The pages of the executable don't count, because the kernel drops them at any time.
    use = collections.Counter({RESIDENT: (memory.rss - memory.shared) / MIB, OPEN_FILES: running.num_fds()})
    for path in pathlib.Path(process.name).rglob("*"):
        quantity = LOG if path.name == "log.frames" else OTHER_FILES
        use[quantity] += path.stat().st_blocks * 512 / MIB
    use[ALLOCATED] = (heap.allocated_bytes(running.pid).total() + chunk_bytes(running.pid)) / MIB
    return use


def chunk_bytes(pid):
    """Returns the size of the index's chunks: aligned mappings with advice on huge pages, whose memory is reserved.

    The mappings of the allocator have the flag `nr`, for "not reserved". The stack of a thread can have the size, the
    alignment and the flags of a chunk, but follows a guard page. proc_pid_smaps(5) lists the flags.
    """
    total = 0
    guard_page_end = None
    with open(f"/proc/{pid}/smaps") as mappings:
        for line in mappings:
            first, *flags = line.split()
            if not first.endswith(":"):
                start, end = (int(address, 16) for address in first.split("-"))
            elif first == "VmFlags:":
                is_aligned = start % CHUNK_BYTES == 0 and end % CHUNK_BYTES == 0
                has_advice = "hg" in flags or "nh" in flags
                is_stack = start == guard_page_end
                if is_aligned and has_advice and "nr" not in flags and not is_stack:
                    total += end - start
                if end - start == mmap.PAGESIZE and "rd" not in flags:
                    guard_page_end = end
    return total


def period_medians(samples, minutes):
    """Returns the median of each complete period. `samples` maps minutes to values."""
    medians = []
    for period in range(int(minutes // PERIOD_MINUTES)):
        values = [value for minute, value in samples.items() if minute // PERIOD_MINUTES == period]
        medians.append(statistics.median(values))
    return medians

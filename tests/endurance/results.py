"""The measurements of a run, their limits, and the plot."""

import collections
import contextlib
import dataclasses
import pathlib
import statistics
import time

import psutil
from matplotlib import pyplot

HEALING_SECONDS = 60
MIN_RECALL = 0.98
MAX_EXCESS = 0.002
# The limit for a resource in the last quarter of the run, relative to the third quarter.
MAX_GROWTH = 1.1
PLOT_STEP_SECONDS = 20

RECALL = "recall, %"
ENTRIES = "entries, millions"
MEMORY = "memory, MiB"
OPEN_FILES = "open files"
DISK = "disk, MiB"
SIDECARS = "mean of the sidecars"


@dataclasses.dataclass
class Fault:
    name: str
    start: float
    end: float

    def affects(self, lookup):
        return self.start <= lookup.time < self.end + HEALING_SECONDS


def recall(lookups):
    """Returns the found share of the cached blocks. A failed lookup finds nothing."""
    return sum(min(lookup.found, lookup.cached) for lookup in lookups) / sum(lookup.cached for lookup in lookups)


def excess(lookups):
    """Returns the share of the found blocks that the engine didn't have."""
    return sum(max(lookup.found - lookup.cached, 0) for lookup in lookups) / sum(lookup.found for lookup in lookups)


def by_producer(lookups):
    groups = collections.defaultdict(list)
    for lookup in lookups:
        groups[lookup.producer].append(lookup)
    return sorted(groups.items())


def resource_use(process):
    """Returns the resources that a process uses, or None if it isn't running."""
    disk_bytes = 0
    with contextlib.suppress(psutil.Error, FileNotFoundError):
        for path in pathlib.Path(process.name).rglob("*"):
            disk_bytes += path.stat().st_blocks * 512
        running = psutil.Process(process.child.pid)
        return {MEMORY: running.memory_info().rss / 2**20, OPEN_FILES: running.num_fds(), DISK: disk_bytes / 2**20}
    return None


class Results:
    def __init__(self):
        self.start = time.monotonic()
        self.faults = []
        self.failures = []
        # For each quantity and each subject, such as a node, the values by the minute of the run.
        self.series = {quantity: collections.defaultdict(dict) for quantity in (RECALL, ENTRIES, MEMORY, OPEN_FILES, DISK)}

    def minute(self, at=None):
        return ((at or time.monotonic()) - self.start) / 60

    def log(self, text, is_ok=True):
        line = f"{self.minute():5.1f} min  {'' if is_ok else 'FAILED: '}{text}"
        print(line, flush=True)
        if not is_ok:
            self.failures.append(line)

    def record(self, quantity, subject, value):
        self.series[quantity][subject][self.minute()] = value

    def record_resources(self, subject, processes):
        """Records the mean use of some processes, if all of them are running."""
        uses = [resource_use(process) for process in processes]
        if all(uses):
            for quantity in (MEMORY, OPEN_FILES, DISK):
                self.record(quantity, subject, statistics.mean(use[quantity] for use in uses))

    def check_recall(self, lookups):
        """Checks the lookups since the latest fault should have healed."""
        healed_at = self.faults[-1].end + HEALING_SECONDS
        for producer, group in by_producer(lookup for lookup in lookups if lookup.time >= healed_at):
            self.log(f"  recall of {producer}: {recall(group):.2%} in {len(group)} lookups", recall(group) >= MIN_RECALL)

    def check_totals(self, turn_lookups, late_lookups, min_entries):
        entries = statistics.median(self.series[ENTRIES]["index"].values())
        self.log(f"{len(self.faults)} faults, a median of {entries:.2f} million entries", entries * 1e6 >= min_entries)
        for producer, group in by_producer(turn_lookups):
            healed = self.outside_faults(group)
            self.log(f"recall of {producer}: {recall(healed):.3%}, or {recall(group):.3%} including the faults")
            self.log(f"  {sum(lookup.has_failed for lookup in healed)} of {len(healed)} lookups failed outside the faults")
        for producer, group in by_producer(self.outside_faults(late_lookups)):
            avoidable = excess([lookup for lookup in group if not lookup.ends_at_lost_eviction])
            self.log(f"excess of {producer}: {excess(group):.3%}")
            self.log(f"  {avoidable:.3%} without the lost evictions that they can't notice", avoidable <= MAX_EXCESS)

    def outside_faults(self, lookups):
        return [lookup for lookup in lookups if not any(fault.affects(lookup) for fault in self.faults)]

    def check_growth(self, subject):
        """Compares the last two quarters of the run by their 90th percentiles, since snapshots make the use oscillate."""
        quarter = self.minute() / 4
        for quantity in (MEMORY, OPEN_FILES, DISK):
            samples = self.series[quantity][subject].items()
            third = statistics.quantiles([value for minute, value in samples if minute // quarter == 2], n=10)[-1]
            fourth = statistics.quantiles([value for minute, value in samples if minute // quarter == 3], n=10)[-1]
            self.log(f"{subject}: {quantity}: {third:.1f}, then {fourth:.1f}", fourth <= MAX_GROWTH * third)

    def record_recall(self, lookups):
        for producer, group in by_producer(lookup for lookup in lookups if lookup.cached > 0):
            steps = collections.defaultdict(list)
            for lookup in group:
                steps[lookup.time // PLOT_STEP_SECONDS].append(lookup)
            for step in sorted(steps):
                self.series[RECALL][producer][self.minute((step + 0.5) * PLOT_STEP_SECONDS)] = 100 * recall(steps[step])

    def plot(self, path):
        pyplot.rcParams.update({"svg.fonttype": "none", "font.size": 9})
        figure, panels = pyplot.subplots(len(self.series), sharex=True, figsize=(10, 9), layout="constrained")
        for panel, (quantity, subjects) in zip(panels, self.series.items()):
            for subject, values in subjects.items():
                panel.plot(list(values), list(values.values()), label=subject, linewidth=1)
            for fault in self.faults:
                panel.axvspan(self.minute(fault.start), self.minute(fault.end + HEALING_SECONDS), color="0.93", linewidth=0)
            panel.set(ylabel=quantity, ylim=(0, 1.1 * panel.get_ylim()[1]), xlim=(0, self.minute()))
            panel.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
        fault_minutes = [self.minute(fault.start) for fault in self.faults]
        fault_names = [fault.name for fault in self.faults]
        panels[0].secondary_xaxis("top").set_xticks(fault_minutes, fault_names, rotation=90)
        panels[-1].set_xlabel("minutes; gray: a fault and the minute after it")
        figure.savefig(path)

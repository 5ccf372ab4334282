"""The measurements of a run, their limits, and the plot."""

import collections
import concurrent.futures
import dataclasses
import math
import statistics
import time

from matplotlib import pyplot

import resources
from chats import MAX_WAIT_SECONDS, Chat, Overflow
from resources import ALLOCATED, BASELINE_PERIODS, LOG, MIB, OTHER_FILES, PERIOD_MINUTES, RESIDENT

HEALING_SECONDS = 60
MIN_RECALL = 0.98
MAX_EXCESS = 0.002
MAX_FAILED_SHARE = 0.0001
# If more lookups fail because this program is stalled, the machine is too busy for the run.
MAX_STALLED_SHARE = 0.002
# A turn on the engine of the previous turn loses less than a block, or 1%. The rest is for turns that move to an idle engine.
MIN_HIT_RATE = 0.9
# In an overflow, at least half of the agents have no room. But a fault can take the nodes away for most of an overflow.
MIN_HELD_CHATS = 10
MIN_HELD_SECONDS = 1
MIN_HOLDING_OVERFLOWS_SHARE = 0.75
# A stall of this program lengthens a wait.
WAIT_MARGIN_SECONDS = 2
PLOT_STEP_SECONDS = 20

RECALL = "recall, %"
ENTRIES = "entries, millions"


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


def save_sample(*fields: str) -> None:
    with open("samples.tsv", "a") as file:
        print(*fields, sep="\t", file=file)


class Results:
    def __init__(self):
        self.start = time.monotonic()
        self.faults = []
        self.failures = []
        # A write can block for seconds while the nodes sync their snapshots, and would stall the traffic's event loop.
        self.writer = concurrent.futures.ThreadPoolExecutor(max_workers=1)
        # For each quantity and each subject, such as a node, the values by the minute of the run.
        self.series = {quantity: collections.defaultdict(dict) for quantity in (RECALL, ENTRIES, *resources.QUANTITIES)}

    def minute(self, at=None):
        return ((at or time.monotonic()) - self.start) / 60

    def log(self, text, is_ok=True):
        line = f"{self.minute():5.1f} min  {'' if is_ok else 'FAILED: '}{text}"
        self.writer.submit(print, line, flush=True)
        if not is_ok:
            self.failures.append(line)

    def record(self, quantity, subject, value):
        minute = self.minute()
        self.series[quantity][subject][minute] = value
        self.writer.submit(save_sample, f"{minute:.2f}", subject, quantity, f"{value:.2f}")

    def check_recall(self, lookups):
        """Checks the lookups since the latest fault should have healed."""
        healed_at = self.faults[-1].end + HEALING_SECONDS
        healed = [lookup for lookup in lookups if lookup.time >= healed_at]
        for producer, group in by_producer(healed):
            self.log(f"  recall of {producer}: {recall(group):.2%} in {len(group)} lookups", recall(group) >= MIN_RECALL)

    def check_totals(self, turn_lookups, late_lookups, min_entries):
        entries = statistics.median(self.series[ENTRIES]["index"].values())
        self.log(f"{len(self.faults)} faults, a median of {entries:.2f} million entries", entries * 1e6 >= min_entries)
        for producer, group in by_producer(turn_lookups):
            healed = self.outside_faults(group)
            self.log(f"recall of {producer}: {recall(healed):.3%}, or {recall(group):.3%} including the faults")
        for producer, group in by_producer(self.outside_faults(late_lookups)):
            avoidable = excess([lookup for lookup in group if not lookup.ends_at_lost_eviction])
            self.log(f"excess of {producer}: {excess(group):.3%}")
            self.log(f"  {avoidable:.3%} without the lost evictions that they can't notice", avoidable <= MAX_EXCESS)

    def check_failed_lookups(self, lookups):
        """Lists the lookups that failed outside the faults, and limits their share."""
        healed = self.outside_faults(lookups)
        failed = [lookup for lookup in healed if lookup.error]
        stalled = sum(lookup.has_failed_in_stall() for lookup in failed)
        others = len(failed) - stalled
        self.log(f"{len(failed)} of {len(healed)} lookups failed outside the faults")
        self.log(f"  {stalled} failed while this program was stalled", stalled <= MAX_STALLED_SHARE * len(healed))
        self.log(f"  {others} failed for other reasons", others <= MAX_FAILED_SHARE * len(healed))
        for lookup in failed:
            durations = f"took {lookup.seconds:.2f} s, stalled for {lookup.stalled_seconds:.2f} s"
            self.log(f"  at {self.minute(lookup.time):.2f} min, {durations}: {lookup.error}")

    def check_failed_chats(self, chats: list[Chat]) -> None:
        failed = [chat for chat in chats if chat.error and not chat.has_lost_its_engine]
        broken = sum(chat.has_lost_its_engine for chat in chats)
        self.log(f"{len(failed)} of {len(chats)} chats failed, apart from {broken} whose engine was killed in the answer", not failed)
        for chat in failed:
            self.log(f"  at {self.minute(chat.time):.2f} min, through {chat.adapter}: {chat.error}")

    def check_hit_rate(self, chats: list[Chat], overflows: list[Overflow]) -> None:
        """Checks how much of the previous turn's prompt the engines had cached, outside the faults and the overflows."""
        periods = [*self.faults, *(Fault("overflow", overflow.start, overflow.end) for overflow in overflows)]
        later_turns = [chat for chat in chats if chat.previous_prompt_tokens and not chat.error]
        calm = [chat for chat in later_turns if not any(period.affects(chat) for period in periods)]
        hits = sum(min(chat.cached_tokens, chat.previous_prompt_tokens) for chat in calm)
        rate = hits / max(sum(chat.previous_prompt_tokens for chat in calm), 1)
        exact = sum(chat.is_exact for chat in calm)
        self.log(f"hit rate of {len(calm)} later turns, {exact} with an exact prediction: {rate:.2%}", rate >= MIN_HIT_RATE)

    def check_waits(self, chats: list[Chat], overflows: list[Overflow]) -> None:
        longest = max(chat.waited_seconds for chat in chats)
        self.log(f"the longest wait in the queue took {longest:.1f} s", longest <= MAX_WAIT_SECONDS + WAIT_MARGIN_SECONDS)
        held = [chat for chat in chats if chat.wait_reason == "cache" and chat.waited_seconds >= MIN_HELD_SECONDS]
        ended = [overflow for overflow in overflows if overflow.end < math.inf]
        counts = [sum(overflow.start <= chat.time < overflow.end for chat in held) for overflow in ended]
        if not counts:
            self.log("the run is too short for an overflow")
            return
        holding = sum(count >= MIN_HELD_CHATS for count in counts)
        self.log(f"chats that waited for a cache in each overflow: {counts}", holding >= MIN_HOLDING_OVERFLOWS_SHARE * len(counts))

    def outside_faults(self, lookups):
        return [lookup for lookup in lookups if not any(fault.affects(lookup) for fault in self.faults)]

    def check_leaks(self, node, sidecar):
        """Checks the resources of a node and a sidecar that have run since the first faults."""
        needed_minutes = (BASELINE_PERIODS + 1) * PERIOD_MINUTES
        if self.minute() < needed_minutes:
            self.log("the run is too short to show a leak")
            return
        burst_end = next((self.minute(fault.end) for fault in self.faults if fault.name == "send a burst"), math.inf)
        if self.minute() - burst_end < needed_minutes:
            self.log(f"a node's leak shows only {needed_minutes} minutes after the burst; run for longer", is_ok=False)
        else:
            self.check_growth(node, resources.MAX_NODE_GROWTH, burst_end)
        self.check_growth(sidecar, resources.MAX_SIDECAR_GROWTH)
        # A recovery empties the log and deletes a snapshot, so a node's disk use has no baseline.
        entries = max(self.series[ENTRIES]["index"].values()) * 1e6
        self.check_limit(node, LOG, resources.MAX_LOG_MIB)
        self.check_limit(node, OTHER_FILES, resources.MAX_SNAPSHOT_BYTES_PER_ENTRY * entries / MIB)

    def check_growth(self, subject, max_growth, start=0):
        for quantity, growth in max_growth.items():
            self.check_limit(subject, quantity, self.baseline(subject, quantity, start) + growth, start)
        self.check_limit(subject, RESIDENT, resources.MAX_RESIDENT_PER_ALLOCATED * self.baseline(subject, ALLOCATED, start), start)

    def check_limit(self, subject, quantity, limit, start=0):
        medians = self.medians(subject, quantity, start)
        values = " ".join(f"{median:.1f}" for median in medians)
        self.log(f"{subject}: {quantity}: {values}; the limit is {limit:.1f}", max(medians) <= limit)

    def baseline(self, subject, quantity, start):
        return max(self.medians(subject, quantity, start)[:BASELINE_PERIODS])

    def medians(self, subject, quantity, start):
        samples = {minute - start: value for minute, value in self.series[quantity][subject].items()}
        return resources.period_medians(samples, self.minute() - start)

    def record_recall(self, lookups):
        for producer, group in by_producer(lookup for lookup in lookups if lookup.cached > 0):
            steps = collections.defaultdict(list)
            for lookup in group:
                steps[lookup.time // PLOT_STEP_SECONDS].append(lookup)
            for step in sorted(steps):
                self.series[RECALL][producer][self.minute((step + 0.5) * PLOT_STEP_SECONDS)] = 100 * recall(steps[step])

    def plot(self, path):
        pyplot.rcParams.update({"svg.fonttype": "none", "font.size": 9})
        figure, panels = pyplot.subplots(len(self.series), sharex=True, figsize=(10, 11), layout="constrained")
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

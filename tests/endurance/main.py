"""Runs a deployment like production, with a random fault or repair every few minutes.

Start it with run.sh. "Two hours like production" in docs/contributing/reliability.md lists what must hold.
"""

import argparse
import asyncio
import contextlib
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import time

import psutil
from prefixd import UnavailableError

import resources
from burst import BURST_TENANT
from chats import CHAT_TENANT, OVERFLOW_AGENTS, STEADY_AGENTS, Agents
from checks import check_busy, check_entries, check_idle, check_processes
from deployment import Cluster, Failure, Process, eventually, ip
from engines import MODEL, ContractEngine, Segment, SidecarEngine
from faults import Faults
from results import ENTRIES, HEALING_SECONDS, Fault, Results
from traffic import DurableReports, Gateway, StallClock, Watcher

# This tenant has most of the entries, and replaces them in about 20 minutes.
LARGE_TENANT = "large"
LARGE_ENGINES = 12
# This tenant has both kinds of producers and the watcher. Its caches keep a block for about one TTL.
SMALL_TENANT = "small"
SMALL_ENGINE_BLOCKS = 8_000
# The caches are larger than the required index, because some faults empty a cache.
CAPACITY_MARGIN = 1.1
SAMPLE_SECONDS = 10
# The range of the time for which recall is measured, between the healing of a fault and the checks of the entries.
QUIET_SECONDS = (45, 105)
# A place in the queue expires after 2 s. A request expires after 20 s, which would hide that its end wasn't reported.
IDLE_SECONDS = 10


class Run:
    def __init__(self, options, seed):
        self.options = options
        self.seed = seed
        self.cluster = Cluster(options.binary)
        self.agents = Agents(options.binary, seed)
        self.sidecars = []
        self.tasks = []

    def spawn(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))

    def sidecar_engine(self, tenant, capacity_blocks):
        number = len(self.sidecars) + 1
        engine = SidecarEngine(f"{tenant}-{number}", capacity_blocks, tenant, f"127.0.1.{number}", self.options.binary)
        self.sidecars.append(engine.sidecar)
        return engine

    def contract_engine(self, number):
        engine = ContractEngine(f"contract-{number}", SMALL_ENGINE_BLOCKS, SMALL_TENANT, self.cluster.tokens["report"])
        self.spawn(engine.forward_events())
        return engine

    async def start(self):
        await ip("link set lo up")
        await self.agents.start_engines()
        await self.cluster.start([LARGE_TENANT, SMALL_TENANT, CHAT_TENANT, BURST_TENANT])
        large_blocks = int(CAPACITY_MARGIN * self.options.entries / LARGE_ENGINES)
        large_engines = [self.sidecar_engine(LARGE_TENANT, large_blocks) for _ in range(LARGE_ENGINES)]
        small_engines = [self.sidecar_engine(SMALL_TENANT, SMALL_ENGINE_BLOCKS) for _ in range(2)]
        small_engines += [self.contract_engine(number) for number in range(3)]
        self.burst_engine = self.sidecar_engine(BURST_TENANT, SMALL_ENGINE_BLOCKS)
        await self.burst_engine.start()
        self.burst_engine.compute([Segment(8)])
        self.burst_engine.sidecar.start()
        stall_clock = StallClock()
        self.spawn(stall_clock.run())
        first_node = f"{self.cluster.nodes[0].host}:9090"
        large_client = self.cluster.client("lookup", LARGE_TENANT)
        small_client = self.cluster.client("lookup", SMALL_TENANT)
        # A node keeps the latest prompts for which it has chosen, so the measured node gets all the long ones.
        large_choose_client = self.cluster.client("lookup", LARGE_TENANT, first_node)
        large = Gateway(large_client, large_choose_client, large_engines, stall_clock, turn_blocks=500)
        small = Gateway(small_client, small_client, small_engines, stall_clock, turn_blocks=6)
        self.gateways = [large, small]
        for gateway in self.gateways:
            await start_warm_engines(gateway)
            self.spawn(gateway.look_up_finished_conversations())
        for gateway, conversations in [(large, 130), (small, 50)]:
            for _ in range(conversations):
                self.spawn(gateway.play_conversations())

        # The last gateway calls only the measured node, which thus gets chats even if another node owns the model.
        chat_clients = [self.cluster.client("lookup", CHAT_TENANT) for _ in range(3)]
        await self.agents.connect([*chat_clients, self.cluster.client("lookup", CHAT_TENANT, first_node)])
        self.sidecars += [engine.sidecar for engine in self.agents.engines]
        self.spawn(self.agents.play(STEADY_AGENTS))
        self.spawn(self.agents.overflow_periodically())

        self.watcher = Watcher(self.cluster.client("lookup", SMALL_TENANT))
        self.spawn(self.watcher.watch())
        # A node needs more memory while it has a watcher, so the measured node always has one.
        first_node_client = self.cluster.client("lookup", SMALL_TENANT, first_node)
        self.spawn(Watcher(first_node_client).watch())
        self.durable_reports = DurableReports(self.cluster.client("report", SMALL_TENANT))
        self.spawn(self.durable_reports.report_continuously())
        self.results = Results()
        self.spawn(self.sample_continuously())

    async def sample_continuously(self):
        while True:
            for process in [*self.cluster.nodes, self.sidecars[0]]:
                with contextlib.suppress(OSError, psutil.Error):
                    use = await asyncio.to_thread(resources.measure, process)
                    for quantity, value in use.items():
                        self.results.record(quantity, process.name, value)
            with contextlib.suppress(UnavailableError):
                states = [await gateway.client.get_cache_state(MODEL) for gateway in self.gateways]
                self.results.record(ENTRIES, "index", sum(state.total_prefixes for state in states) / 1e6)
            await asyncio.sleep(SAMPLE_SECONDS)

    def processes(self) -> list[Process]:
        return [*self.cluster.nodes, *self.sidecars, *(engine.process for engine in self.agents.engines)]

    def turn_lookups(self):
        return [lookup for gateway in self.gateways for lookup in gateway.turn_lookups]

    @contextlib.contextmanager
    def continue_after_failure(self):
        try:
            yield
        except (Failure, UnavailableError, subprocess.TimeoutExpired) as failure:
            self.results.log(failure, is_ok=False)

    async def play(self, fault):
        name = fault.__name__.replace("_", " ")
        self.results.log(name)
        start = time.monotonic()
        with self.continue_after_failure():
            await fault()
        self.results.faults.append(Fault(name, start, time.monotonic()))
        await asyncio.sleep(HEALING_SECONDS + random.uniform(*QUIET_SECONDS))

        nodes = self.cluster.nodes
        with self.continue_after_failure():
            await asyncio.to_thread(check_processes, self.processes())
            for node in nodes:
                await node.check_ready()
            await check_entries(nodes, SMALL_TENANT, self.durable_reports, self.watcher)
            self.results.log(f"  the digests, the acknowledged reports and {len(self.watcher.entries)} watched entries agree")
            self.results.log(f"  {(await nodes[0].query('status'))['verdict']}")
        self.results.check_recall(self.turn_lookups())
        for task in self.tasks:
            if task.done():
                raise RuntimeError("a part of the traffic has ended") from task.exception()

    async def end_traffic(self) -> None:
        """Cancels all requests during an overflow, and checks that the nodes keep nothing of them."""
        self.spawn(self.agents.play(OVERFLOW_AGENTS))
        with self.continue_after_failure():
            await eventually(lambda: check_busy(self.cluster.nodes))
        for task in self.tasks:
            task.cancel()
        await asyncio.sleep(IDLE_SECONDS)
        with self.continue_after_failure():
            check_processes(self.processes())
            await check_idle(self.cluster.nodes)
            self.results.log("no load and no place in the queue remains after the traffic")
        await self.agents.session.close()

    async def run(self):
        """Plays faults until the time is over, and returns the failures."""
        await self.start()
        schedule = Faults(self.cluster, self.gateways, self.agents.engines, self.durable_reports, self.seed).schedule()
        await asyncio.sleep(HEALING_SECONDS)
        if not self.results.series[resources.ALLOCATED]:
            raise Failure("can't read the heap: the program needs its symbols, and the mimalloc that heap.py describes")
        while self.results.minute() < self.options.minutes:
            await self.play(next(schedule))

        late_lookups = [lookup for gateway in self.gateways for lookup in gateway.late_lookups]
        self.results.log(f"{len(self.durable_reports.acknowledged)} reports of the durable producer were acknowledged")
        self.results.check_totals(self.turn_lookups(), late_lookups, self.options.entries)
        self.results.check_failed_lookups(self.turn_lookups() + late_lookups)
        self.results.check_failed_chats(self.agents.chats)
        self.results.check_hit_rate(self.agents.chats, self.agents.overflows)
        self.results.check_waits(self.agents.chats, self.agents.overflows)
        self.results.check_leaks(self.cluster.nodes[0].name, self.sidecars[0].name)
        await self.end_traffic()
        self.results.record_recall(self.turn_lookups())
        self.results.plot("endurance.svg")
        for gateway in self.gateways:
            for engine in gateway.engines:
                await engine.stop()
        await self.burst_engine.stop()
        self.results.writer.shutdown()
        return self.results.failures


async def start_warm_engines(gateway):
    """Starts engines that have cached the system prompts before their producers, and fills their caches."""
    sidecar_engines = [engine for engine in gateway.engines if isinstance(engine, SidecarEngine)]
    for engine in gateway.engines:
        await engine.start()
        for system_prompt in gateway.system_prompts:
            engine.compute_unnoticed([system_prompt])
        engine.compute([Segment(gateway.turn_blocks)])
    for engine in sidecar_engines:
        engine.sidecar.start()

    async def check_registered():
        state = await gateway.client.get_cache_state(MODEL)
        if len(state.registered) < len(sidecar_engines):
            raise Failure(f"only these engines have registered: {list(state.registered)}")

    await eventually(check_registered)
    fill_blocks = 4 * gateway.turn_blocks
    for engine in gateway.engines:
        while engine.used_blocks + fill_blocks <= engine.capacity_blocks:
            engine.compute([Segment(fill_blocks)])
            await asyncio.sleep(0)
        for system_prompt in gateway.system_prompts:
            engine.compute([system_prompt])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--minutes", type=float, default=120)
    parser.add_argument("--entries", type=int, default=5_000_000, help="the limits for leaks assume the default")
    options = parser.parse_args()
    seed = int(os.environ.get("PREFIXD_SEED", 0))
    random.seed(seed)
    os.chdir(tempfile.mkdtemp(prefix="endurance-", dir="target"))
    print(f"PREFIXD_SEED={seed}; the logs and the plot are in {pathlib.Path.cwd()}", flush=True)
    failures = asyncio.run(Run(options, seed).run())
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()

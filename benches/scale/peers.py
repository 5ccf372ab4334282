"""Compares the index with Valkey and etcd, and prints the tables of README.md. peers.sh runs it.

CPU time, memory and disk writes are those of the server processes, from /proc. The clients aren't counted.
"""

import argparse
import asyncio
import collections
import contextlib
import dataclasses
import datetime
import functools
import os
import random
import signal
import statistics
import subprocess
import tempfile
import time

import numpy as np

from elections import failover, free_ports, start_etcd, start_process
from engines import BLOCK, MODEL, TENANT, Engine, chain, each, later_blocks, paced, random_hashes, tagged
from nodes import Cluster, Process
from wire import Grpc, field

CONTRACT = b"/inferencecache.v1alpha1.InferenceCache/"
PREFIX_EVICTED = 2
# The content of the index: each engine holds this many prompts, and each prompt has this many blocks.
ENGINES = 10
PROMPTS = 25
PROMPT_BLOCKS = 4096
LOOKUP_BLOCKS = (16, 256, 4096)
# Connections on which lookups wait for a saturated server.
BUSY_CONNECTIONS = 64
# Seconds between two changes of an engine's cache, and the number of changes after which a prompt is evicted.
CHANGE_INTERVAL = 0.1
PROMPT_LIFETIME = 10
# A decoding engine adds one token to each of its answers in each step.
DECODED_ANSWERS = 64
ANSWER_BLOCKS = 64
STEP_SECONDS = 0.025
VALKEY_TIMEOUT = 30
VALKEY_LOG_FLAGS = ("--appendonly", "yes", "--appendfsync", "everysec", "--auto-aof-rewrite-percentage", "0")

CPU = "CPU time, µs"
DISK = "disk writes, bytes"
DELAY = "median time for a change, ms"
FOOTPRINT = "one server"
DECODING = "one of three nodes"
SMALL_WRITES = "a small durable write, three nodes"


@dataclasses.dataclass
class Workload:
    """A way to report. Each change of an engine stores a prompt of `blocks` blocks, and evicts another."""

    name: str
    engines: int
    blocks: int
    is_batched: bool = True


LARGE_REPORTS = Workload("`Report` of 500 blocks", ENGINES, 500)
WORKLOADS = (
    LARGE_REPORTS,
    Workload("`Report` of 50 blocks", ENGINES, 50),
    Workload("single evictions", 1, 100, is_batched=False),
)


class PrefixdClient:
    """Reports the cache of one engine: in batches with EngineReports, and otherwise with the contract's calls."""

    def __init__(self, engine, workload):
        self.engine = engine
        self.workload = workload

    async def change(self, stored, evicted=None):
        await self.report(chain(stored), evicted)

    async def report(self, entries, evicted):
        if self.workload.is_batched:
            await self.engine.report(entries, evicted)
            return
        if evicted is not None:
            event = field(1, PREFIX_EVICTED) + field(2, self.engine.name) + field(3, MODEL) + field(4, TENANT)
            for block in tagged(b"\x2a\x08", evicted):
                await self.write(b"PublishEvent", event + block.tobytes())
        await self.write(b"ReportCacheState", self.engine.names + entries)

    async def write(self, method, message):
        ack = await self.engine.connection.call(CONTRACT + method, message)
        if ack != field(1, 1):
            raise SystemExit(f"prefixd answered {method.decode()} with {ack}")

    async def ping(self):
        if await self.engine.connection.call(b"/grpc.health.v1.Health/Check", b"") != field(1, 1):
            raise SystemExit("prefixd failed a health check")

    async def holds(self, hashes):
        request = field(1, MODEL) + field(2, TENANT) + field(5, "vllm")
        request += tagged(b"\x3a\x08", hashes).tobytes() + field(8, bytes([BLOCK]) * len(hashes))
        answer = await self.engine.connection.call(CONTRACT + b"LookupRoute", request)
        return field(2, "PREFIX_MATCH") in answer and field(3, BLOCK * len(hashes)) in answer


class ValkeyClient:
    """Keeps a hash for each block, with a field for each engine. The commands of a batch are pipelined."""

    def __init__(self, streams, number, workload):
        self.reader, self.writer = streams
        self.name = self.bulk_string(b"%d" % number)
        self.workload = workload

    @staticmethod
    def bulk_string(value):
        return b"$%d\r\n%s\r\n" % (len(value), value)

    def commands(self, command, hashes, *arguments):
        """Returns one command for each block, whose key is the block's eight bytes."""
        head = b"*%d\r\n" % (2 + len(arguments)) + self.bulk_string(command) + b"$8\r\n"
        tail = b"\r\n" + b"".join(arguments)
        rows = tagged(head, hashes, len(tail))
        rows[:, -len(tail):] = list(tail)
        return rows

    async def write(self, request, count):
        """Sends `count` commands, each of which must change one field."""
        expected = b":1\r\n" * count
        self.writer.write(request)
        replies = await asyncio.wait_for(self.reader.readexactly(len(expected)), VALKEY_TIMEOUT)
        if replies != expected:
            raise SystemExit(f"Valkey answered a write with {replies[:200]}")

    async def change(self, stored, evicted=None):
        request = self.commands(b"HSET", stored, self.name, self.bulk_string(b"")).tobytes()
        if evicted is None:
            await self.write(request, len(stored))
            return
        removals = self.commands(b"HDEL", evicted, self.name)
        if self.workload.is_batched:
            await self.write(removals.tobytes() + request, len(evicted) + len(stored))
            return
        for removal in removals:
            await self.write(removal.tobytes(), 1)
        await self.write(request, len(stored))

    async def ping(self):
        self.writer.write(b"PING\r\n")
        await asyncio.wait_for(self.reader.readuntil(b"+PONG\r\n"), VALKEY_TIMEOUT)

    async def holds(self, hashes):
        # The replies have no fixed length, so a PING marks their end.
        self.writer.write(self.commands(b"HKEYS", hashes).tobytes() + b"PING\r\n")
        replies = await asyncio.wait_for(self.reader.readuntil(b"+PONG\r\n"), VALKEY_TIMEOUT)
        return replies.count(self.name) == len(hashes)


@contextlib.asynccontextmanager
async def start_prefixd(binary, size):
    """Yields the nodes, and a function that connects a new engine to the leader."""
    async with Cluster(binary, size, router=False) as cluster:
        async def connect(workload):
            number = len(cluster.connections)
            engine = Engine(await cluster.connect(0), number)
            if workload.is_batched:
                await engine.register()
            return PrefixdClient(engine, workload)

        yield cluster.nodes, connect


async def open_valkey(port):
    for _ in range(10 * VALKEY_TIMEOUT):
        with contextlib.suppress(ConnectionRefusedError):
            return await asyncio.open_connection("127.0.0.1", port, limit=1 << 20)
        await asyncio.sleep(0.1)
    raise SystemExit("Valkey accepts no connections")


@contextlib.asynccontextmanager
async def start_valkey(binary, size, *flags):
    """Yields the primary and its replicas, and a function that connects a new engine to the primary."""
    with contextlib.ExitStack() as stack:
        ports = free_ports(size)
        servers = []
        for port in ports:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="prefixd-valkey-"))
            command = [binary, "--bind", "127.0.0.1", "--port", str(port), "--dir", folder, "--save", "", *flags]
            command += ["--repl-diskless-sync-delay", "0"]
            if servers:
                command += ["--replicaof", "127.0.0.1", str(ports[0])]
            servers.append(Process(start_process(stack, command)))
        reader, writer = await open_valkey(ports[0])
        stack.callback(writer.close)
        writer.write(b"WAIT %d 0\r\n" % (size - 1))
        replicas = await asyncio.wait_for(reader.readline(), VALKEY_TIMEOUT)
        if replicas != b":%d\r\n" % (size - 1):
            raise SystemExit(f"Valkey answered the wait for its replicas with {replicas}")
        clients = []

        async def connect(workload):
            clients.append(ValkeyClient(await open_valkey(ports[0]), len(clients), workload))
            stack.callback(clients[-1].writer.close)
            return clients[-1]

        yield servers, connect


async def cost_of_call(servers, clients, interval, seconds, call):
    """Repeats a call on each client. Returns the CPU seconds and disk bytes of all servers for one call."""
    before = [server.counters() for server in servers]
    calls = await paced(clients, interval, seconds, call)
    # Followers and replicas are still at work when the last call returns.
    await asyncio.sleep(0.2)
    used = collections.Counter()
    for server, counters in zip(servers, before):
        used += server.counters() - counters
    return used["cpu"] / calls, used["disk"] / calls


async def fill(servers, connect, figures):
    """Fills the index and measures its memory. Returns the prompts of each client."""
    server = servers[0]
    await server.settle()
    empty_bytes = server.memory()
    prompts = {}
    for _ in range(ENGINES):
        prompts[await connect(LARGE_REPORTS)] = [random_hashes(PROMPT_BLOCKS) for _ in range(PROMPTS)]

    async def store(client):
        for prompt in prompts[client]:
            await client.change(prompt)

    await each(prompts, store)
    await asyncio.sleep(2)
    entries = ENGINES * PROMPTS * PROMPT_BLOCKS
    figures[FOOTPRINT, "memory when empty, MB"] = empty_bytes / 1e6
    figures[FOOTPRINT, f"memory with {entries:,} entries, MB"] = server.memory() / 1e6
    figures[FOOTPRINT, "growth for each entry, bytes"] = (server.memory() - empty_bytes) / entries
    return prompts


async def measure_lookups(servers, prompts, blocks, seconds, figures):
    async def look_up(client):
        if not await client.holds(random.choice(prompts[client])[:blocks]):
            raise SystemExit("a lookup didn't find a stored prompt")

    cpu, _ = await cost_of_call(servers, list(prompts), 0, seconds, look_up)
    figures[CPU, f"lookup of {blocks:,} blocks"] = cpu * 1e6


async def measure_saturated_lookups(servers, connect, seconds, figures):
    """This client is too slow to saturate a server, so it stops the server until a lookup waits on each connection."""
    blocks = LOOKUP_BLOCKS[0]
    prompts = {}
    for _ in range(BUSY_CONNECTIONS):
        client = await connect(LARGE_REPORTS)
        prompts[client] = random_hashes(blocks)
        await client.change(prompts[client])

    async def look_up_on_all(process):
        process.send_signal(signal.SIGSTOP)
        answers = asyncio.gather(*(client.holds(prompt) for client, prompt in prompts.items()))
        await asyncio.sleep(0.002)
        process.send_signal(signal.SIGCONT)
        if not all(await answers):
            raise SystemExit("a lookup didn't find a stored prompt")

    cpu, _ = await cost_of_call(servers, [servers[0].process], 0, seconds, look_up_on_all)
    figures[CPU, f"lookup of {blocks} blocks, at saturation"] = cpu * 1e6 / BUSY_CONNECTIONS


async def measure_changes(servers, connect, workload, seconds, figures):
    prompts = {}
    for _ in range(workload.engines):
        prompts[await connect(workload)] = collections.deque()
    last_evicted = {}
    durations = []

    async def store(client):
        for _ in range(PROMPT_LIFETIME):
            prompts[client].append(random_hashes(workload.blocks))
            await client.change(prompts[client][-1])

    async def replace_oldest(client):
        prompts[client].append(random_hashes(workload.blocks))
        last_evicted[client] = prompts[client].popleft()
        began = time.monotonic()
        # An engine evicts the last block of a prompt first.
        await client.change(prompts[client][-1], last_evicted[client][::-1])
        durations.append(time.monotonic() - began)

    await each(prompts, store)
    cpu, disk = await cost_of_call(servers, list(prompts), CHANGE_INTERVAL, seconds, replace_oldest)
    for client, evicted in last_evicted.items():
        if await client.holds(evicted) or not await client.holds(prompts[client][-1]):
            raise SystemExit(f"{workload.name}: the lookups contradict the changes")
    figures[CPU, workload.name] = cpu * 1e6 / workload.blocks
    figures[DISK, workload.name] = disk / workload.blocks
    figures[DELAY, workload.name] = statistics.median(durations) * 1e3


async def measure(start, seconds):
    """Returns the figures of one system, by table and row."""
    figures = {}
    async with start() as (servers, connect):
        prompts = await fill(servers, connect, figures)
        cpu, _ = await cost_of_call(servers, list(prompts), 0, seconds / 2, lambda client: client.ping())
        figures[CPU, "empty call"] = cpu * 1e6
        for blocks in LOOKUP_BLOCKS:
            await measure_lookups(servers, prompts, blocks, seconds / 2, figures)
        await measure_saturated_lookups(servers, connect, seconds / 2, figures)
        for workload in WORKLOADS:
            await measure_changes(servers, connect, workload, seconds, figures)
    return figures


class DecodingEngine:
    """An engine that decodes many answers at once. Once it is full, it evicts a block for each block that it stores."""

    def __init__(self, client):
        self.client = client
        self.positions = collections.deque(random.sample(range(64, 2000), DECODED_ANSWERS))
        self.cached = collections.deque()
        self.is_full = False

    async def decode(self, steps):
        stored = random_hashes(steps * DECODED_ANSWERS // BLOCK)
        positions = []
        for _ in stored:
            positions.append(self.positions.popleft())
            self.positions.append(positions[-1] + 1)
        self.cached.append(stored)
        evicted = self.cached.popleft() if self.is_full else None
        await self.client.report(later_blocks(stored, np.array(positions)), evicted)


async def measure_decoding(binary, seconds, is_registered, *flags):
    """Returns what ten decoding engines cost one of three nodes."""
    # A sidecar reports every 100 ms, and the contract's subscriber in every step.
    steps = round(CHANGE_INTERVAL / STEP_SECONDS) if is_registered else 1
    workload = Workload("decoding", ENGINES, 0, is_batched=is_registered)
    async with Cluster(binary, 3, *flags, router=False) as cluster:
        engines = []
        for number in range(ENGINES):
            engine = Engine(await cluster.connect(number), number)
            if is_registered:
                await engine.register()
            engines.append(DecodingEngine(PrefixdClient(engine, workload)))

        async def fill_cache(engine):
            # From a few scattered blocks without any prompt, the nodes can infer a multiple of the block size.
            await engine.client.change(random_hashes(ANSWER_BLOCKS))
            for _ in range(ANSWER_BLOCKS * BLOCK // steps):
                await engine.decode(steps)
            engine.is_full = True

        await each(engines, fill_cache)
        node = cluster.nodes[1]
        filled = await node.metrics()
        before = node.counters()
        await paced(engines, steps * STEP_SECONDS, seconds, lambda engine: engine.decode(steps))
        used = node.counters() - before
        commits = (await node.metrics())["prefixd_raft_applied_index"] - filled["prefixd_raft_applied_index"]
    return {
        (DECODING, "index, bytes per block"): filled["prefixd_index_bytes_per_entry"],
        (DECODING, "commits per second"): commits / used["time"],
        (DECODING, "disk writes per commit, kB"): used["disk"] / commits / 1e3,
        (DECODING, "disk writes per day, GB"): used["disk"] / used["time"] * 86_400 / 1e9,
    }


async def measure_small_writes(servers, port, write, seconds):
    """Returns the figures of producers that each wait for one small write after another, at the leader's `port`."""
    figures = {}
    for name, count in (("one producer", 1), ("16 producers", 16)):
        connections = [await Grpc.open(port) for _ in range(count)]
        durations = []

        async def timed_write(connection):
            began = time.monotonic()
            if not await write(connection, random_hashes(1)):
                raise SystemExit("a write has failed")
            durations.append(time.monotonic() - began)

        cpu, _ = await cost_of_call(servers, connections, 0, seconds, timed_write)
        for connection in connections:
            connection.transport.abort()
        figures[SMALL_WRITES, f"{name}: median time, ms"] = statistics.median(durations) * 1e3
        figures[SMALL_WRITES, f"{name}: CPU time, µs"] = cpu * 1e6
    return figures


async def measure_prefixd_writes(binary, seconds):
    async def report(connection, hashes):
        names = field(1, "engine") + field(2, MODEL) + field(3, TENANT) + field(4, "vllm")
        return await connection.call(CONTRACT + b"ReportCacheState", names + chain(hashes)) == field(1, 1)

    async with Cluster(binary, 3, router=False) as cluster:
        return await measure_small_writes(cluster.nodes, cluster.nodes[0].port("grpc"), report, seconds)


async def measure_etcd_writes(binary, seconds):
    async def put(connection, hashes):
        return await connection.call(b"/etcdserverpb.KV/Put", field(1, hashes.tobytes()) + field(2, "engine"))

    async with start_etcd(binary) as nodes:
        [leader] = [node for node in nodes if (await node.metrics())[node.IS_LEADER]]
        return await measure_small_writes([Process(node.process) for node in nodes], leader.port, put, seconds)


def print_table(title, columns):
    print(f"| {title} | {' | '.join(columns)} |")
    print("|---" * (1 + len(columns)) + "|")
    for table, row in next(iter(columns.values())):
        if table == title:
            values = [figures[table, row] for figures in columns.values()]
            cells = [f"{value:.1f}" if 0 < value < 10 else f"{value:,.0f}" for value in values]
            print(f"| {row} | {' | '.join(cells)} |")
    print(flush=True)


def print_setup(options):
    print(f"{datetime.date.today()}, {len(os.sched_getaffinity(0))} cores, load average {os.getloadavg()[0]:.1f}\n")
    for program, durability in (
        (options.prefixd, "a quorum syncs each write before its acknowledgment"),
        (options.valkey, f"no disk when alone; with a replica, both have {' '.join(VALKEY_LOG_FLAGS)}"),
        (options.etcd, "a quorum syncs each write before its acknowledgment"),
    ):
        version = subprocess.check_output([program, "--version"], text=True).splitlines()[0]
        print(f"- {version}: {durability}")
    print(flush=True)


async def compare(options):
    print_setup(options)
    systems = {
        "prefixd, 1 node": functools.partial(start_prefixd, options.prefixd, 1),
        "prefixd, 3 nodes": functools.partial(start_prefixd, options.prefixd, 3),
        "Valkey, no disk": functools.partial(start_valkey, options.valkey, 1),
        "Valkey, replica and disk": functools.partial(start_valkey, options.valkey, 2, *VALKEY_LOG_FLAGS),
    }
    columns = {}
    for name, start in systems.items():
        columns[name] = await measure(start, options.seconds)
    for title in (CPU, DISK, DELAY, FOOTPRINT):
        print_table(title, columns)
    decoding = functools.partial(measure_decoding, options.prefixd, 2 * options.seconds)
    print_table(DECODING, {
        "sidecars": await decoding(True),
        "subscribers": await decoding(False),
        "subscribers, queued": await decoding(False, "--default-ack=queued"),
    })
    print_table(SMALL_WRITES, {
        "prefixd": await measure_prefixd_writes(options.prefixd, options.seconds),
        "etcd": await measure_etcd_writes(options.etcd, options.seconds),
    })
    await failover(options)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prefixd", help="a release build of prefixd")
    parser.add_argument("--valkey", default="valkey-server", help="default: valkey-server in PATH")
    parser.add_argument("--etcd", default="etcd", help="default: etcd in PATH")
    parser.add_argument("--seconds", type=float, default=3, help="for each way to report; default: 3")
    parser.add_argument("--rounds", type=int, default=5, help="for each fault of the leader; default: 5")
    # Without a handler, SIGTERM would leave the servers running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    asyncio.run(compare(parser.parse_args()))


if __name__ == "__main__":
    main()

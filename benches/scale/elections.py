#!/usr/bin/env python3
"""Compares the elections of prefixd and etcd, each with three nodes and its default timings. Needs only Linux.

`failover` measures the time without writes after the leader is killed or frozen. `stability` counts the leader changes
of healthy clusters on an overloaded machine. Both exit with 1 if prefixd exceeds a limit of docs/contributing/reliability.md.
"""

import argparse
import asyncio
import collections
import contextlib
import http.client
import itertools
import os
import random
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = True
from nodes import Cluster
from wire import Grpc, Http, field

# Each fault's signal, and the highest ratio of prefixd's median time without writes to etcd's.
FAULTS = {"kill -9": (signal.SIGKILL, 0.5), "SIGSTOP": (signal.SIGSTOP, 1.1)}
# Seconds between the starts of two writes after a fault, and between two writes of a healthy cluster.
PROBE_INTERVAL = 0.02
WRITE_INTERVAL = 0.05
WRITE_TIMEOUT = 15
CHAIN_BLOCKS = 64
# Chains in a report while the index is filled, and afterwards.
FILL_CHAINS = 128
REPORT_CHAINS = 16
# Snapshots that each node takes in a stability run if no report is delayed, and the fewest that make the run valid.
PLANNED_SNAPSHOTS = 20
MIN_SNAPSHOTS = 3


def update(first_chain, count):
    """Returns a CacheStateUpdate. A chain's number determines its hashes."""
    message = field(1, "engine") + field(2, "m") + field(3, "default") + field(4, "vllm")
    for number in range(first_chain, first_chain + count):
        hashes = bytearray(random.Random(number).randbytes(10 * CHAIN_BLOCKS))
        # Each hash has eight bytes, after the tag and the length of its field.
        hashes[0::10] = b"\x1a" * CHAIN_BLOCKS
        hashes[1::10] = b"\x08" * CHAIN_BLOCKS
        message += field(6, bytes(hashes) + field(4, bytes([16]) * CHAIN_BLOCKS))
    return message


class PrefixdNode:
    IS_LEADER = 'prefixd_raft_role{role="leader"}'
    LEADER_CHANGES = "prefixd_raft_leader_changes_total"

    def __init__(self, node):
        self.process = node.process
        self.metrics = node.metrics
        self.port = node.port("grpc")

    async def write(self, message=update(0, 1)):
        connection = await Grpc.open(self.port)
        try:
            ack = await connection.call(b"/inferencecache.v1alpha1.InferenceCache/ReportCacheState", message)
            return ack is not None and ack.startswith(field(1, 1))
        finally:
            connection.transport.abort()


class EtcdNode:
    IS_LEADER = "etcd_server_is_leader"
    LEADER_CHANGES = "etcd_server_leader_changes_seen_total"

    def __init__(self, process, port):
        self.process = process
        self.port = port

    async def metrics(self):
        return await asyncio.to_thread(self.read_metrics)

    def read_metrics(self):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        samples = (line.split() for line in lines if line.startswith("etcd_server_"))
        return collections.defaultdict(float, ((sample[0], float(sample[-1])) for sample in samples))

    async def write(self):
        connection = Http(self.port)
        try:
            status, _ = await connection.ask("/v3/kv/put", b'{"key": "a2V5", "value": "dmFsdWU="}')
            return status == 200
        finally:
            if connection.writer:
                connection.writer.close()


def free_ports(count):
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


def start_process(stack, command):
    """Starts a process that is killed when the stack is closed."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


@contextlib.asynccontextmanager
async def start_prefixd(binary, *flags):
    async with Cluster(binary, 3, "--default-ttl=24h", *flags) as cluster:
        nodes = [PrefixdNode(node) for node in cluster.nodes]
        await wait_writable(nodes)
        yield nodes


@contextlib.asynccontextmanager
async def start_etcd(binary):
    with contextlib.ExitStack() as stack:
        root = stack.enter_context(tempfile.TemporaryDirectory(prefix="prefixd-etcd-"))
        ports = free_ports(6)
        peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
        members = ",".join(f"n{number}={peer}" for number, peer in enumerate(peers))
        nodes = []
        for number, peer in enumerate(peers):
            url = f"http://127.0.0.1:{ports[number]}"
            command = [binary, f"--name=n{number}", f"--data-dir={root}/n{number}", f"--initial-cluster={members}"]
            command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
            command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
            nodes.append(EtcdNode(start_process(stack, command), ports[number]))
        await wait_writable(nodes)
        yield nodes


async def try_write(node, *arguments):
    """Returns true if the node acknowledges a write."""
    try:
        return await asyncio.wait_for(node.write(*arguments), WRITE_TIMEOUT)
    except (OSError, EOFError, asyncio.TimeoutError):
        return False


async def write(node, *arguments):
    """Repeats a write until the node acknowledges it."""
    deadline = time.monotonic() + 60
    while not await try_write(node, *arguments):
        if time.monotonic() > deadline:
            raise SystemExit(f"{node.process.args[0]} accepts no writes")
        await asyncio.sleep(WRITE_INTERVAL)


async def wait_writable(nodes):
    for node in nodes:
        await write(node)


async def keep_writing(nodes, seconds, next_arguments=tuple):
    """Writes to the nodes in turn. Returns the numbers of acknowledged and of failed writes."""
    end = time.monotonic() + seconds
    outcomes = collections.Counter()
    for node in itertools.cycle(nodes):
        if time.monotonic() > end:
            return outcomes[True], outcomes[False]
        pause = asyncio.create_task(asyncio.sleep(WRITE_INTERVAL))
        outcomes[await try_write(node, *next_arguments())] += 1
        await pause


async def time_without_writes(nodes, signal_number):
    """Signals the leader, and returns the seconds until another node acknowledges a new write.

    Writes start on a schedule, so that the result doesn't depend on the timeout of a write that is lost.
    """
    await keep_writing(nodes, random.uniform(2.5, 3))
    [leader] = [node for node in nodes if (await node.metrics())[node.IS_LEADER]]
    survivors = itertools.cycle(node for node in nodes if node is not leader)
    began = time.monotonic()
    leader.process.send_signal(signal_number)
    os.waitid(os.P_PID, leader.process.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    acknowledged = []

    async def probe(node):
        if await try_write(node):
            acknowledged.append(time.monotonic())

    probes = []
    while not acknowledged and time.monotonic() - began < WRITE_TIMEOUT:
        probes.append(asyncio.create_task(probe(next(survivors))))
        await asyncio.sleep(PROBE_INTERVAL)
    for task in probes:
        task.cancel()
    await asyncio.wait(probes)
    if not acknowledged:
        raise SystemExit(f"{leader.process.args[0]} accepts no writes {WRITE_TIMEOUT} s after the fault")
    return acknowledged[0] - began


def summary(seconds):
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


async def failover(options):
    print(f"Time without writes: the median and the range of {options.rounds} rounds\n")
    print("| fault | prefixd | etcd | ratio | limit |\n|---|---|---|---|---|", flush=True)
    is_within_limits = True
    for name, (signal_number, limit) in FAULTS.items():
        prefixd_seconds = []
        etcd_seconds = []
        for _ in range(options.rounds):
            async with start_prefixd(options.prefixd) as nodes:
                prefixd_seconds.append(await time_without_writes(nodes, signal_number))
            async with start_etcd(options.etcd) as nodes:
                etcd_seconds.append(await time_without_writes(nodes, signal_number))
        ratio = statistics.median(prefixd_seconds) / statistics.median(etcd_seconds)
        print(f"| {name} | {summary(prefixd_seconds)} | {summary(etcd_seconds)} | {ratio:.2f} | {limit} |", flush=True)
        is_within_limits &= ratio <= limit
    return is_within_limits


async def leader_changes(nodes):
    return [(await node.metrics())[node.LEADER_CHANGES] for node in nodes]


async def leader_changes_since(nodes, before):
    """Returns the most changes that any node has seen."""
    return int(max(now - then for now, then in zip(await leader_changes(nodes), before)))


async def count_snapshots(node, seconds):
    """Returns how often the node's snapshot and the start of its log were seen to advance."""
    end = time.monotonic() + seconds
    snapshots = set()
    purges = set()
    while time.monotonic() < end:
        metrics = await node.metrics()
        snapshots.add(metrics["prefixd_raft_snapshot_index"])
        purges.add(metrics["prefixd_raft_purged_index"])
        await asyncio.sleep(min(seconds / PLANNED_SNAPSHOTS / 2, 3))
    return len(snapshots) - 1, len(purges) - 1


async def stability(options):
    seconds = options.minutes * 60
    snapshot_entries = max(int(seconds / WRITE_INTERVAL / PLANNED_SNAPSHOTS), 10)
    flags = [f"--snapshot-log-entries={snapshot_entries}", f"--keep-log-entries={snapshot_entries // 2}"]
    async with start_prefixd(options.prefixd, *flags) as prefixd, start_etcd(options.etcd) as etcd:
        fill_starts = range(0, -(-options.entries // CHAIN_BLOCKS), FILL_CHAINS)
        for first_chain in fill_starts:
            await write(prefixd[0], update(first_chain, FILL_CHAINS))
        # Later reports repeat these chains, so the index keeps its size.
        report_starts = itertools.cycle(range(0, len(fill_starts) * FILL_CHAINS, REPORT_CHAINS))

        prefixd_before = await leader_changes(prefixd)
        etcd_before = await leader_changes(etcd)
        with contextlib.ExitStack() as stack:
            for _ in range(options.busy_loops):
                start_process(stack, ["sh", "-c", "while :; do :; done"])
            reports, puts, *counts = await asyncio.gather(
                keep_writing(prefixd, seconds, lambda: [update(next(report_starts), REPORT_CHAINS)]),
                keep_writing(etcd, seconds),
                *(count_snapshots(node, seconds) for node in prefixd),
            )
        prefixd_changes = await leader_changes_since(prefixd, prefixd_before)
        etcd_changes = await leader_changes_since(etcd, etcd_before)
        entries = int(min([(await node.metrics())["prefixd_index_entries"] for node in prefixd]))

    print(f"{options.minutes:g} minutes with {options.busy_loops} busy loops and {entries:,} entries\n")
    print("| cluster | leader changes | acknowledged writes | failed writes |\n|---|---|---|---|")
    print(f"| prefixd | {prefixd_changes} | {reports[0]} | {reports[1]} |")
    print(f"| etcd | {etcd_changes} | {puts[0]} | {puts[1]} |\n")
    for snapshots, purges in counts:
        print(f"A node of prefixd took {snapshots} snapshots, and purged its log {purges} times.")
    if entries < options.entries or min(map(min, counts)) < MIN_SNAPSHOTS:
        raise SystemExit(f"The run is invalid: each node needs all entries, and {MIN_SNAPSHOTS} snapshots and purges.")
    return prefixd_changes <= max(etcd_changes, 1)


def main():
    common = argparse.ArgumentParser(add_help=False)
    prefixd = os.environ.get("PREFIXD_BINARY", "target/release/prefixd")
    common.add_argument("--prefixd", default=prefixd, help="default: PREFIXD_BINARY, or the release build")
    common.add_argument("--etcd", default="etcd", help="default: etcd in PATH")
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True, dest="command")
    command = commands.add_parser("failover", parents=[common])
    command.set_defaults(measure=failover)
    command.add_argument("--rounds", type=int, default=9, help="for each fault; default: 9")
    command = commands.add_parser("stability", parents=[common])
    command.set_defaults(measure=stability)
    command.add_argument("--minutes", type=float, default=20, help="default: 20")
    command.add_argument("--entries", type=int, default=5_000_000, help="default: five million")
    cores = len(os.sched_getaffinity(0))
    command.add_argument("--busy-loops", type=int, default=4 * cores, help="default: four for each core")
    options = parser.parse_args()
    for program in (options.prefixd, options.etcd):
        if not shutil.which(program):
            parser.error(f"{program} isn't a program")
    # Without a handler, SIGTERM would leave the nodes and the busy loops running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not asyncio.run(options.measure(options)):
        raise SystemExit("prefixd exceeds a limit")


if __name__ == "__main__":
    main()

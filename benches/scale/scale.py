"""Measures what a node needs for a fleet of a given size, and prints a table. docs/size-a-cluster.md uses the results.

Costs are CPU time and bytes of real node processes, from /proc. Disk writes are the pages that the kernel counts.
"""

import argparse
import asyncio
import json
import random
import resource
import shutil
import statistics
import subprocess
import time

import numpy as np

from engines import Engine, each, fingerprints, ids_body, later_blocks, paced, random_hashes, random_tokens, register
from fleet import TRAFFIC, measure_healing, measure_traffic
from lookups import measure as measure_lookups
from nodes import Cluster
from wire import Http, field

SYSTEM = random_tokens(2048)
SYSTEM_BLOCKS = fingerprints(SYSTEM)


def row(name, value, unit=""):
    text = value if isinstance(value, str) else f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    print(f"| {name:<72} | {text:>12} | {unit:<22} |", flush=True)


async def cpu_ms(node, ask, bodies):
    """Median CPU milliseconds of a request."""
    costs = []
    for body in bodies:
        before = node.cpu()
        await ask(body)
        await asyncio.sleep(0.001)
        costs.append((node.cpu() - before) * 1e3)
    return statistics.median(costs)


def picker_call(connection, body, subset=None):
    """A request as Envoy sends it in the mode BUFFERED."""
    first = field(2, field(1, field(1, field(1, ":path") + field(3, "/v1/completions")))) + field(11, field(1, 2))
    if subset:
        hint = field(1, field(1, "x-gateway-destination-endpoint-subset") + field(2, field(3, subset)))
        first += field(8, field(1, field(1, "envoy.lb.subset_hint") + field(2, hint)))
    return connection.call(b"/envoy.service.ext_proc.v3.ExternalProcessor/Process", first, field(4, field(1, body) + field(2, 1)))


async def hold_conversation(engine):
    """Reports the system prompt and a conversation that follows it."""
    engine.tokens = SYSTEM + random_tokens(1024)
    await engine.store(fingerprints(engine.tokens))


async def found_tokens(node, prompts):
    """Tokens of each prompt that the chosen engine has."""
    http = Http(node.port("route"))
    return [(await http.route(ids_body(prompt + [1])))["matched_tokens"] for prompt in prompts]


async def choice(args):
    """Each engine holds the system prompt and a conversation. Requests continue these, with 4,096 tokens."""
    async with Cluster(args.binary, 1) as cluster:
        node, engines = cluster.nodes[0], []
        http, picker = Http(node.port("route")), await cluster.connect(0, "endpoint-picker")
        for size in (64, 1000, 4096):
            new = await register(cluster, range(len(engines), size))
            await each(new, hold_conversation)
            engines += new
            turns = lambda: [ids_body(engine.tokens + random_tokens(1024)) for engine in random.choices(engines, k=100)]
            # Nothing listens at the engines' addresses, so only a recent load shows that they work.
            await each(engines, Engine.report)
            await asyncio.sleep(1.5)
            assert await found_tokens(node, [engine.tokens for engine in new[-50:]]) == [3072] * 50
            row(f"{size:,} engines: /v1/route", await cpu_ms(node, http.route, turns()), "CPU ms")
            row("  endpoint picker", await cpu_ms(node, lambda body: picker_call(picker, body), turns()), "CPU ms")
            subset = ",".join(engine.url[7:] for engine in engines)
            row("  with a subset hint that names all", await cpu_ms(node, lambda body: picker_call(picker, body, subset), turns()), "CPU ms")
            before = node.counters()
            await asyncio.sleep(4)
            used = node.counters() - before
            row("  without requests: refreshes and health checks", used["cpu"] / used["time"] * 100, "% of a core")
        await each(engines[:100], lambda engine: engine.report(leaving=True))
        refused = sum(engine.epoch is None for engine in await register(cluster, range(5000, 5010)))
        row("  after 100 have left, new engines that are refused", str(refused), "of 10")


async def idle(args):
    """Three nodes. Each engine sends its load every second, for two sweep intervals."""
    async with Cluster(args.binary, 3) as cluster:
        engines = await register(cluster, range(1000), own_connections=True)
        await each(engines, hold_conversation)
        await asyncio.sleep(12)
        before = cluster.counters()
        await paced(engines, 1, 120, Engine.report)
        used = cluster.since(before)
        row("1,000 idle engines: disk writes of a node", max(node["disk"] / node["time"] for node in used) * 86400 / 1e9, "GB a day")
        row("  CPU of a node", max(node["cpu"] / node["time"] for node in used) * 100, "% of a core")


async def busy(args):
    """Three nodes. Each engine stores and evicts 500 blocks a second, a fifth of them single blocks of answers."""
    for interval, size in ((0.01, 20), (0.1, 200), (0.32, 500)):
        async with Cluster(args.binary, 3, "--max-index-entries=0") as cluster:
            engines, blocks = await register(cluster, range(size), own_connections=True), int(500 * interval)
            answers = blocks // 5
            await each(engines, lambda engine: engine.fill(10_000, answers, blocks - answers))
            before = cluster.counters()
            stored = blocks * await paced(engines, interval, 8, lambda engine: engine.work(1, 10_000, answers, blocks - answers))
            used = cluster.since(before)
            scale = 1000 * 500 / stored
            row(f"{size} engines, a report each {interval * 1000:.0f} ms, scaled to 1,000: apply thread", used[0]["apply"] * scale, "cores")
            row("  leader", used[0]["cpu"] * scale, "cores")
            row("  disk writes of a node, without snapshots", used[0]["disk"] / stored, "bytes a stored block")


async def cap(args):
    """Ten engines hold the system prompt and 100 conversations each, whose four turns alternate."""
    conversations = [SYSTEM + random_tokens(4 * 1024) for _ in range(1000)]
    chains = [fingerprints(tokens) for tokens in conversations]
    entries = 10 * len(SYSTEM_BLOCKS) + 1000 * 256

    async def measure(*flags):
        async with Cluster(args.binary, 1, *flags) as cluster:
            node, engines = cluster.nodes[0], await register(cluster, range(10))
            await each(engines, lambda engine: engine.store(SYSTEM_BLOCKS))
            for start in range(128, 384, 64):
                await each(range(10), lambda n: engines[n].report(b"".join(later_blocks(c[start:start + 64], start) for c in chains[n::10])))
            await asyncio.sleep(2)
            findings = json.loads((await node.get("internal", "/overview"))[1])["findings"]
            warns = any(finding["code"] == "index_full" for finding in findings)
            found = sum(max(0, tokens - len(SYSTEM)) for tokens in await found_tokens(node, conversations))
            return found, "yes" if warns else "no", (await node.metrics())["prefixd_index_bytes"]

    unlimited, _, size = await measure("--max-index-entries=0")
    for percent in (110, 200):
        for flag, whole in (("--max-index-entries", entries), ("--max-index-bytes", int(size))):
            found, warns, _ = await measure(f"{flag}={whole * 100 // percent}")
            row(f"fleet at {percent}% of {flag}: tokens found after the system prompt", found / unlimited * 100, "% of all")
        row("  the node reports the finding index_full", warns)


async def decode(engine, blocks):
    """Reports prompts of 32 blocks, 50 at once, and then their answers, one block of each in each report."""
    for _ in range(blocks // (50 * 160)):
        starts = np.array(random.sample(range(128, 4096), 50))
        await engine.report(b"".join(later_blocks(random_hashes(32), int(start)) for start in starts))
        for block in range(32, 160):
            await engine.report(later_blocks(random_hashes(50), starts + block))


async def memory(args):
    """One node. Memory of an entry by the way in which it was reported, as the growth from the first half to the second."""
    for name, fill in (
        ("prompts only", lambda engine: engine.fill(16_000, 0, 160)),
        ("four fifths decoded block by block", lambda engine: decode(engine, 16_000)),
        ("four fifths unrelated single blocks", lambda engine: engine.fill(16_000, 128, 32)),
    ):
        async with Cluster(args.binary, 1, "--max-index-entries=0") as cluster:
            node, engines, sizes = cluster.nodes[0], await register(cluster, range(750)), []
            for half in (engines[:375], engines[375:]):
                await each(half, fill, 375 if "decoded" in name else 8)
                await node.settle()
                metrics = await node.metrics()
                sizes.append((metrics["prefixd_index_entries"], node.memory()))
            row(f"{name}: resident memory", (sizes[1][1] - sizes[0][1]) / (sizes[1][0] - sizes[0][0]), "bytes an entry")
            row("  prefixd_index_bytes", metrics["prefixd_index_bytes_per_entry"], "bytes an entry")


async def large(args):
    """One node with default settings. Each engine holds a conversation and 100,000 other blocks, a fifth of them of answers."""
    async with Cluster(args.binary, 1) as cluster:
        node, engines = cluster.nodes[0], await register(cluster, range(args.engines))
        await each(engines, hold_conversation)
        await each(engines, lambda engine: engine.fill(100_000), 8)
        await node.settle()
        metrics, prompts = await node.metrics(), [engine.tokens for engine in engines]
        entries = metrics["prefixd_index_entries"]
        row(f"{args.engines:,} engines: entries", entries)
        row("  conversations that match", (await found_tokens(node, prompts)).count(3072) / len(prompts) * 100, "%")
        row("  resident memory", node.memory() / entries, "bytes an entry")
        row("  at its peak", node.memory("VmHWM") / entries, "bytes an entry")
        row("  prefixd_index_bytes", metrics["prefixd_index_bytes"] / entries, "bytes an entry")
        row("  newest snapshot", metrics["prefixd_storage_snapshot_bytes"] / 1e6, "MB")
        row("  disk writes", node.counters()["disk"] / entries, "bytes an entry")
        node.stop()
        started = time.monotonic()
        node.start()
        await node.ready()
        row("  restart after SIGKILL until ready", time.monotonic() - started, "s")
        row("  conversations that match then", (await found_tokens(node, prompts)).count(3072) / len(prompts) * 100, "%")
        row("  resident memory then", node.memory() / entries, "bytes an entry")


async def disk(args):
    """One node. Each engine holds 100,000 blocks, and replaces them until the node has taken four more snapshots."""
    async with Cluster(args.binary, 1) as cluster:
        node = cluster.nodes[0]
        engines = await register(cluster, range(args.engines))
        await each(engines, lambda engine: engine.fill(100_000), 8)
        metrics = await node.metrics()
        snapshots = {metrics["prefixd_raft_snapshot_index"]}
        peak_bytes = 0
        while len(snapshots) < 5:
            await random.choice(engines).work(50, 100_000)
            peak_bytes = max(peak_bytes, node.data_bytes())
            metrics = await node.metrics()
            snapshots.add(metrics["prefixd_raft_snapshot_index"])
        row(f"{args.engines:,} engines: entries", metrics["prefixd_index_entries"])
        row("  prefixd_index_bytes", metrics["prefixd_index_bytes"] / 1e6, "MB")
        row("  newest snapshot", metrics["prefixd_storage_snapshot_bytes"] / 1e6, "MB")
        row("  data directory at its peak", peak_bytes / 1e6, "MB")


async def restore(args):
    """One node. A backup of 100,000 blocks per engine is restored offline, and then twice through the log."""
    async with Cluster(args.binary, 1, router=False) as cluster:
        node = cluster.nodes[0]
        backup = f"{cluster.root}/backup"

        def run(*words):
            subprocess.run([args.binary, *words], check=True, stdout=subprocess.DEVNULL)

        engines = await register(cluster, range(args.engines))
        await each(engines, lambda engine: engine.fill(100_000), 8)
        run("ctl", f"--admin={node.host}", "backup", backup)
        node.stop()
        shutil.rmtree(node.data)
        started = time.monotonic()
        run("restore", backup, f"--data-dir={node.data}", "--node-name=n0")
        node.start()
        await node.ready()
        row("offline restore and start", time.monotonic() - started, "s")
        node.stop()
        shutil.rmtree(node.data)
        node.start()
        await node.ready()
        for state in ("empty", "full"):
            await node.settle()
            started = time.monotonic()
            run("ctl", f"--admin={node.host}", "restore", backup, "--yes")
            row(f"restore into a running node that is {state}", time.monotonic() - started, "s")
        entries = (await node.metrics())["prefixd_index_entries"]
        row("  entries", entries)
        row("  resident memory at its peak", node.memory("VmHWM") / entries, "bytes an entry")


async def lookups(args):
    for match_rule in ("leading-run", "deepest-block"):
        async for name, cost in measure_lookups(args.binary, match_rule):
            row(f"{match_rule}: {name}", cost, "ms of CPU")


async def traffic(args):
    """Three nodes, and real sidecars beside 36 engines with full caches."""
    for kind, requests in TRAFFIC.items():
        row(kind, "")
        async for name, value, unit in measure_traffic(args.binary, requests):
            row(f"  {name}", value, unit)


async def healing(args):
    """One node. Real sidecars start beside warm engines, whose prompts have 32,000 tokens and wait for three seconds."""
    row("500 warm engines", "")
    async for name, value, unit in measure_healing(args.binary, 500):
        row(f"  {name}", value, unit)


SECTIONS = {section.__name__: section for section in (lookups, choice, idle, busy, traffic, healing, cap, memory, large, disk, restore)}


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of prefixd")
    parser.add_argument("sections", nargs="*", help=f"some of {', '.join(SECTIONS)}; default: all")
    parser.add_argument("--engines", type=int, default=100, help="engines of the sections `large`, `disk` and `restore`")
    args = parser.parse_intermixed_args()
    if unknown := set(args.sections) - set(SECTIONS):
        parser.error(f"no such section: {', '.join(unknown)}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    row("figure", "value", "unit")
    print(f"|{'-' * 74}|{'-' * 13}:|{'-' * 24}|")
    for name in args.sections or SECTIONS:
        row(f"**{name}**", "")
        await SECTIONS[name](args)


if __name__ == "__main__":
    asyncio.run(main())

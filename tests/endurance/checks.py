"""The checks after each fault, while the traffic continues, and those of the end. They raise `Failure`."""

import asyncio
import functools
import json
import pathlib

from deployment import Failure, Node, eventually

# A comparison that has to skip more of the entries proves too little.
MAX_CHANGED_SHARE = 0.25
# What a node holds for requests that haven't ended.
LOAD_METRICS = [
    "prefixd_admission_waiting_requests",
    "prefixd_replica_open_tokens",
    "prefixd_replica_queued_tokens",
    "prefixd_route_memory_bytes",
]


def check_processes(processes):
    for process in processes:
        if process.child.poll() is not None:
            raise Failure(f"{process.name} has exited with {process.child.returncode}")
        if "panicked" in pathlib.Path(f"{process.name}.log").read_text():
            raise Failure(f"{process.name} has panicked")


async def check_digests(nodes):
    """Waits until all nodes have applied what any node has applied, and compares their digests at that log index."""
    index = max([(await node.query("digest"))["index"] for node in nodes])
    digests = {}
    for node in nodes:
        response = await eventually(functools.partial(node.query, "digest", f"--at={index}"))
        digests[node.name] = response["digest"]
    if len(set(digests.values())) > 1:
        raise Failure(f"the digests at log index {index} differ: {digests}")


async def check_entries(nodes, tenant, durable_reports, watcher):
    """Compares the entries of a tenant with the acknowledged reports and with the watcher's copy."""
    await wait_for_watcher(durable_reports, watcher)
    watcher.changed.clear()
    acknowledged = durable_reports.unexpired_entries()
    # If the digests agree, the entries of one node stand for those of all nodes.
    await check_digests(nodes)
    listing = await nodes[0].ctl("--json", "entries", f"--tenant={tenant}", "--limit=1000000")
    listed = await asyncio.to_thread(parse_entries, listing)
    lost = acknowledged - listed
    if lost:
        raise Failure(f"{len(lost)} of {len(acknowledged)} acknowledged reports are lost, such as {lost.pop()}")

    # An entry that changed during the listing may or may not be listed.
    await wait_for_watcher(durable_reports, watcher)
    if len(watcher.changed) > MAX_CHANGED_SHARE * len(listed):
        raise Failure(f"{len(watcher.changed)} of the watcher's entries changed while {len(listed)} were listed")
    missing = listed - watcher.entries - watcher.changed
    surplus = watcher.entries - listed - watcher.changed
    if missing or surplus:
        raise Failure(f"the watcher lacks {len(missing)} of {len(listed)} entries, and has {len(surplus)} others")


def parse_entries(listing: str) -> set[tuple[str, bytes]]:
    # Without a hook, the parser would hold the interpreter's lock for the whole listing, and stall the traffic.
    entries = json.loads(listing, object_hook=lambda fields: fields)["entries"]
    return {(entry["replica"], bytes.fromhex(entry["hash"])) for entry in entries}


async def wait_for_watcher(durable_reports, watcher):
    """Waits until the watcher has received all changes that were committed before this call."""
    marker = await durable_reports.report()

    async def check_received():
        if not watcher.is_complete or marker not in watcher.entries:
            raise Failure("the watcher doesn't receive a new entry")

    await eventually(check_received)


async def check_busy(nodes: list[Node]) -> None:
    """Checks that the nodes show every kind of load, without which `check_idle` would prove nothing."""
    metrics = [await node.metrics() for node in nodes]
    if absent := [name for name in LOAD_METRICS if not any(sums[name] for sums in metrics)]:
        raise Failure(f"the caches overflow, but these metrics are 0 on all nodes: {absent}")


async def check_idle(nodes: list[Node]) -> None:
    metrics = {node.name: await node.metrics() for node in nodes}
    if left := [f"{node}: {name} {sums[name]:g}" for node, sums in metrics.items() for name in LOAD_METRICS if sums[name]]:
        raise Failure(f"the traffic has ended, but load remains: {left}")

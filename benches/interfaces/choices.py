"""Measures what `Choose` costs default nodes in large fleets, under saturation, and for a later turn of a long chat.

Several builds take turns on the same requests, and each gets a column.
"""

import argparse
import random
import re
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from cluster import Cluster, choice, completion, url_of
from node import GATEWAY, REPORTS, thread_seconds, update

from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import gateway_pb2 as gateway_pb

ROUNDS = 5
CALLS = 300
# The numbers of engines and of models.
FLEETS = ((10, 1), (4_000, 1), (4_000, 300))
ALLOWED = 100
CHAT_BYTES = (4_000, 860_000)
CONVERSATIONS = 8
# Each is one token of a usual tokenizer, so that 860 kB have about 131,000 tokens.
WORDS = "the system answer because model number between people should which under engine memory before little about".split()  # noqa: SIM905
# The name of a figure, the position of the build, and one measurement.
Sample = tuple[str, int, float]
Start = Callable[[ExitStack, int], list[Cluster]]


def message(role: str, words: int) -> dict[str, str]:
    return {"role": role, "content": " ".join(random.choices(WORDS, k=words)) + ".\n"}


def fleets(start: Start, _: argparse.Namespace) -> Iterator[Sample]:
    """Yields the CPU time of a node's gRPC threads for a choice and its report."""
    for engines, models in FLEETS:
        with ExitStack() as stack:
            clusters = start(stack, 1)
            for cluster in clusters:
                cluster.register([f"m{engine % models}" for engine in range(engines)])
            for limit in ("", ", one excluded", f", {min(ALLOWED, engines)} allowed") * ROUNDS:
                requests = []
                for model in random.choices(range(models), k=CALLS):
                    request = choice(f"m{model}", [message("user", 200)])
                    if "excluded" in limit:
                        request.excluded_engines.append(f"e{model}")
                    elif "allowed" in limit:
                        request.allowed_engines.extend(url_of((model + offset) % engines) for offset in range(min(ALLOWED, engines)))
                    requests.append((f"m{model}", request))
                for build, cluster in enumerate(clusters):
                    before = thread_seconds(cluster.pids[0], "grpc")
                    for name, request in requests:
                        cluster.choose(0, name, request)
                        cluster.call(0, GATEWAY + "ReportProgress", completion([request]))
                    seconds = thread_seconds(cluster.pids[0], "grpc") - before
                    yield f"engines / models: {engines:,} / {models}{limit}, ms", build, 1e3 * seconds / CALLS


def find_owner(cluster: Cluster) -> int:
    while True:
        for node in range(len(cluster.pids)):
            if cluster.choose(node, "m", choice("m", [message("user", 5)])).prefer_this_node:
                return node


def saturate(cluster: Cluster, node: int, deadline: float) -> int:
    """Keeps a node busy with choices. Returns their number."""
    template, count = choice("m", [message("user", 200)]), 0
    template.known_engines_version = cluster.versions["m"]
    while time.monotonic() < deadline:
        requests = [gateway_pb.ChooseRequest(request_id=random.getrandbits(63)) for _ in range(32)]
        # Of two messages that are joined, the fields of the second count.
        cluster.call_many(node, GATEWAY + "Choose", [template.SerializeToString() + request.SerializeToString() for request in requests])
        cluster.call(node, GATEWAY + "ReportProgress", completion(requests))
        count += len(requests)
    return count


def report_ms(cluster: Cluster, node: int, deadline: float) -> float:
    """Returns the median time until a report is acknowledged."""
    times = []
    while time.monotonic() < deadline:
        time.sleep(0.1)  # Reports in quick succession would wait for each other.
        blocks = update("e0", [random.randbytes(8) for _ in range(64)])
        request = engine_pb.ReportRequest(epoch=cluster.epochs[0], sequence=time.time_ns(), update=blocks).SerializeToString()
        began = time.monotonic()
        cluster.call(node, REPORTS + "Report", request)
        times.append(1e3 * (time.monotonic() - began))
    return median(times)


def saturation(start: Start, options: argparse.Namespace) -> Iterator[Sample]:
    """Sends choices to the two nodes that don't own the model, and reports to the owner."""
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        for build, cluster in enumerate(start(stack, 3)):
            cluster.register(["m"] * ALLOWED)
            owner = find_owner(cluster)
            yield "a report without choices, ms", build, report_ms(cluster, owner, time.monotonic() + 3)
            first_term, main_seconds = term(cluster), thread_seconds(cluster.pids[owner], "")
            deadline = time.monotonic() + options.seconds
            counts = [pool.submit(saturate, cluster, node, deadline) for node in range(3) if node != owner]
            yield "a report under saturation, ms", build, report_ms(cluster, owner, deadline)
            count = sum(one.result() for one in counts)
            yield "choices per second", build, count / options.seconds
            yield "the owner's Raft thread for a choice, ms", build, 1e3 * (thread_seconds(cluster.pids[owner], "") - main_seconds) / count
            yield "elections", build, term(cluster) - first_term


def term(cluster: Cluster) -> int:
    return max(int(value) for node in range(3) for value in re.findall(r"(?m)^prefixd_raft_term (\d+)", cluster.page(node, "/metrics")))


def later_turns(start: Start, _: argparse.Namespace) -> Iterator[Sample]:
    """Yields the CPU time of three nodes for a turn and its report, less that of idle nodes."""
    with ExitStack() as stack:
        clusters = start(stack, 3)
        for cluster in clusters:
            cluster.register(["m"] * 4)
        for size in CHAT_BYTES:
            words = min(size // 280, 400)
            pairs = size // (13 * words + 80)
            chats = [[message(role, words) for role in ("user", "assistant") * pairs] for _ in range(CONVERSATIONS)]
            for is_measured in [False] + [True] * ROUNDS:
                requests = []
                for chat in chats * 4:
                    chat.append(message("user", 5))
                    requests.append(choice("m", chat))
                    chat.append(message("assistant", 5))
                for build, cluster in enumerate(clusters):
                    milliseconds = turn_ms(cluster, requests)
                    if is_measured:
                        yield f"a later turn of {size // 1000} kB, ms", build, milliseconds


def turn_ms(cluster: Cluster, requests: list[gateway_pb.ChooseRequest]) -> float:
    owner, before_idle = find_owner(cluster), cluster.cpu_seconds()
    time.sleep(0.5)
    before, began = cluster.cpu_seconds(), time.monotonic()
    for request in requests:
        cluster.choose(owner, "m", request)
        cluster.call(owner, GATEWAY + "ReportProgress", completion([request]))
    time.sleep(0.6)  # For the updates that the owner defers.
    idle_seconds = (before - before_idle) / 0.5 * (time.monotonic() - began)
    return 1e3 * (cluster.cpu_seconds() - before - idle_seconds) / len(requests)


def main() -> None:
    groups = {group.__name__: group for group in (fleets, saturation, later_turns)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, nargs="+")
    parser.add_argument("--groups", nargs="+", choices=groups, default=list(groups))
    parser.add_argument("--tokenizer", type=Path, required=True, help="folder with the tokenizer and the chat template of a model")
    parser.add_argument("--seconds", type=float, default=60, help="duration of the saturation")
    options = parser.parse_args()

    def start(stack: ExitStack, nodes: int) -> list[Cluster]:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        flags = [f"--tokenizer-models-dir={shutil.copytree(options.tokenizer, folder / 'models/m').parent}"]
        return [Cluster(stack, binary, folder / str(build), nodes, flags) for build, binary in enumerate(options.binaries)]

    print(f"| | {' | '.join(map(str, options.binaries))} |\n|---|{'---|' * len(options.binaries)}")
    for group in options.groups:
        samples: dict[str, dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
        for name, build, value in groups[group](start, options):
            samples[name][build].append(value)
        for name, builds in samples.items():
            print(f"| {name} | {' | '.join(f'{median(values):,.2f}' for values in builds.values())} |", flush=True)


if __name__ == "__main__":
    main()

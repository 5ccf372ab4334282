"""Measures the CPU time of every interface with a small and a large input, each beside a floor from the same run.

The floor of a call is an empty call with as many bytes as its request and its response. That of a write also has the
commit of one block. The floor of an endpoint is /healthz and the same bytes, and that of a command is `--version`.
An adapter's floor is three empty calls with the body: it receives the body, and sends it to a node and to an engine.
"""

import argparse
import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from adapters import adapter_costs
from google.protobuf.message import Message
from node import BLOCK_TOKENS, CACHE, GATEWAY, REPORTS, WAIT_S, Node, Size, registration, thread_seconds, update

from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import gateway_pb2 as gateway_pb
from prefixd._proto import inferencecache_pb2 as pb

ROOT = Path(__file__).resolve().parents[2]
SIZES = (Size(tokens=1_024, engines=8, in_flight=16), Size(tokens=131_072, engines=500, in_flight=2_000))
ROUNDS = 15
COMMAND_ROUNDS = 3
MAX_RANKS = 256
CHAT_PATH = "/v1/chat/completions"
CLIENTS = {
    "Python": [sys.executable, "clients/python/benchmark.py"],
    "Go": ["go", "run", "-C", "clients/go", "./internal/benchmark"],
    "Rust": ["cargo", "bench", "--quiet", "--package", "prefixd-client", "--bench", "gateway", "--"],
}
# The name of an interface, its microseconds, and those of its floor.
Row = tuple[str, float, float]
serial = itertools.count(2)


def node_us(node: Node, work: Callable[[], object], pause_s: float = 0.002) -> float:
    """Returns the node's median CPU time for some work, including what it finishes after its answer."""
    times = []
    for _ in range(ROUNDS):
        time.sleep(pause_s)
        started = node.cpu_seconds()
        work()
        time.sleep(0.002)
        times.append(1e6 * (node.cpu_seconds() - started))
    return median(times)


def transfer_us(node: Node, byte_count: int) -> float:
    """Returns the time of a call for an unknown model, with so many bytes in a field that the node skips."""
    parts, rest = divmod(byte_count, 1 << 20)
    padding = [
        pb.LookupRouteRequest(model_id="unknown", tenant_id="unknown", prefix_hash=bytes(size)).SerializeToString()
        for size in [rest] + [1 << 20] * parts
    ]
    return node_us(node, lambda: [node.call(CACHE + "GetCacheState", message) for message in padding])


def choice(node: Node, *, has_body: bool = False, tokens: int | None = None) -> gateway_pb.ChooseRequest:
    request = gateway_pb.ChooseRequest(tenant_id="default", request_id=next(serial), model="m")
    if has_body:
        request.path, request.body = CHAT_PATH, json.dumps(chat(node)).encode()
    else:
        request.token_ids.extend([*node.tokens[:tokens], next(serial)])
    return request


def chat(node: Node) -> dict[str, object]:
    """Returns a later turn."""
    return {"model": "m", "messages": [{"role": "user", "content": node.text}, {"role": "user", "content": f"w{next(serial)}"}]}


def reads(node: Node) -> Iterator[Row]:
    lookup = partial(pb.LookupRouteRequest, tenant_id="default", model_id="m", hash_scheme="vllm")
    orphans = [engine_pb.Orphan(content_hashes=range(min(len(node.hashes), 1_024)))]
    requests: dict[str, tuple[str, Callable[[], Message]]] = {
        "LookupRoute, hashes": (CACHE, lambda: lookup(block_hashes=node.hashes, block_token_counts=[BLOCK_TOKENS] * len(node.hashes))),
        "LookupRoute, token ids": (CACHE, lambda: lookup(token_ids=node.tokens)),
        "LookupRoute, text": (CACHE, lambda: lookup(prompt_text=node.text)),
        "LookupPDRoute": (CACHE, lambda: pb.LookupPDRouteRequest(tenant_id="default", model_id="m", token_ids=node.tokens)),
        "GetCacheState": (CACHE, lambda: pb.GetCacheStateRequest(tenant_id="default", model_id="m")),
        "RenderTemplate": (CACHE, lambda: pb.RenderTemplateRequest(tenant_id="default", template_ref="t", variables={"text": node.text})),
        "Heartbeat": (
            REPORTS,
            lambda: engine_pb.HeartbeatRequest(tenant_id="default", model_id="m", replica_id="engine-00000", epoch=node.epochs[0]),
        ),
        "FindAncestors": (
            REPORTS,
            lambda: engine_pb.FindAncestorsRequest(tenant_id="default", model_id="m", replica_id="engine-00000", orphans=orphans),
        ),
    }
    (node.folder / "template").write_text("Answer this: {{ text }}")
    command_us(node, ["ctl", "template", "set", "t", str(node.folder / "template"), "--tenant=default"])
    for name, (service, request) in requests.items():
        yield name, *call_us(node, service + name.partition(",")[0], request)

    open_requests = [choice(node, tokens=1_024) for _ in range(node.size.in_flight)]
    for open_request in open_requests:
        node.call(GATEWAY + "Choose", open_request)
    progress = [gateway_pb.Progress(request_id=open_request.request_id) for open_request in open_requests]
    running = gateway_pb.ReportProgressRequest(tenant_id="default", progress=progress)
    yield "ReportProgress", *call_us(node, GATEWAY + "ReportProgress", lambda: running)
    version = gateway_pb.ChooseResponse.FromString(node.call(GATEWAY + "Choose", choice(node))).engines_version

    def later_choice(has_body: bool) -> Message:
        request = choice(node, has_body=has_body)
        request.known_engines_version = version
        return request

    yield "Choose, token ids", *call_us(node, GATEWAY + "Choose", partial(later_choice, False))
    yield "Choose, chat", *call_us(node, GATEWAY + "Choose", partial(later_choice, True))


def heartbeat(model: str, replica: str, epoch: int, ranks: int) -> engine_pb.HeartbeatRequest:
    """Returns the heartbeat of an engine that runs four requests on each rank, and queues more."""
    number = next(serial)
    load = partial(engine_pb.RankReading, running_requests=4, waiting_requests=5, kv_usage=0.5)
    loads = [load(rank=rank, queried_tokens=number, generated_tokens=number, work_counter=number) for rank in range(ranks)]
    reading = engine_pb.EngineReading(number=number, ranks=loads)
    return engine_pb.HeartbeatRequest(tenant_id="default", model_id=model, replica_id=replica, epoch=epoch, reading=reading)


def gateways(node: Node) -> Iterator[Row]:
    """Measures the queue with as many waiting requests as others are in flight, the journal, and the engines' readings."""
    ranks = min(node.size.engines, MAX_RANKS)
    yield "Heartbeat, with a reading", *call_us(node, REPORTS + "Heartbeat", lambda: heartbeat("m", "engine-00003", node.epochs[3], ranks))

    requests = [choice(node, has_body=True) for _ in range(ROUNDS)]
    started = thread_seconds(node.process.pid, "journal")
    for request in requests:
        request.log_id = str(request.request_id)
        node.call(GATEWAY + "Choose", request)
        end = gateway_pb.Progress(request_id=request.request_id, event=gateway_pb.Progress.COMPLETED)
        node.call(GATEWAY + "ReportProgress", gateway_pb.ReportProgressRequest(tenant_id="default", progress=[end]))
    time.sleep(1)
    yield "journal, a record", 1e6 * (thread_seconds(node.process.pid, "journal") - started) / ROUNDS, transfer_us(node, 0)

    poll = gateway_pb.ChooseRequest(tenant_id="default", waiting_request_id=fill_queue(node))
    yield "Choose, a request that waits", *call_us(node, GATEWAY + "Choose", lambda: poll)
    if not gateway_pb.ChooseResponse.FromString(node.call(GATEWAY + "Choose", poll)).retry_after_ms:
        raise RuntimeError("the request has left the queue")


def fill_queue(node: Node) -> int:
    """Lets requests wait for the busy engine of another model. Returns the id of the last one."""
    busy = registration("busy", 1)
    busy.model_id = "busy"
    epoch = engine_pb.RegisterResponse.FromString(node.call(REPORTS + "Register", busy)).epoch
    waiting: list[int] = []
    deadline = time.monotonic() + WAIT_S
    while len(waiting) < node.size.in_flight and time.monotonic() < deadline:
        node.call(REPORTS + "Heartbeat", heartbeat("busy", "busy", epoch, 1))
        request = choice(node, tokens=1_024)
        request.model, request.client, request.max_wait_ms = "busy", "batch", 50_000
        if gateway_pb.ChooseResponse.FromString(node.call(GATEWAY + "Choose", request)).retry_after_ms:
            waiting.append(request.request_id)
        elif not waiting:
            time.sleep(0.05)  # A burst would look like a fast engine.
    return waiting[-1]


def adapters(node: Node) -> Iterator[Row]:
    for language, cost_us, body_bytes in adapter_costs(node):
        yield f"{language}: adapter", cost_us, 3 * transfer_us(node, body_bytes)


def call_us(node: Node, path: str, request: Callable[[], Message], pause_s: float = 0.002) -> tuple[float, float]:
    """Returns the time of a call, and the time to transfer its bytes."""
    first, *others = [request().SerializeToString() for _ in range(ROUNDS + 1)]
    byte_count = len(first) + len(node.call(path, first))
    return node_us(node, lambda: node.call(path, others.pop(0)), pause_s), transfer_us(node, byte_count)


def writes(node: Node) -> Iterator[Row]:
    def new_blocks(replica: str, count: int, model: str) -> pb.CacheStateUpdate:
        first = next(serial) << 44
        return update(replica, [(first + block).to_bytes(8, "big") for block in range(count)], model)

    def eviction() -> Message:
        return pb.CacheEvent(type=pb.CacheEvent.PREFIX_EVICTED, tenant_id="default", model_id="other", replica_id="r", prefix_hash=b"hash")

    def report() -> Message:
        return engine_pb.ReportRequest(
            epoch=node.epochs[1], sequence=next(serial), update=new_blocks("engine-00001", len(node.hashes), "m")
        )

    commit_us, empty_us = call_us(node, CACHE + "ReportCacheState", partial(new_blocks, "r", 1, "other"))
    requests: dict[str, tuple[str, Callable[[], Message]]] = {
        "ReportCacheState": (CACHE, partial(new_blocks, "r", len(node.hashes), "other")),
        "PublishEvent": (CACHE, eviction),
        "Report": (REPORTS, report),
        "Register": (REPORTS, lambda: registration("engine-00002", next(serial))),
    }
    for name, (service, request) in requests.items():
        # Reports in quick succession would wait for each other.
        cost_us, bytes_us = call_us(node, service + name, request, pause_s=0.06)
        yield name, cost_us, commit_us + max(bytes_us - empty_us, 0)


def streams(node: Node) -> Iterator[Row]:
    def read(name: str, request: Message, is_last: Callable[[bytes], bool]) -> int:
        """Returns the bytes that were read."""
        stream = node.channel.unary_stream(CACHE + name)(request.SerializeToString(), timeout=WAIT_S)
        byte_count = sum(map(len, itertools.takewhile(lambda message: not is_last(message), stream)))
        stream.cancel()
        return byte_count

    listing = pb.StreamEventsRequest(tenant_id="default", model_id="m", send_initial_entries=True)
    for name, work in {
        "StreamCacheEvents, all entries": partial(
            read, "StreamCacheEvents", listing, lambda event: pb.CacheEvent.FromString(event).listing_finished
        ),
        "StreamMetrics, first message": partial(read, "StreamMetrics", pb.StreamMetricsRequest(), lambda _: True),
    }.items():
        yield name, node_us(node, work), transfer_us(node, work())


def endpoints(node: Node) -> Iterator[Row]:
    lookup = {"tenant_id": "default", "model_id": "m", "hash_scheme": "vllm", "token_ids": node.tokens}
    policies = {"version": 7, "tenants": [{"tenantID": f"t{number}", "maxIndexEntries": 1} for number in range(node.size.engines)]}
    node.connections["http"].close()  # The node has closed it in the meantime.
    empty_us = node_us(node, partial(node.http, "http", "/healthz"))
    bodies: list[tuple[str, str, object]] = [
        ("http", "/readyz", None),
        ("http", "/metrics", None),
        ("internal", "/", None),
        ("internal", "/overview", None),
        ("internal", "/snapshot", None),
        ("internal", "/explain", lookup),
        ("internal", "/probe", {"backend": "b", "model": "m", "hashScheme": "vllm"}),
        ("internal", "/policy", policies),
        ("route", "/v1/route", chat(node)),
    ]
    for port, path, body in bodies:
        byte_count = len(node.http(port, path, body)) + len(json.dumps(body))
        # The node keeps an overview for a second.
        pause_s = 1.0 if path == "/overview" else 0.002
        yield (
            path,
            node_us(node, partial(node.http, port, path, body), pause_s),
            empty_us + max(transfer_us(node, byte_count) - transfer_us(node, 0), 0),
        )


def command_us(node: Node, arguments: list[str], stdin: str = "") -> float:
    """Returns the median CPU time of a command's own process."""
    (node.folder / "stdin").write_text(stdin)
    environment = os.environ | {"PREFIXD_SERVER": node.addresses["grpc"]}
    times = []
    for _ in range(COMMAND_ROUNDS):
        with (node.folder / "stdin").open() as given, (node.folder / "stderr").open("w") as errors:
            child = subprocess.Popen([node.binary, *arguments], stdin=given, stdout=subprocess.DEVNULL, stderr=errors, env=environment)
        _, status, usage = os.wait4(child.pid, 0)
        child.returncode = os.waitstatus_to_exitcode(status)
        # The doctor exits with 1 because the engines have no addresses.
        if child.returncode != 0 and arguments != ["doctor"]:
            raise RuntimeError(f"prefixd {' '.join(arguments)} has failed: {(node.folder / 'stderr').read_text()}")
        times.append(1e6 * (usage.ru_utime + usage.ru_stime))
    return median(times)


def commands(node: Node) -> Iterator[Row]:
    floor_us = command_us(node, ["--version"])
    backup = str(node.folder / "backup")
    for name, arguments in {
        "lookup": ["--model=m"],
        "report": ["--model=other", "--replica=r"],
        "ctl status": [],
        "ctl replicas": [],
        "ctl entries": ["--limit=50000"],
        "ctl entries --json": ["--limit=50000"],
        "ctl tenant list": [],
        "ctl policy get": [],
        "ctl digest": [],
        "ctl backup": ["--force", backup],
        "backup verify": [backup],
        "top --once": [],
        "doctor": [],
    }.items():
        yield f"prefixd {name}", command_us(node, [*name.split(), *arguments], ",".join(map(str, node.tokens))), floor_us


def clients(node: Node) -> Iterator[Row]:
    arguments = [node.addresses["grpc"], str(node.size.tokens), str(node.size.engines), str(node.size.in_flight)]
    for language, command in CLIENTS.items():
        for line in subprocess.check_output([*command, *arguments], cwd=ROOT, text=True).splitlines():
            name, cost_us, floor_us = line.split()
            yield f"{language}: {name}", float(cost_us), float(floor_us)


def main() -> None:
    groups = {group.__name__: group for group in (clients, adapters, reads, streams, endpoints, commands, writes, gateways)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--groups", nargs="+", choices=groups, default=list(groups))
    options = parser.parse_args()
    cells: dict[str, list[str]] = {}
    for size in SIZES:
        with ExitStack() as stack:
            node = Node(stack, options.binary.resolve(), Path(stack.enter_context(tempfile.TemporaryDirectory())), size)
            for group in options.groups:
                for name, cost_us, floor_us in groups[group](node):
                    cells.setdefault(name, []).extend([f"{cost_us / 1e3:,.2f}", f"{cost_us / floor_us:.1f}"])
    print("| interface | small, ms | / floor | large, ms | / floor |\n|---|---|---|---|---|")
    for name, row in cells.items():
        print(f"| {name} | {' | '.join(row)} |")


if __name__ == "__main__":
    main()

"""Default nodes with registered engines, and the calls of a gateway without a client library."""

import json
import random
import subprocess
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

import grpc
from node import BLOCK_TOKENS, GATEWAY, REPORTS, WAIT_S, free_address, process_seconds

from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import gateway_pb2 as gateway_pb
from prefixd._proto import inferencecache_pb2 as pb

CHAT_PATH = "/v1/chat/completions"
CALLS_AT_ONCE = 100


def url_of(engine: int) -> str:
    return f"http://10.0.{engine // 250}.{engine % 250 + 1}:8000"


def choice(model: str, messages: list[dict[str, str]]) -> gateway_pb.ChooseRequest:
    body = json.dumps({"model": model, "messages": messages, "stream": True}).encode()
    return gateway_pb.ChooseRequest(tenant_id="default", request_id=random.getrandbits(63), path=CHAT_PATH, body=body)


def completion(requests: Iterable[gateway_pb.ChooseRequest]) -> bytes:
    """Returns the report that ends some requests."""
    progress = [gateway_pb.Progress(request_id=request.request_id, event=gateway_pb.Progress.COMPLETED) for request in requests]
    return gateway_pb.ReportProgressRequest(tenant_id="default", progress=progress).SerializeToString()


class Cluster:
    """The nodes of one build."""

    def __init__(self, stack: ExitStack, binary: Path, folder: Path, nodes: int, flags: Sequence[str] = ()) -> None:
        self.addresses = [{name: free_address() for name in ("grpc", "http", "internal", "node")} for _ in range(nodes)]
        peers = ",".join(f"n{number}={addresses['node']}" for number, addresses in enumerate(self.addresses))
        self.pids: list[int] = []
        for number, addresses in enumerate(self.addresses):
            command = [str(binary), "serve", f"--node-name=n{number}", f"--data-dir={folder / str(number)}", f"--peers={peers}"]
            command += ["--replica-timeout=0", *flags, *(f"--{name}-addr={address}" for name, address in addresses.items())]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
            self.pids.append(process.pid)
        for number in range(nodes):
            self.page(number, "/readyz")
        self.channels = [stack.enter_context(grpc.insecure_channel(addresses["grpc"])) for addresses in self.addresses]
        self.versions: dict[str, int] = {}
        self.epochs: list[int] = []

    def page(self, node: int, path: str) -> str:
        """Waits until a node serves a page of its public port."""
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            with suppress(OSError), urlopen(f"http://{self.addresses[node]['http']}{path}", timeout=WAIT_S) as response:
                return str(response.read().decode())
            time.sleep(0.1)
        raise RuntimeError(f"no answer to {path}")

    def call(self, node: int, path: str, request: bytes) -> bytes:
        return bytes(self.channels[node].unary_unary(path)(request, timeout=WAIT_S))

    def call_many(self, node: int, path: str, requests: Sequence[bytes]) -> list[bytes]:
        method = self.channels[node].unary_unary(path)
        responses: list[bytes] = []
        for start in range(0, len(requests), CALLS_AT_ONCE):
            calls = [method.future(request, timeout=WAIT_S) for request in requests[start : start + CALLS_AT_ONCE]]
            responses += [call.result() for call in calls]
        return responses

    def register(self, models: Sequence[str]) -> None:
        """Registers an engine for each item, and waits until the routers have them all."""
        requests = []
        for engine, model in enumerate(models):
            replica = pb.RegisteredReplica(replica_id=f"e{engine}", hash_scheme="vllm", block_tokens=BLOCK_TOKENS, address=url_of(engine))
            request = engine_pb.RegisterRequest(tenant_id="default", model_id=model, replica=replica, registration_id=1, new_cache=True)
            requests.append(request.SerializeToString())
        self.epochs = [
            engine_pb.RegisterResponse.FromString(response).epoch for response in self.call_many(0, REPORTS + "Register", requests)
        ]
        for node in range(len(self.pids)):
            last = choice(models[-1], [{"role": "user", "content": "Hello"}])
            while len(
                gateway_pb.ChooseResponse.FromString(self.call(node, GATEWAY + "Choose", last.SerializeToString())).engines
            ) < models.count(models[-1]):
                last.request_id += 1
                time.sleep(0.2)

    def choose(self, node: int, model: str, request: gateway_pb.ChooseRequest) -> gateway_pb.ChooseResponse:
        """Calls like a gateway that keeps each model's list of engines."""
        request.known_engines_version = self.versions.get(model, 0)
        response = gateway_pb.ChooseResponse.FromString(self.call(node, GATEWAY + "Choose", request.SerializeToString()))
        if not response.HasField("engine"):
            raise RuntimeError(f"no engine for {model}: {response.reason}")
        self.versions[model] = response.engines_version
        return response

    def cpu_seconds(self) -> float:
        """Returns the CPU time of all nodes so far."""
        return sum(map(process_seconds, self.pids))

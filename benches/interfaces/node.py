"""A node with registered engines that hold a prompt, and with a tokenizer that has one token for each word."""

import http.client
import json
import socket
import subprocess
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import grpc
from google.protobuf.message import Message

from prefixd import block_hashes
from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import inferencecache_pb2 as pb

BLOCK_TOKENS = 16
SYSTEM_BLOCKS = 16
VOCABULARY = 50_000
WAIT_S = 60
CACHE = "/inferencecache.v1alpha1.InferenceCache/"
REPORTS = "/prefixd.engine.v1.EngineReports/"
GATEWAY = "/prefixd.gateway.v1.Gateway/"


@dataclass(frozen=True)
class Size:
    """The size of all inputs."""

    tokens: int
    engines: int
    in_flight: int


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def process_seconds(pid: int) -> float:
    """Returns the CPU time of a process so far."""
    return time.clock_gettime((~pid << 3) | 2)


def thread_seconds(pid: int, name: str) -> float:
    """Returns the CPU time so far of the threads whose names begin alike. An empty name is the main thread."""
    tasks = Path(f"/proc/{pid}/task")
    total_ns = 0
    for task in tasks.iterdir() if name else [tasks / str(pid)]:
        with suppress(FileNotFoundError, ProcessLookupError):  # A thread may have ended.
            if (task / "comm").read_text().startswith(name):
                total_ns += int((task / "schedstat").read_text().split()[0])
    return total_ns / 1e9


def write_tokenizer(folder: Path) -> None:
    folder.mkdir(parents=True)
    model = {"type": "WordLevel", "vocab": {f"w{token}": token for token in range(VOCABULARY)}, "unk_token": "w0"}
    tokenizer = {"version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "WhitespaceSplit"}, "model": model}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    (folder / "chat_template.jinja").write_text("{% for message in messages %}{{ message.content }} {% endfor %}")


def update(replica: str, hashes: list[bytes], model: str = "m") -> pb.CacheStateUpdate:
    entry = pb.PrefixEntry(block_hashes=hashes, block_token_counts=[BLOCK_TOKENS] * len(hashes))
    return pb.CacheStateUpdate(tenant_id="default", model_id=model, replica_id=replica, hash_scheme="vllm", prefixes=[entry])


def registration(replica: str, number: int) -> engine_pb.RegisterRequest:
    described = pb.RegisteredReplica(replica_id=replica, hash_scheme="vllm", block_tokens=BLOCK_TOKENS)
    return engine_pb.RegisterRequest(tenant_id="default", model_id="m", replica=described, registration_id=number)


class Node:
    """All engines hold the beginning of the prompt and blocks of their own. The first engine holds the whole prompt."""

    def __init__(self, stack: ExitStack, binary: Path, folder: Path, size: Size) -> None:
        self.binary, self.folder, self.size = binary, folder, size
        self.tokens = [position * 7919 % VOCABULARY for position in range(size.tokens)]
        self.hashes = block_hashes(self.tokens, BLOCK_TOKENS)
        self.text = " ".join(f"w{token}" for token in self.tokens)
        self.addresses = {name: free_address() for name in ("grpc", "http", "internal", "node", "route")}
        write_tokenizer(folder / "models/m")
        flags = [f"--{name}-addr={address}" for name, address in self.addresses.items()]
        flags += [f"--data-dir={folder / 'data'}", f"--tokenizer-models-dir={folder / 'models'}", "--replica-timeout=0"]
        log = stack.enter_context((folder / "node.log").open("w"))
        self.process = stack.enter_context(subprocess.Popen([binary, "serve", *flags], stdout=log, stderr=log))
        stack.callback(self.process.kill)
        self.channel = stack.enter_context(grpc.insecure_channel(self.addresses["grpc"], [("grpc.max_receive_message_length", -1)]))
        self.connections = {name: http.client.HTTPConnection(address, timeout=WAIT_S) for name, address in self.addresses.items()}
        self.wait_until_ready()
        self.epochs = [self.add_engine(number) for number in range(size.engines)]

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            with suppress(OSError, RuntimeError):
                self.http("http", "/readyz")
                return
            self.connections["http"].close()
            time.sleep(0.1)
        raise RuntimeError("the node hasn't become ready")

    def add_engine(self, number: int) -> int:
        """Returns the epoch."""
        name = f"engine-{number:05}"
        epoch = engine_pb.RegisterResponse.FromString(self.call(REPORTS + "Register", registration(name, 1))).epoch
        own = [(number << 32 | block).to_bytes(8, "big") for block in range(100)]
        held = update(name, self.hashes[:SYSTEM_BLOCKS] + own if number else self.hashes)
        self.call(REPORTS + "Report", engine_pb.ReportRequest(epoch=epoch, sequence=1, update=held))
        return epoch

    def call(self, path: str, request: Message | bytes) -> bytes:
        encoded = request if isinstance(request, bytes) else request.SerializeToString()
        response: bytes = self.channel.unary_unary(path)(encoded, timeout=WAIT_S)
        return response

    def http(self, port: str, path: str, body: object = None) -> bytes:
        """Sends a POST if there is a body."""
        connection = self.connections[port]
        encoded = None if body is None else json.dumps(body)
        connection.request("GET" if body is None else "POST", path, encoded, {"content-type": "application/json"})
        response = connection.getresponse()
        page = response.read()
        if response.status >= http.client.BAD_REQUEST:
            raise RuntimeError(f"{path} has answered {response.status}: {page[:200]!r}")
        return page

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the process so far."""
        return process_seconds(self.process.pid)

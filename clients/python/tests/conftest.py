"""Nodes for the tests, and both clients."""

import inspect
import json
import os
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import prefixd
from tests.fake_node import FakeNode

ROOT = Path(__file__).resolve().parents[3]
BINARY = os.environ.get("PREFIXD_BINARY", str(ROOT / "target/debug/prefixd"))
START_TIMEOUT_S = 60.0


@dataclass
class Node:
    """A running `prefixd serve`."""

    process: subprocess.Popen[bytes]
    addresses: dict[str, str]

    @property
    def grpc(self) -> str:
        return self.addresses["grpc"]


def start_node(folder: Path, grpc: str = "127.0.0.1:0") -> Node:
    """Starts a node with free ports, and waits until it is ready. It continues with the data of the last one in the folder."""
    file = folder / "addresses.json"
    file.unlink(missing_ok=True)
    ports = [f"--{name}-addr=127.0.0.1:0" for name in ("http", "internal", "node", "route")]
    with (folder / "log.txt").open("ab") as log:
        process = subprocess.Popen(
            [BINARY, "serve", f"--data-dir={folder / 'data'}", f"--addr-file={file}", f"--grpc-addr={grpc}", *ports], stderr=log, stdout=log
        )

    def is_started() -> bool:
        assert process.poll() is None, (folder / "log.txt").read_text()
        return file.exists() and is_ready(json.loads(file.read_text())["http"])

    wait_until("the node is ready", is_started)
    return Node(process, json.loads(file.read_text()))


def is_ready(address: str, path: str = "/readyz") -> bool:
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=5) as response:
            return bool(response.status == 200)
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except urllib.error.URLError:
        return False


def write_certificate(folder: Path) -> bytes:
    """Writes the files `key` and `certificate`, and returns the certificate. It is its own CA."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key -out certificate "
        "-subj /CN=test -addext subjectAltName=DNS:nodes.invalid,IP:127.0.0.1"
    )
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    return (folder / "certificate").read_bytes()


def wait_until(what: str, condition: Callable[[], object], timeout_s: float = START_TIMEOUT_S) -> None:
    """Waits for a condition."""
    end = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end, f"not after {timeout_s} s: {what}"
        time.sleep(0.02)


def wait_until_choosable(node: Node, tenant: str, model: str, engines: Iterable[str]) -> None:
    """Waits until a node chooses each engine. It learns of a new engine a moment after the index."""
    with prefixd.Client(node.grpc, tenant=tenant, lookup_timeout=10) as client:

        def is_chosen(engine: str) -> bool:
            request = client.choose(token_ids=[0], model=model, engines=[engine])
            request.cancel()
            return request.engine == engine and request.reason != "fallback"

        for engine in engines:
            wait_until(f"{engine} is chosen", partial(is_chosen, engine))


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node that all tests share. Each test has a tenant of its own."""
    node = start_node(tmp_path_factory.mktemp("node"))
    yield node
    node.process.terminate()
    assert node.process.wait(30) == 0


@pytest.fixture
def own_node(tmp_path: Path, unused_address: str) -> Iterator[Callable[..., Node]]:
    """Starts nodes that a test may stop. Each has the gRPC address and the data of the last one."""
    nodes: list[Node] = []

    def start() -> Node:
        nodes.append(start_node(tmp_path, unused_address))
        return nodes[-1]

    yield start
    for node in nodes:
        node.process.kill()
        node.process.wait()


@pytest.fixture
def fake_node() -> Iterator[Callable[..., FakeNode]]:
    """Creates servers that fail in various ways."""
    with ExitStack() as stack:

        def create(**settings: Any) -> FakeNode:
            fake = FakeNode(**settings)
            stack.callback(fake.stop)
            return fake

        yield create


@pytest.fixture
def unused_address() -> Iterator[str]:
    """An address without a server."""
    with reserve_address() as address:
        yield address


@contextmanager
def reserve_address() -> Iterator[str]:
    """Yields an address on which a server can listen. Meanwhile, the kernel assigns its port to nobody else."""
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{server.getsockname()[1]}"


async def result(value: Any) -> Any:
    """Returns the result of a call of either client."""
    return await value if inspect.isawaitable(value) else value


async def following(stream: Any) -> Any:
    """Returns the next item of either client's stream."""
    return await anext(stream) if isinstance(stream, prefixd.AsyncSubscription) else next(stream)


@pytest.fixture(params=[prefixd.Client, prefixd.AsyncClient])
async def connect(request: pytest.FixtureRequest) -> AsyncIterator[Callable[..., Any]]:
    """Creates clients of both kinds. The calls are the same, with `result`."""
    clients = []

    def create(*arguments: Any, **settings: Any) -> Any:
        clients.append(request.param(*arguments, **settings))
        return clients[-1]

    yield create
    for client in clients:
        await result(client.close())

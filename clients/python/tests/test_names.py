"""Names with several addresses, and with addresses that change."""

import queue
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest

import prefixd
from prefixd import _health, _nodes
from prefixd._proto import inferencecache_pb2 as pb
from tests.conftest import following, result, write_certificate
from tests.fake_node import FakeNode
from tests.test_failover import Connect, Fake, named

NAME = "nodes.invalid:1"


@pytest.fixture
def addresses(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses to which every name resolves."""
    current: list[str] = []
    monkeypatch.setattr(_nodes, "_resolve", lambda _server: list(current))
    return current


Resolve = Callable[..., None]


@pytest.fixture
def resolve_to(addresses: list[str], monkeypatch: pytest.MonkeyPatch) -> Resolve:
    """Changes the addresses, and lets a client resolve its name. A busy machine causes no hedges."""
    monkeypatch.setattr(_health, "_MIN_DELAY_S", dict.fromkeys(_health.Kind, 10.0))

    def resolve(client: Any, *fakes: FakeNode) -> None:
        addresses[:] = [fake.address for fake in fakes]
        server = client._config.nodes._servers[0]
        server.resolved_at = time.monotonic()
        client._config.nodes._update(server)

    return resolve


async def test_each_address_is_a_node(connect: Connect, fake_node: Fake, resolve_to: Resolve) -> None:
    fakes = [fake_node(answer=named(name)) for name in "ab"]
    client = connect(NAME, lookup_timeout=10)
    resolve_to(client, *fakes, fakes[0])
    # A name that doesn't resolve keeps its addresses.
    resolve_to(client)
    for _ in range(10):
        assert (await result(client.lookup_route("m", [1]))).error is None
    assert [len(fake.requests) for fake in fakes] == [5, 5]


@pytest.mark.parametrize("fault", [{"hangs": True}, {"code": grpc.StatusCode.UNAVAILABLE}])
async def test_a_call_finds_a_node_at_a_new_address(
    connect: Connect, fake_node: Fake, addresses: list[str], monkeypatch: pytest.MonkeyPatch, fault: dict[str, Any]
) -> None:
    monkeypatch.setattr(_nodes, "_RESOLVE_INTERVAL_AFTER_FAILURE_S", 0.05)
    old = fake_node(answer=named("old"))
    addresses.append(old.address)
    client = connect(NAME, lookup_timeout=5)
    assert (await result(client.lookup_route("m", [1]))).reason == "old"
    vars(old).update(fault)
    addresses[:] = [fake_node(answer=named("moved")).address]
    assert (await result(client.lookup_route("m", [1]))).reason == "moved"


def test_a_name_is_resolved_again_and_again(addresses: list[str]) -> None:
    nodes = _nodes.Nodes([NAME])
    for port, (now, after_failure) in enumerate([(0, False), (10, False), (20, False), (21, True), (22, True)], 1):
        addresses[:] = [f"127.0.0.1:{port}"]
        nodes.refresh(now, after_failure=after_failure)
        resolver = nodes._servers[0].resolver
        assert resolver is not None
        resolver.join()
        assert [target.address for target in nodes.targets] == addresses


async def test_writes_stay_on_their_node_when_addresses_are_added(connect: Connect, fake_node: Fake, resolve_to: Resolve) -> None:
    fakes: list[FakeNode] = []
    client = connect(NAME)
    for _ in range(6):
        fakes.append(fake_node())
        resolve_to(client, *fakes)
        await result(client.publish_event(prefixd.EventType.ALL_CLEARED, "r", "m"))
    assert len(fakes[0].requests) == 6


async def test_a_removed_node_is_closed_after_its_stream(connect: Connect, fake_node: Fake, resolve_to: Resolve) -> None:
    pending: queue.SimpleQueue[pb.CacheEvent | None] = queue.SimpleQueue()
    removed = fake_node(events=lambda _request: iter(pending.get, None))
    client = connect(NAME, lookup_timeout=10)
    resolve_to(client, removed)
    stream = client.stream_cache_events("m", initial_entries=True)
    try:
        pending.put(pb.CacheEvent(type="ALL_CLEARED", replica_id="first"))
        assert (await following(stream)).replica_id == "first"
        resolve_to(client, fake_node(answer=named("other")))
        assert (await result(client.lookup_route("m", [1]))).reason == "other"
        pending.put(pb.CacheEvent(type="ALL_CLEARED", replica_id="second"))
        assert (await following(stream)).replica_id == "second"
    finally:
        await result(stream.close())
        pending.put(None)
    deadline = time.monotonic() + 10
    while len(client._cluster._connections.all()) > 1:
        assert time.monotonic() < deadline
        await result(client.lookup_route("m", [1]))


async def test_tls_verifies_the_name_and_not_the_address(connect: Connect, fake_node: Fake, resolve_to: Resolve, tmp_path: Path) -> None:
    certificate = write_certificate(tmp_path)
    identity = grpc.ssl_server_credentials([((tmp_path / "key").read_bytes(), certificate)])
    fake = fake_node(answer=named("secure"), credentials=identity)
    for name, timeout, reason in [(NAME, 10, "secure"), ("other.invalid:1", 0.3, "UNAVAILABLE")]:
        client = connect(name, credentials=grpc.ssl_channel_credentials(certificate), lookup_timeout=timeout)
        resolve_to(client, fake)
        assert (await result(client.lookup_route("m", [1]))).reason == reason


async def test_localhost_is_one_node(connect: Connect, fake_node: Fake) -> None:
    name = fake_node(answer=named("local")).address.replace("127.0.0.1", "localhost")
    client = connect(name, lookup_timeout=10)
    assert (await result(client.lookup_route("m", [1]))).reason == "local"
    assert client._config.nodes._servers[0].resolver is None


def test_the_system_resolves_to_addresses_with_the_port() -> None:
    assert "127.0.0.1:9090" in _nodes._resolve("localhost:9090")
    assert _nodes._resolve("empty..label:9090") == []

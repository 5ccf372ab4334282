"""What the client does when nodes fail."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

import prefixd
from prefixd import _health
from prefixd._nodes import Target
from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import inferencecache_pb2 as pb
from prefixd._retry import Attempts
from tests.conftest import result
from tests.fake_node import FakeNode

Connect = Callable[..., Any]
Fake = Callable[..., FakeNode]


def named(name: str) -> Callable[[Any, grpc.ServicerContext], pb.LookupRouteResponse]:
    """Answers lookups with a name as the reason."""
    return lambda _request, _context: pb.LookupRouteResponse(reason_code=name)


@pytest.fixture
def no_hedges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a busy machine from causing hedges and probes, for tests that count calls."""
    monkeypatch.setattr(_health, "_MIN_DELAY_S", dict.fromkeys(_health.Kind, 10.0))
    monkeypatch.setattr(_health, "_FIRST_BACKOFF_S", 30.0)


@pytest.mark.usefixtures("no_hedges")
async def test_lookups_are_distributed_over_all_nodes(connect: Connect, fake_node: Fake) -> None:
    nodes = [fake_node(answer=named(name)) for name in "ab"]
    client = connect([node.address for node in nodes])
    for _ in range(10):
        assert (await result(client.lookup_route("m", [1]))).error is None
    assert [len(node.requests) for node in nodes] == [5, 5]


@pytest.mark.usefixtures("no_hedges")
async def test_a_failed_node_is_tried_last(connect: Connect, fake_node: Fake, unused_address: str) -> None:
    bad, good = fake_node(code=grpc.StatusCode.UNAVAILABLE), fake_node(answer=named("good"))
    client = connect([bad.address, unused_address, good.address], lookup_timeout=10)
    for _ in range(6):
        assert (await result(client.lookup_route("m", [1]))).reason == "good"
    assert (len(bad.requests), len(good.requests)) == (1, 6)


@pytest.mark.usefixtures("no_hedges")
async def test_a_node_that_never_answers_leaves_time_for_the_others(connect: Connect, fake_node: Fake) -> None:
    stuck, good = fake_node(hangs=True), fake_node(answer=named("good"))
    client = connect([stuck.address, good.address], lookup_timeout=2)
    for _ in range(4):
        assert (await result(client.lookup_route("m", [1]))).reason == "good"
    assert len(stuck.requests) == 1


async def test_a_busy_event_loop_retries_a_report_that_a_node_refuses_unread(fake_node: Fake) -> None:
    async def block_the_loop() -> None:
        while True:
            time.sleep(0.003)  # noqa: ASYNC251
            await asyncio.sleep(0)

    overloaded = fake_node(max_calls=0)
    blocker = asyncio.create_task(block_the_loop())
    async with prefixd.AsyncClient(overloaded.address, write_timeout=0.5) as client:
        reports = [client.report_blocks("r", "m", [bytes(8)], 16) for _ in range(20)]
        errors = await asyncio.gather(*reports, return_exceptions=True)
    blocker.cancel()
    assert {type(error) for error in errors} == {prefixd.UnavailableError}


async def test_a_lookup_never_raises_because_of_the_cluster(connect: Connect, fake_node: Fake, unused_address: str) -> None:
    started = time.monotonic()
    route = await result(connect(unused_address, lookup_timeout=0.2).lookup_route("m", [1]))
    assert time.monotonic() - started < 2
    assert (route.best, route.replicas, route.reason) == (None, (), "UNAVAILABLE")
    with pytest.raises(prefixd.UnavailableError, match=rf"gave up after 0.*{unused_address} is unavailable"):
        route.raise_for_error()

    firm = fake_node(code=grpc.StatusCode.PERMISSION_DENIED)
    route = await result(connect(firm.address).lookup_route("m", [1]))
    assert isinstance(route.error, prefixd.RefusedError)
    assert str(route.error) == f"{firm.address} answered PERMISSION_DENIED: set to fail"
    assert len(firm.requests) == 1, "another node would answer the same"


@pytest.mark.parametrize("prompt", [{"token_ids": [-1]}, {"token_ids": ["text"]}, {"token_ids": [2**32]}, {"prompt_text": "\ud800"}])
async def test_a_lookup_never_raises_because_of_the_prompt(connect: Connect, unused_address: str, prompt: dict[str, Any]) -> None:
    route = await result(connect(unused_address).lookup_route("m", **prompt))
    assert isinstance(route.error, prefixd.RefusedError)


async def test_a_token_that_cant_be_read_breaks_no_lookup(connect: Connect, fake_node: Fake) -> None:
    tokens = iter(["first\n"])
    fake = fake_node(answer=named("good"))
    client = connect(fake.address, token=lambda: next(tokens))
    assert (await result(client.lookup_route("m", [1]))).reason == "good"
    assert fake.headers[0]["authorization"] == "Bearer first"
    assert "can't get the token" in str((await result(client.lookup_route("m", [1]))).error)


async def test_a_report_is_repeated_on_the_next_node(connect: Connect, fake_node: Fake) -> None:
    full, good = fake_node(code=grpc.StatusCode.RESOURCE_EXHAUSTED), fake_node()
    client = connect([full.address, good.address])
    client._config.nodes.health[_health.Kind.WRITE]._turn = 0
    for _ in range(4):
        await result(client.publish_event(prefixd.EventType.ALL_CLEARED, "r", "m"))
    assert (len(full.requests), len(good.requests)) == (1, 4)
    assert good.headers[0]["x-prefixd-ack"] == "commit"

    declining = fake_node(answer=lambda _request, _context: pb.Ack(reason_code="NOT_TODAY"))
    with pytest.raises(prefixd.RefusedError, match="did not accept the report: NOT_TODAY"):
        await result(connect(declining.address).publish_event(prefixd.EventType.ALL_CLEARED, "r", "m"))


def test_a_retry_just_before_the_deadline_does_not_hide_the_cause() -> None:
    node = Target("down:9090")
    refused = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), "refused")
    attempts = Attempts(_health.NodeHealth(_health.Kind.READ, [node], 0), _health.Kind.READ, now=0.0, timeout_s=0.2)
    assert attempts.next(0.0) is node
    attempts.failed(node, refused, 0.001)
    assert attempts.next(0.199) is node
    assert str(attempts.give_up(0.2)) == "gave up after 0.2 s and 2 attempts: down:9090 is unavailable: refused"


async def test_an_error_at_the_deadline_names_the_one_before(connect: Connect, fake_node: Fake) -> None:
    fake = fake_node(code=grpc.StatusCode.UNAVAILABLE)
    client = connect(fake.address, timeout=1)

    def hang_next(_context: Any) -> None:
        fake.hangs = True

    fake.requests = _Observed(hang_next)
    with pytest.raises(prefixd.UnavailableError, match=r"2 attempts: .* did not answer before the deadline .*; before that .* set to fail"):
        await result(client.get_cache_state("m"))


class _Observed(list[Any]):
    """Calls a function after the first element was added."""

    def __init__(self, then: Callable[[Any], None]) -> None:
        super().__init__()
        self._then = then

    def append(self, item: Any) -> None:
        if self:
            self._then(item)
        super().append(item)


@pytest.mark.parametrize("servers", ["", [], "host", "http://host:1", "host:port", ":9090"])
def test_invalid_addresses_are_refused(servers: Any) -> None:
    with pytest.raises(ValueError, match="host:port"):
        prefixd.Client(servers)


def test_a_reporter_can_be_closed_without_a_cluster(unused_address: str, capfd: pytest.CaptureFixture[str]) -> None:
    reporter = prefixd.Client(unused_address).report_engine("r", "m", block_tokens=16)
    with pytest.raises(prefixd.UnavailableError, match="not accepted all changes"):
        reporter.flush(0.1)
    reporter.close()
    reporter._thread.join(30)
    assert not reporter._thread.is_alive()
    assert "Traceback" not in capfd.readouterr().err


def test_the_whole_cache_follows_each_loss_of_the_registration(fake_node: Fake) -> None:
    index: dict[str, set[bytes]] = {}

    def answer(request: Any, _context: grpc.ServicerContext) -> Message:
        if isinstance(request, engine_pb.RegisterRequest):
            index["r"] = set()
            return engine_pb.RegisterResponse(epoch=1)
        hashes = index.get("r")
        if hashes is None:
            return engine_pb.ReportResponse(result=engine_pb.ReportResponse.NOT_REGISTERED)
        hashes.update(entry.prefix_hash for entry in request.update.prefixes)
        return engine_pb.ReportResponse(result=engine_pb.ReportResponse.ACCEPTED)

    with prefixd.Client(fake_node(answer=answer).address) as client, client.report_engine("r", "m", block_tokens=1) as reporter:
        expected: set[bytes] = set()
        for token in range(3):
            index.clear()
            expected.update(reporter.add_tokens([token]))
            reporter.flush()
            assert index["r"] == expected

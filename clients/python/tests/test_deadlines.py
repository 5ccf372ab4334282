"""No call outlives its deadline."""

import asyncio
import contextlib
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import prefixd
from prefixd._proto import inferencecache_pb2 as pb
from tests.conftest import result
from tests.fake_node import FakeNode

TIMEOUT_S = 0.5
STALL_S = 10.0
"""Duration of a fault. A call must end long before."""


@contextlib.contextmanager
def ends_within(limit_s: float) -> Iterator[None]:
    started = time.monotonic()
    yield
    assert time.monotonic() - started < limit_s


def test_a_thread_is_delayed_beyond_its_wait(unused_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # No attempt runs during the pause, so only the timeout can end the wait.
    monkeypatch.setattr("prefixd._retry.pause_after", lambda _failures: 0.8)
    previous = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(1))
    delay = threading.Timer(0.4, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    delay.start()
    try:
        with prefixd.Client(unused_address, lookup_timeout=1) as client, ends_within(STALL_S / 2):
            assert client.lookup_route("m", [1]).error is not None
    finally:
        delay.join()
        signal.signal(signal.SIGUSR1, previous)


async def test_a_lookup_has_no_time_left(connect: Callable[..., Any], fake_node: Callable[..., FakeNode]) -> None:
    client = connect(fake_node(hangs=True).address, lookup_timeout=STALL_S)
    with ends_within(STALL_S / 2):
        assert (await result(client.lookup_route("m", [1], timeout=0))).error is not None


@pytest.mark.parametrize("kind", [prefixd.RouteClient, prefixd.AsyncRouteClient])
async def test_a_choice_arrives_byte_by_byte(kind: type[Any]) -> None:
    is_done = threading.Event()

    def answer(server: socket.socket) -> None:
        with contextlib.suppress(OSError), server.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n")
            while not is_done.wait(STALL_S / 100):
                connection.sendall(b" ")

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=answer, args=(server,), daemon=True).start()
        client = kind(f"http://127.0.0.1:{server.getsockname()[1]}", timeout=TIMEOUT_S)
        with ends_within(STALL_S / 2):
            choice = await result(client.choose_engine({}))
        is_done.set()
        await result(client.close())
    assert isinstance(choice.error, prefixd.UnavailableError)


def test_the_name_of_a_router_does_not_resolve(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(*_: object) -> None:
        time.sleep(STALL_S)
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with prefixd.RouteClient("http://router.invalid:1", timeout=TIMEOUT_S) as client, ends_within(STALL_S / 2):
        assert isinstance(client.choose_engine({}).error, prefixd.UnavailableError)


async def test_the_executor_of_the_event_loop_is_busy(unused_address: str) -> None:
    is_done = threading.Event()
    executor = ThreadPoolExecutor(1)
    executor.submit(is_done.wait, STALL_S)
    asyncio.get_running_loop().set_default_executor(executor)
    client = prefixd.AsyncClient(unused_address, write_timeout=TIMEOUT_S)
    with ends_within(STALL_S / 2), pytest.raises(prefixd.UnavailableError):
        async with client, client.report_engine("r", "m", block_tokens=16) as reporter:
            await reporter.flush(TIMEOUT_S)
    is_done.set()


def test_both_steps_of_opening_a_stream_share_the_timeout(fake_node: Callable[..., FakeNode], monkeypatch: pytest.MonkeyPatch) -> None:
    def answer_late(_request: object, context: Any) -> pb.LookupRouteResponse:
        time.sleep(2.5)
        context.send_initial_metadata([("x-prefixd-applied-index", "1")])
        return pb.LookupRouteResponse()

    node = fake_node(answer=answer_late)
    monkeypatch.setattr(node, "_stream", lambda *_: iter(node.released.wait, True))
    with prefixd.Client(node.address, timeout=3) as client, ends_within(5), pytest.raises(prefixd.UnavailableError):
        client.stream_cache_events().__enter__()

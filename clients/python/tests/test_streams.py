"""Streams of events, with nodes that break off."""

import asyncio
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

import prefixd
from prefixd._proto import inferencecache_pb2 as pb
from tests.conftest import following
from tests.fake_node import FakeNode

Connect = Callable[..., Any]
Fake = Callable[..., FakeNode]


def event(index: int) -> pb.CacheEvent:
    return pb.CacheEvent(type="PREFIX_ADDED", replica_id="r", prefix_hash=b"h", log_index=index, log_position=3)


def applied(index: int) -> Callable[[Any, grpc.ServicerContext], pb.LookupRouteResponse]:
    """Answers lookups with the header for the last log index."""

    def answer(_request: Any, context: grpc.ServicerContext) -> pb.LookupRouteResponse:
        context.send_initial_metadata((("x-prefixd-applied-index", str(index)), ("x-prefixd-cluster", "old")))
        return pb.LookupRouteResponse()

    return answer


async def test_a_stream_continues_after_the_last_event_on_another_node(connect: Connect, fake_node: Fake) -> None:
    def two_events(request: pb.StreamEventsRequest) -> Iterator[pb.CacheEvent]:
        yield event(request.after_log_index + 1)
        yield event(request.after_log_index + 2)

    nodes = [fake_node(answer=applied(7), events=two_events, stops_after_events=stops) for stops in (True, False)]
    stream = connect([node.address for node in nodes], tenant="t").stream_cache_events("m", types=[prefixd.EventType.PREFIX_ADDED])
    events = [await following(stream) for _ in range(6)]
    assert [event.position for event in events] == [prefixd.Position(index, 3) for index in range(8, 14)]
    requests = [request for node in nodes for request in node.requests if isinstance(request, pb.StreamEventsRequest)]
    assert {(request.after_log_index, request.after_log_position) for request in requests} == {(7, 2**32 - 1), (9, 3), (11, 3)}
    assert all((request.tenant_id, request.model_id, list(request.types)) == ("t", "m", [1]) for request in requests)
    stream.close()


async def test_a_position_names_its_cluster(connect: Connect, fake_node: Fake) -> None:
    missed = pb.CacheEvent(missed_events=True, log_index=9, cluster_id="new")
    fake = fake_node(answer=applied(7), events=lambda _request: iter([missed]), stops_after_events=True)
    stream = connect(fake.address).stream_cache_events()
    for _ in range(2):
        assert (await following(stream)).position == prefixd.Position(9, 0, "new")
    assert [request.after_cluster_id for request in fake.requests[1:]] == ["old", "new"]
    stream.close()


async def test_a_stream_begins_after_a_position(connect: Connect, fake_node: Fake) -> None:
    fake = fake_node(events=lambda request: iter([event(request.after_log_index + 1)]))
    stream = connect(fake.address).stream_cache_events(after=prefixd.Position(40, 2))
    assert (await following(stream)).position.log_index == 41
    assert (fake.requests[0].after_log_index, fake.requests[0].after_log_position) == (40, 2)


async def test_a_stream_has_a_position_only_after_a_finished_listing(connect: Connect, fake_node: Fake) -> None:
    started = pb.CacheEvent(listing_started=True)
    entry = pb.CacheEvent(type="PREFIX_ADDED")
    finished = pb.CacheEvent(listing_finished=True, log_index=7)
    # Each stream breaks after its events. The fourth begins a new listing, as after missed events.
    streams = iter([[], [started, entry], [started, entry, finished], [started], [started]])
    fake = fake_node(answer=applied(3), events=lambda _request: iter(next(streams)), stops_after_events=True)
    stream = connect(fake.address).stream_cache_events(initial_entries=True)
    kinds = [(await following(stream)).type.name for _ in range(7)]
    assert kinds == ["LISTING_STARTED", "PREFIX_ADDED"] * 2 + ["LISTING_FINISHED"] + ["LISTING_STARTED"] * 2
    assert [request.after_log_index for request in fake.requests] == [0, 0, 0, 7, 0]
    assert all(request.send_initial_entries for request in fake.requests)
    stream.close()


async def test_a_with_statement_waits_for_a_node(fake_node: Fake, unused_address: str) -> None:
    good, after = fake_node(events=lambda _request: iter([event(2)])), prefixd.Position(1, 1)
    for _ in range(3):
        with prefixd.Client([unused_address, good.address]) as client, client.stream_cache_events(after=after) as stream:
            assert stream._stream is not None
            assert stream._stream.node == good.address
        async with prefixd.AsyncClient([unused_address, good.address]) as other, other.stream_cache_events(after=after) as events:
            assert events._stream is not None
            assert events._stream.node == good.address
    with prefixd.Client(unused_address, timeout=0.1) as client, pytest.raises(prefixd.UnavailableError):
        client.stream_cache_events(after=after).__enter__()
    async with prefixd.AsyncClient(unused_address, timeout=0.1) as other:
        with pytest.raises(prefixd.UnavailableError):
            await other.stream_cache_events(after=after).__aenter__()


async def test_a_rejected_stream_raises(connect: Connect, fake_node: Fake) -> None:
    fake = fake_node(code=grpc.StatusCode.PERMISSION_DENIED)
    stream = connect(fake.address).stream_cache_events(after=prefixd.Position(1, 1))
    with pytest.raises(prefixd.RefusedError, match="PERMISSION_DENIED"):
        await following(stream)


async def test_missed_events_are_reported_and_unknown_ones_skipped(connect: Connect, fake_node: Fake) -> None:
    missed = pb.CacheEvent(missed_events=True, log_index=9, log_position=1)
    unknown = pb.CacheEvent()
    unknown.ParseFromString(b"\x08\x63")
    fake = fake_node(events=lambda _request: iter([unknown, missed]))
    stream = connect(fake.address).stream_cache_events(after=prefixd.Position(1, 1))
    assert await following(stream) == prefixd.CacheEvent(prefixd.EventType.MISSED_EVENTS, prefixd.Position(9, 1))


async def test_closing_ends_the_iteration_in_another_thread_or_task(fake_node: Fake) -> None:
    started = threading.Event()

    def endless(_request: pb.StreamEventsRequest) -> Iterator[pb.CacheEvent]:
        yield event(1)
        started.wait()
        yield from map(event, itertools.count(2))

    fake = fake_node(events=endless)
    after = prefixd.Position(1, 1)
    with prefixd.Client(fake.address) as client, client.stream_cache_events(after=after) as stream:
        next(stream)
        reader = threading.Thread(target=lambda: list(stream))
        reader.start()
        stream.close()
        await asyncio.to_thread(reader.join, 10)
        assert not reader.is_alive()
    async with prefixd.AsyncClient(fake.address) as other, other.stream_cache_events(after=after) as events:
        await anext(events)
        remaining = asyncio.create_task(anext(events, None))
        await asyncio.sleep(0)
        events.close()
        assert await asyncio.wait_for(remaining, 10) is None
    started.set()

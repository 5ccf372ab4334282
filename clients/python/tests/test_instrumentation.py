"""The clients under OpenTelemetry's instrumentation of gRPC."""

import importlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider

from prefixd._proto import inferencecache_pb2 as pb
from tests.conftest import following, result
from tests.fake_node import FakeNode
from tests.test_streams import applied, event


@pytest.fixture(autouse=True)
def instrumented() -> Iterator[None]:
    untyped = importlib.import_module("opentelemetry.instrumentation.grpc")
    instrumentors = [untyped.GrpcInstrumentorClient(), untyped.GrpcAioInstrumentorClient()]
    for instrumentor in instrumentors:
        instrumentor.instrument(tracer_provider=TracerProvider())
    yield
    for instrumentor in instrumentors:
        instrumentor.uninstrument()


async def test_a_lookup_continues_the_callers_trace(connect: Callable[..., Any], fake_node: Callable[..., FakeNode]) -> None:
    headers: dict[str, str] = {}

    def answer(_request: Any, context: Any) -> pb.LookupRouteResponse:
        headers.update(context.invocation_metadata())
        return pb.LookupRouteResponse()

    with TracerProvider().get_tracer("gateway").start_as_current_span("request") as span:
        await result(connect(fake_node(answer=answer).address).lookup_route("m", token_ids=[1]))
    assert f"{span.get_span_context().trace_id:032x}" in headers["traceparent"]


async def test_a_stream_is_read_and_opened_again(connect: Callable[..., Any], fake_node: Callable[..., FakeNode]) -> None:
    fake = fake_node(answer=applied(7), events=lambda request: iter([event(request.after_log_index + 1)]), stops_after_events=True)
    stream = connect(fake.address).stream_cache_events()
    assert [(await following(stream)).position.log_index for _ in range(2)] == [8, 9]
    stream.close()

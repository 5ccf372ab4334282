"""A gRPC server that fails in various ways."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf.message import Message

from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import gateway_pb2 as gateway_pb
from prefixd._proto import inferencecache_pb2 as pb

_REQUESTS: dict[str, type[Message]] = {
    "Choose": gateway_pb.ChooseRequest,
    "ReportProgress": gateway_pb.ReportProgressRequest,
    "LookupRoute": pb.LookupRouteRequest,
    "GetCacheState": pb.GetCacheStateRequest,
    "ReportCacheState": pb.CacheStateUpdate,
    "PublishEvent": pb.CacheEvent,
    "Register": engine_pb.RegisterRequest,
    "Report": engine_pb.ReportRequest,
    "StreamCacheEvents": pb.StreamEventsRequest,
}

Answer = Callable[[Any, grpc.ServicerContext], Message]


@dataclass
class FakeNode(grpc.GenericRpcHandler):
    """Answers each call with `answer`, or fails with `code`, or hangs."""

    answer: Answer = lambda _request, _context: pb.Ack(accepted=True)
    events: Callable[[pb.StreamEventsRequest], Iterator[pb.CacheEvent]] = lambda _request: iter(())
    code: grpc.StatusCode | None = None
    hangs: bool = False
    max_calls: int | None = None
    stops_after_events: bool = False
    credentials: grpc.ServerCredentials | None = None
    requests: list[Any] = field(default_factory=list)
    headers: list[dict[str, str | bytes]] = field(default_factory=list)
    released: threading.Event = field(default_factory=threading.Event)

    def __post_init__(self) -> None:
        # Like a node, the server accepts the pings of idle clients.
        options = [("grpc.http2.max_ping_strikes", 0)]
        self._server = grpc.server(ThreadPoolExecutor(16), handlers=[self], options=options, maximum_concurrent_rpcs=self.max_calls)
        if self.credentials is None:
            port = self._server.add_insecure_port("127.0.0.1:0")
        else:
            port = self._server.add_secure_port("127.0.0.1:0", self.credentials)
        self.address = f"127.0.0.1:{port}"
        self._server.start()

    def stop(self) -> None:
        self.released.set()
        self._server.stop(None).wait()

    def service(self, details: grpc.HandlerCallDetails) -> "grpc.RpcMethodHandler[Any, Any] | None":
        name = details.method.rsplit("/", 1)[1]
        if name == "StreamCacheEvents":
            return grpc.unary_stream_rpc_method_handler(
                self._stream,
                request_deserializer=_REQUESTS[name].FromString,
                response_serializer=lambda message: message.SerializeToString(),
            )
        return grpc.unary_unary_rpc_method_handler(
            self._handle, request_deserializer=_REQUESTS[name].FromString, response_serializer=lambda message: message.SerializeToString()
        )

    def _begin(self, request: Any, context: grpc.ServicerContext) -> None:
        self.requests.append(request)
        self.headers.append(dict(context.invocation_metadata()))
        if self.hangs:
            self.released.wait()
        if self.code is not None:
            context.abort(self.code, "set to fail")

    def _handle(self, request: Any, context: grpc.ServicerContext) -> Message:
        self._begin(request, context)
        return self.answer(request, context)

    def _stream(self, request: Any, context: grpc.ServicerContext) -> Iterator[pb.CacheEvent]:
        context.send_initial_metadata(())
        self._begin(request, context)
        yield from self.events(request)
        if self.stops_after_events:
            context.abort(grpc.StatusCode.UNAVAILABLE, "stopping")

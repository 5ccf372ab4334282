"""Connections to the nodes of a cluster, with and without asyncio."""

import asyncio
import contextlib
import os
import queue
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any, ClassVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from prefixd import _forks
from prefixd._config import CHANNEL_OPTIONS, Config
from prefixd._health import Kind
from prefixd._messages import Method, stale_ms
from prefixd._nodes import Target
from prefixd._retry import Attempts

type Request = Message | bytes
"""The request of a call, or its encoding."""

_RECONNECT_S = 5.0
"""Time for which a failed connection is repaired in the background."""
_FORK_ADVICE = "had been used: make the first call after the fork, or start workers with spawn"


class _Connection:
    """Connection to a node. It connects when it is first used, so that a client can be created before the event loop, or before a fork."""

    _grpc: ModuleType
    _inherited: ClassVar[set[ModuleType]] = set()
    """The `_grpc` of the channels that existed at a fork. Even a closed channel keeps gRPC's threads running."""

    def __init__(self, target: Target, config: Config) -> None:
        self.users = 0
        """Number of calls and streams that hold the connection."""
        self._target = target
        self._config = config
        self._lock = threading.Lock()
        self._channel: Any = None
        self._calls: dict[str, Any] = {}
        _forks.watch(self)

    def _stub[Response: Message](self, method: Method[Response]) -> Any:
        with self._lock:
            if method.path not in self._calls:
                if self._channel is None:
                    self._channel = self._create_channel()
                    self._on_channel()
                create_stub = self._channel.unary_stream if method.streams_responses else self._channel.unary_unary
                self._calls[method.path] = create_stub(
                    method.path, request_serializer=_serialize, response_deserializer=method.response.FromString
                )
            return self._calls[method.path]

    def _after_fork(self) -> None:
        if self._channel is not None:
            self._inherited.add(self._grpc)

    def _check_fork(self) -> None:
        """Raises an error if gRPC can't work in this process. Its calls would time out, as if the nodes were down."""
        if self._inherited and os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "1").lower() in ("0", "false", "no"):
            raise RuntimeError(f"with GRPC_ENABLE_FORK_SUPPORT off, gRPC fails in a process that was forked after a client {_FORK_ADVICE}")
        if self._grpc is grpc.aio and grpc.aio in self._inherited:
            raise RuntimeError(f"gRPC's asyncio fails in a process that was forked after an AsyncClient {_FORK_ADVICE}")

    def _create_channel(self) -> Any:
        self._check_fork()
        address = self._target.address or self._target.server
        # TLS verifies the authority.
        options = (*CHANNEL_OPTIONS, ("grpc.default_authority", self._target.server))
        if self._config.credentials is None:
            return self._grpc.insecure_channel(address, options=options)
        return self._grpc.secure_channel(address, self._config.credentials, options=options)

    def _on_channel(self) -> None:
        """Called after the channel was created."""


class Node(_Connection):
    """Connection to a node, without asyncio."""

    _grpc = grpc

    def __init__(self, target: Target, config: Config) -> None:
        super().__init__(target, config)
        # An open channel would keep a process from ending.
        self._channels: list[grpc.Channel] = []
        weakref.finalize(self, _close_all, self._channels)
        self._probe: Any = None

    def _on_channel(self) -> None:
        self._channels.append(self._channel)

    def _after_fork(self) -> None:
        super()._after_fork()
        # To close a channel would disturb the parent.
        self._channels.clear()

    def reconnect(self) -> None:
        """Connects in the background after a failure.

        Many versions of grpcio (1.60 to 1.75 at least) work on a connection only while a call waits for it. They would never find out that
        a node is there again.
        """
        if self._probe is None or self._probe.done():
            check = self._channel.unary_unary("/grpc.health.v1.Health/Check")
            with _untraced():
                self._probe = check.future(b"", timeout=_RECONNECT_S, wait_for_ready=True)

    def start[Response: Message](
        self, method: Method[Response], request: Request, timeout: float, on_outcome: Callable[[Any], None], *, is_repeat: bool = False
    ) -> Any:
        """Starts a call. Passes it to `on_outcome` when it has ended, or when the node has accepted its stream."""
        stub = self._stub(method)
        metadata = self._config.metadata(method.kind, is_dry_run=method.is_dry_run or (is_repeat and method.repeats_are_dry_runs))
        if not method.streams_responses:
            call = stub.future(request, timeout=timeout, metadata=metadata)
            call.add_done_callback(on_outcome)
            return call
        with _untraced():
            stream = stub(request, metadata=metadata)

        def wait_for_headers() -> None:
            stream.initial_metadata()
            on_outcome(stream)

        threading.Thread(target=wait_for_headers, daemon=True).start()
        return stream

    def close(self) -> None:
        """Closes the connection."""
        _close_all(self._channels)


class AsyncNode(_Connection):
    """Connection to a node, for asyncio."""

    _grpc = grpc.aio

    def start[Response: Message](self, method: Method[Response], request: Request, timeout: float, *, is_repeat: bool = False) -> Any:
        """Starts a call. The timeout doesn't apply to streams."""
        stub = self._stub(method)
        metadata = self._config.metadata(method.kind, is_dry_run=method.is_dry_run or (is_repeat and method.repeats_are_dry_runs))
        if not method.streams_responses:
            return stub(request, timeout=timeout, metadata=metadata)
        with _untraced():
            return stub(request, metadata=metadata)

    async def close(self) -> None:
        """Closes the connection."""
        if self._channel is not None:
            await self._channel.close()


class _Connections[Connection: _Connection]:
    """Connections to the current nodes, and to removed nodes that a call or a stream still uses. It is thread-safe."""

    def __init__(self, kind: type[Connection], config: Config) -> None:
        self._kind = kind
        self._config = config
        self._lock = threading.Lock()
        self._open: dict[Target, Connection] = {}

    def hold(self, target: Target) -> Connection:
        """Returns the connection to a node, which stays open until `release`."""
        with self._lock:
            if target not in self._open:
                self._open[target] = self._kind(target, self._config)
            self._open[target].users += 1
            return self._open[target]

    def hold_until_done(self, target: Target, stream: Any) -> None:
        """Keeps the connection to a node open until a call or a stream ends."""
        connection = self.hold(target)
        stream.add_done_callback(lambda _: self.release([connection]))

    def release(self, connections: Iterable[Connection]) -> None:
        """Undoes one `hold` of each connection."""
        with self._lock:
            for connection in connections:
                connection.users -= 1

    def take_unused(self) -> list[Connection]:
        """Returns the connections to removed nodes that nothing holds. The caller closes them."""
        with self._lock:
            current = self._config.nodes.targets
            unused = [target for target, connection in self._open.items() if connection.users == 0 and target not in current]
            return [self._open.pop(target) for target in unused]

    def all(self) -> list[Connection]:
        """Returns all connections."""
        with self._lock:
            return list(self._open.values())


class Cluster:
    """Calls the nodes of a cluster, without asyncio."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._connections = _Connections(Node, config)

    def call[Response: Message](
        self, method: Method[Response], request: Request, timeout: float | None = None
    ) -> tuple[Response, dict[str, str], str]:
        """Returns the best answer of the nodes, its headers and the address of its node."""
        call, headers, target = self._best_call(method, request, self.config.attempts(method.kind, timeout))
        return call.result(), headers, str(target)

    def call_any_node[Response: Message](self, method: Method[Response], request: Request, attempts: Attempts) -> tuple[Response, Target]:
        """Returns the best answer of the nodes, and its node."""
        call, _, target = self._best_call(method, request, attempts)
        return call.result(), target

    def open_stream[Response: Message](
        self, method: Method[Response], request: Request, timeout: float | None = None
    ) -> "Stream[Response]":
        """Opens a stream on the best node that accepts it."""
        call, _, target = self._best_call(method, request, self.config.attempts(method.kind, timeout))
        return Stream(call, str(target))

    def _best_call[Response: Message](
        self, method: Method[Response], request: Request, attempts: Attempts
    ) -> tuple[Any, dict[str, str], Target]:
        """Makes the attempts of a call. Returns the gRPC call with the best answer, and cancels the others."""
        self._close_unused()
        held: dict[Target, Node] = {}
        outcomes: queue.SimpleQueue[Any] = queue.SimpleQueue()
        # The node of each call that wasn't cancelled.
        calls: dict[Any, Target] = {}
        best = None
        try:
            while (now := time.monotonic()) < attempts.ends_at:
                self.config.nodes.refresh(now, after_failure=attempts.count > 0)
                if (target := attempts.next(now)) is not None:
                    if target not in held:
                        held[target] = self._connections.hold(target)
                    if method.kind is Kind.WRITE:
                        _cancel_all(calls)
                    call = held[target].start(method, request, attempts.deadline - now, outcomes.put, is_repeat=attempts.is_repeat())
                    calls[call] = target
                try:
                    call = outcomes.get(timeout=attempts.wait_s(time.monotonic()))
                except queue.Empty:
                    continue
                if call not in calls:
                    continue
                target = calls[call]
                if call.done() and call.code() is not grpc.StatusCode.OK:
                    if call.code() is grpc.StatusCode.UNAVAILABLE:
                        held[target].reconnect()
                    attempts.failed(target, call, time.monotonic())
                    continue
                headers = _texts(call.initial_metadata())
                if attempts.answered(target, stale_ms(headers), time.monotonic()):
                    best = (call, headers, target)
            if best is None:
                raise attempts.give_up(now)
            call, headers, target = best
            del calls[call]
            if method.streams_responses:
                self._connections.hold_until_done(target, call)
            return call, headers, target
        finally:
            _cancel_all(calls)
            self._connections.release(held.values())

    def _close_unused(self) -> None:
        for node in self._connections.take_unused():
            node.close()

    def close(self) -> None:
        """Closes all connections."""
        for node in self._connections.all():
            node.close()


class AsyncCluster:
    """Calls the nodes of a cluster, for asyncio."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._connections = _Connections(AsyncNode, config)

    async def call[Response: Message](
        self, method: Method[Response], request: Request, timeout: float | None = None
    ) -> tuple[Response, dict[str, str], str]:
        """Returns the best answer of the nodes, its headers and the address of its node."""
        call, headers, target = await self._best_call(method, request, self.config.attempts(method.kind, timeout))
        return await call, headers, str(target)

    async def call_any_node[Response: Message](
        self, method: Method[Response], request: Request, attempts: Attempts
    ) -> tuple[Response, Target]:
        """Returns the best answer of the nodes, and its node."""
        call, _, target = await self._best_call(method, request, attempts)
        return await call, target

    async def open_stream[Response: Message](
        self, method: Method[Response], request: Request, timeout: float | None = None
    ) -> "AsyncStream[Response]":
        """Opens a stream on the best node that accepts it."""
        call, _, target = await self._best_call(method, request, self.config.attempts(method.kind, timeout))
        return AsyncStream(call, str(target))

    async def _best_call[Response: Message](
        self, method: Method[Response], request: Request, attempts: Attempts
    ) -> tuple[Any, dict[str, str], Target]:
        """Makes the attempts of a call. Returns the gRPC call with the best answer, and cancels the others."""
        await self._close_unused()
        held: dict[Target, AsyncNode] = {}
        # The node of each call that wasn't cancelled.
        calls: dict[Any, Target] = {}
        outcomes = _Outcomes()
        best = None
        try:
            while (now := time.monotonic()) < attempts.ends_at:
                self.config.nodes.refresh(now, after_failure=attempts.count > 0)
                if (target := attempts.next(now)) is not None:
                    if target not in held:
                        held[target] = self._connections.hold(target)
                    if method.kind is Kind.WRITE:
                        _cancel_all(calls)
                    call = held[target].start(method, request, attempts.deadline - now, is_repeat=attempts.is_repeat())
                    calls[call] = target
                    outcomes.watch(call, is_stream=method.streams_responses)
                call = await outcomes.next(attempts.wait_s(time.monotonic()))
                if call not in calls:
                    continue
                target = calls[call]
                metadata = await call.initial_metadata()
                if call.done() and (code := await call.code()) is not grpc.StatusCode.OK:
                    error = grpc.aio.AioRpcError(code, metadata, await call.trailing_metadata(), await call.details())
                    attempts.failed(target, error, time.monotonic())
                    continue
                headers = _texts(metadata)
                if attempts.answered(target, stale_ms(headers), time.monotonic()):
                    best = (call, headers, target)
            if best is None:
                raise attempts.give_up(now)
            call, headers, target = best
            del calls[call]
            if method.streams_responses:
                self._connections.hold_until_done(target, call)
            return call, headers, target
        finally:
            _cancel_all(calls)
            self._connections.release(held.values())

    async def _close_unused(self) -> None:
        for node in self._connections.take_unused():
            await node.close()

    async def close(self) -> None:
        """Closes all connections."""
        for node in self._connections.all():
            await node.close()


class Stream[Response: Message]:
    """Open stream of messages, without asyncio."""

    def __init__(self, call: Any, node: str) -> None:
        self.node = node
        self._call = call
        self._is_cancelled = False

    def read(self) -> Response | None:
        """Returns the next message, or None at the end."""
        try:
            return next(self._call, None)
        except grpc.RpcError:
            if self._is_cancelled:
                return None
            raise

    def cancel(self) -> None:
        """Ends the stream, also while another thread reads."""
        self._is_cancelled = True
        self._call.cancel()


class AsyncStream[Response: Message]:
    """Open stream of messages, for asyncio."""

    def __init__(self, call: Any, node: str) -> None:
        self.node = node
        self._call = call
        self._is_cancelled = False

    async def read(self) -> Response | None:
        """Returns the next message, or None at the end."""
        try:
            message = await self._call.read()
        except asyncio.CancelledError:
            if self._is_cancelled:
                return None
            raise
        return None if message is grpc.aio.EOF else message

    def cancel(self) -> None:
        """Ends the stream, also while another task reads."""
        self._is_cancelled = True
        self._call.cancel()


class _Outcomes:
    """The calls that have ended, and the streams that their node has accepted."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[Any] = asyncio.Queue()
        # An event loop holds its tasks only weakly.
        self._tasks: list[asyncio.Task[Any]] = []

    def watch(self, call: Any, *, is_stream: bool) -> None:
        if is_stream:
            self._tasks.append(asyncio.create_task(call.initial_metadata()))
            self._tasks[-1].add_done_callback(lambda _: self._queue.put_nowait(call))
        else:
            call.add_done_callback(lambda _: self._queue.put_nowait(call))

    async def next(self, wait_s: float) -> Any:
        """Returns the next call, or None after this time."""
        timer = asyncio.get_running_loop().call_later(wait_s, self._queue.put_nowait, None)
        try:
            return await self._queue.get()
        finally:
            timer.cancel()


def _untraced() -> contextlib.AbstractContextManager[None]:
    """Keeps OpenTelemetry's instrumentation, if it is loaded, from a call. It turns a stream into a generator that can't be cancelled."""
    utilities = sys.modules.get("opentelemetry.instrumentation.utils")
    return getattr(utilities, "suppress_instrumentation", contextlib.nullcontext)()


def _cancel_all(calls: dict[Any, Any]) -> None:
    """Cancels and removes the keys, which are calls."""
    for call in calls:
        call.cancel()
    calls.clear()


def _close_all(channels: list[grpc.Channel]) -> None:
    for channel in channels:
        channel.close()


def _serialize(request: Request) -> bytes:
    return request if isinstance(request, bytes) else request.SerializeToString()


def _texts(headers: Iterable[tuple[str, str | bytes]]) -> dict[str, str]:
    return {name: value for name, value in headers if isinstance(value, str)}

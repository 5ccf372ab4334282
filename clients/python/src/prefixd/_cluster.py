"""Connections to the nodes of a cluster, with and without asyncio."""

import asyncio
import threading
import time
import weakref
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import Any, Generic

import grpc
import grpc.aio
from google.protobuf.message import Message

from prefixd._config import CHANNEL_OPTIONS, Config
from prefixd._messages import Method, Response
from prefixd._retry import UNHEALTHY_S


class _Connection:
    """Connection to a node. It connects when it is first used, so that a client can be created before the event loop, or before a fork."""

    _grpc: ModuleType

    def __init__(self, address: str, config: Config) -> None:
        self.address = address
        self._config = config
        self._lock = threading.Lock()
        self._channel: Any = None
        self._calls: dict[str, Any] = {}

    def _start(self, method: Method[Response], kind: str) -> Any:
        with self._lock:
            if method.path not in self._calls:
                if self._channel is None:
                    credentials = self._config.credentials
                    self._channel = (
                        self._grpc.insecure_channel(self.address, options=CHANNEL_OPTIONS)
                        if credentials is None
                        else self._grpc.secure_channel(self.address, credentials, options=CHANNEL_OPTIONS)
                    )
                    self._on_channel()
                self._calls[method.path] = getattr(self._channel, kind)(
                    method.path, request_serializer=_serialize, response_deserializer=method.response.FromString
                )
            return self._calls[method.path]

    def _on_channel(self) -> None:
        """Called after the channel was created."""

    def _start_call(self, method: Method[Response], request: Message) -> tuple[Any, Message | Iterator[Message]]:
        if method.streams_requests:
            return self._start(method, "stream_unary"), iter([request])
        return self._start(method, "unary_unary"), request


class Node(_Connection):
    """Connection to a node, without asyncio."""

    _grpc = grpc

    def __init__(self, address: str, config: Config) -> None:
        super().__init__(address, config)
        # An open channel would keep a process from ending.
        self._channels: list[grpc.Channel] = []
        weakref.finalize(self, _close_all, self._channels)
        self._probe: Any = None

    def _on_channel(self) -> None:
        self._channels.append(self._channel)

    def _reconnect(self) -> None:
        """Connects in the background after a failure.

        Many versions of grpcio (1.60 to 1.75 at least) work on a connection only while a call waits for it. They would never find out that
        a node is there again.
        """
        if self._probe is None or self._probe.done():
            check = self._channel.unary_unary("/grpc.health.v1.Health/Check")
            self._probe = check.future(b"", timeout=UNHEALTHY_S, wait_for_ready=True)

    def call(self, method: Method[Response], request: Message, timeout: float) -> tuple[Response, dict[str, str]]:
        """Makes a call. Returns the answer and its headers."""
        start, message = self._start_call(method, request)
        try:
            response, call = start.with_call(message, timeout=timeout, metadata=self._config.metadata(method.kind))
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                self._reconnect()
            raise
        return response, _texts(call.initial_metadata())

    def open_stream(self, method: Method[Response], request: Message) -> "Stream[Response]":
        """Opens a stream, and waits until the node has accepted it."""
        call = self._start(method, "unary_stream")(request, metadata=self._config.metadata(method.kind))
        call.initial_metadata()
        if call.done() and call.code() is not grpc.StatusCode.OK:
            self._reconnect()
            raise call
        return Stream(call, self.address)

    def close(self) -> None:
        """Closes the connection."""
        _close_all(self._channels)


class AsyncNode(_Connection):
    """Connection to a node, for asyncio."""

    _grpc = grpc.aio

    async def call(self, method: Method[Response], request: Message, timeout: float) -> tuple[Response, dict[str, str]]:
        """Makes a call. Returns the answer and its headers."""
        start, message = self._start_call(method, request)
        call = start(message, timeout=timeout, metadata=self._config.metadata(method.kind))
        response: Response = await call
        return response, _texts(await call.initial_metadata())

    async def open_stream(self, method: Method[Response], request: Message) -> "AsyncStream[Response]":
        """Opens a stream, and waits until the node has accepted it."""
        call = self._start(method, "unary_stream")(request, metadata=self._config.metadata(method.kind))
        headers = await call.initial_metadata()
        if call.done() and (code := await call.code()) is not grpc.StatusCode.OK:
            raise grpc.aio.AioRpcError(code, headers, await call.trailing_metadata(), await call.details())
        return AsyncStream(call, self.address)

    async def close(self) -> None:
        """Closes the connection."""
        if self._channel is not None:
            await self._channel.close()


class Cluster:
    """Calls the nodes of a cluster, without asyncio."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.nodes = [Node(address, config) for address in config.servers]

    def call(self, method: Method[Response], request: Message, timeout: float | None = None) -> tuple[Response, dict[str, str], str]:
        """Calls one node after the other. Returns the answer, its headers and the address of the node."""
        attempts = self.config.attempts(method.kind, timeout)
        while True:
            index, seconds = attempts.next()
            try:
                response, headers = self.nodes[index].call(method, request, seconds)
            except grpc.RpcError as error:
                time.sleep(attempts.failed(error))
            else:
                attempts.answered()
                return response, headers, self.nodes[index].address

    def open_stream(self, method: Method[Response], request: Message) -> "Stream[Response]":
        """Opens a stream on the first node that accepts it."""
        attempts = self.config.attempts(method.kind)
        while True:
            index, _ = attempts.next()
            try:
                stream = self.nodes[index].open_stream(method, request)
            except grpc.RpcError as error:
                time.sleep(attempts.failed(error))
            else:
                attempts.answered()
                return stream

    def close(self) -> None:
        """Closes all connections."""
        for node in self.nodes:
            node.close()


class AsyncCluster:
    """Calls the nodes of a cluster, for asyncio."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.nodes = [AsyncNode(address, config) for address in config.servers]

    async def call(self, method: Method[Response], request: Message, timeout: float | None = None) -> tuple[Response, dict[str, str], str]:
        """Calls one node after the other. Returns the answer, its headers and the address of the node."""
        attempts = self.config.attempts(method.kind, timeout)
        while True:
            index, seconds = attempts.next()
            try:
                response, headers = await self.nodes[index].call(method, request, seconds)
            except grpc.RpcError as error:
                await asyncio.sleep(attempts.failed(error))
            else:
                attempts.answered()
                return response, headers, self.nodes[index].address

    async def open_stream(self, method: Method[Response], request: Message) -> "AsyncStream[Response]":
        """Opens a stream on the first node that accepts it."""
        attempts = self.config.attempts(method.kind)
        while True:
            index, _ = attempts.next()
            try:
                stream = await self.nodes[index].open_stream(method, request)
            except grpc.RpcError as error:
                await asyncio.sleep(attempts.failed(error))
            else:
                attempts.answered()
                return stream

    async def close(self) -> None:
        """Closes all connections."""
        for node in self.nodes:
            await node.close()


class Stream(Generic[Response]):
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


class AsyncStream(Generic[Response]):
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


def _close_all(channels: list[grpc.Channel]) -> None:
    for channel in channels:
        channel.close()


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _texts(headers: Iterable[tuple[str, str | bytes]]) -> dict[str, str]:
    return {name: value for name, value in headers if isinstance(value, str)}

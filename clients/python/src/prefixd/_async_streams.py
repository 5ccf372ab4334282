"""Streams that survive the node they came from, for asyncio. `generate.py` makes `_streams.py` of this file."""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from types import TracebackType
from typing import Any, Self

import grpc

from prefixd import _messages
from prefixd._cluster import AsyncCluster, AsyncStream
from prefixd._proto import inferencecache_pb2 as pb
from prefixd._retry import describe, is_retryable, pause_after
from prefixd.errors import RefusedError, UnavailableError
from prefixd.results import CacheEvent, Metric, Position

_LOG = logging.getLogger("prefixd")


class AsyncSubscription[Item](ABC):
    """Stream that continues on another node if the connection breaks. Iterate over it.

    `async with` waits until a node has accepted the stream, so that nothing is missed that happens afterwards, and closes it at the end.
    """

    def __init__(self, cluster: AsyncCluster) -> None:
        self._cluster = cluster
        self._stream: AsyncStream[Any] | None = None
        self._openings = 0
        self._is_closed = False

    async def __aenter__(self) -> Self:
        self._stream = await self._open()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Ends the stream and the iteration over it."""
        self._is_closed = True
        if self._stream is not None:
            self._stream.cancel()

    def __aiter__(self) -> AsyncIterator[Item]:
        return self

    async def __anext__(self) -> Item:
        while not self._is_closed:
            if self._stream is None:
                await self._reopen()
                continue
            message = await self._read(self._stream)
            if message is None:
                self._stream = None
                continue
            self._openings = 0
            item = self._convert(message, self._stream.node)
            if item is not None:
                return item
        raise StopAsyncIteration

    async def _read(self, stream: AsyncStream[Any]) -> Any:
        """Returns the next message, or None if the stream has ended and another node may continue it."""
        try:
            return await stream.read()
        except grpc.RpcError as error:
            if not is_retryable(error):
                raise RefusedError(describe(stream.node, error)) from error
            _LOG.info("continuing a stream on another node: %s", describe(stream.node, error))
            return None

    async def _reopen(self) -> None:
        self._openings += 1
        if self._openings > 1:
            await asyncio.sleep(pause_after(self._openings))
        try:
            self._stream = await self._open()
        except UnavailableError as error:
            _LOG.warning("can't continue a stream, trying again: %s", error)
        if self._is_closed:
            self.close()

    @abstractmethod
    async def _open(self) -> AsyncStream[Any]:
        """Opens the stream where the last one ended."""

    @abstractmethod
    def _convert(self, message: Any, node: str) -> Item | None:
        """Converts a message. Returns None to skip it."""


class AsyncEventSubscription(AsyncSubscription[CacheEvent]):
    """Stream of cache events."""

    def __init__(self, cluster: AsyncCluster, request: pb.StreamEventsRequest, after: Position | None) -> None:
        super().__init__(cluster)
        self._request = request
        self._after = after

    async def _open(self) -> AsyncStream[pb.CacheEvent]:
        deadline = time.monotonic() + self._cluster.config.timeout
        if self._after is None and not self._request.send_initial_entries:
            # What was applied now is where the stream continues if the connection breaks before the first event.
            lookup = pb.LookupRouteRequest(tenant_id=self._request.tenant_id)
            _, headers, _ = await self._cluster.call(_messages.LOOKUP_ROUTE, lookup)
            self._after = _messages.applied_position(headers)
        if self._after is not None:
            self._request.after_log_index = self._after.log_index
            self._request.after_log_position = self._after.log_position
            self._request.after_cluster_id = self._after.cluster_id
        return await self._cluster.open_stream(_messages.STREAM_CACHE_EVENTS, self._request, deadline - time.monotonic())

    def _convert(self, message: pb.CacheEvent, node: str) -> CacheEvent | None:
        self._after = Position(message.log_index, message.log_position, message.cluster_id)
        return _messages.event(message)


class AsyncMetricSubscription(AsyncSubscription[Metric]):
    """Stream of metrics."""

    def __init__(self, cluster: AsyncCluster, request: pb.StreamMetricsRequest) -> None:
        super().__init__(cluster)
        self._request = request

    async def _open(self) -> AsyncStream[pb.Metric]:
        return await self._cluster.open_stream(_messages.STREAM_METRICS, self._request)

    def _convert(self, message: pb.Metric, node: str) -> Metric | None:
        return _messages.metric(message, node)

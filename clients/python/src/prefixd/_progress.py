"""Reports the progress of chosen requests in the background, with and without asyncio. Reports are never repeated."""

import asyncio
import contextlib
import contextvars
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from prefixd import _messages
from prefixd._cluster import AsyncCluster, Cluster
from prefixd._nodes import Target
from prefixd._proto import gateway_pb2 as pb
from prefixd.errors import PrefixdError

_BATCH_DELAY_S = 0.01
_RUNNING_INTERVAL_S = 5.0
_MAX_BATCH = 4096
_MAX_QUEUED = 16 * _MAX_BATCH
"""Further reports are dropped. The nodes then end their requests after 20 seconds."""


@dataclass(frozen=True, slots=True)
class Ticket:
    """A request that a node counts as load."""

    node: Target
    tenant: str
    request_id: int


class _Progress:
    """The open requests, and the reports that wait for the next batch. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: dict[Ticket, weakref.ref[object]] = {}
        self._queue: list[tuple[Ticket, pb.Progress]] = []
        self._running_at = 0.0
        self._has_sender = False
        self._is_closed = False

    def open(self, ticket: Ticket, request: object) -> None:
        """Reports a request as running until it ends, or until the program drops it."""
        with self._lock:
            self._open[ticket] = weakref.ref(request)
            self._ensure_sender()

    def cancel(self, ticket: Ticket) -> None:
        """Ends a request that a node may count although its answer hasn't arrived."""
        self.report(ticket, pb.Progress(request_id=ticket.request_id, event=pb.Progress.CANCELLED))
        with self._lock:
            self._ensure_sender()

    def report(self, ticket: Ticket, progress: pb.Progress) -> None:
        """Queues an event of an open request. Doesn't wait."""
        with self._lock:
            if progress.event != pb.Progress.FIRST_TOKEN:
                self._open.pop(ticket, None)
            if len(self._queue) < _MAX_QUEUED:
                self._queue.append((ticket, progress))
        # A request that refers to the stored response may follow at once.
        self._wake_sender(is_urgent=bool(progress.response_id))

    def _ensure_sender(self) -> None:
        if not self._has_sender and not self._is_closed:
            self._running_at = time.monotonic() + _RUNNING_INTERVAL_S
            # No thread can start while the interpreter exits, and no task after its event loop has ended.
            with contextlib.suppress(RuntimeError):
                self._start_sender()
                self._has_sender = True

    def _wait_s(self) -> float | None:
        """Returns the time until the open requests are due, or None if the sender must end."""
        with self._lock:
            now = time.monotonic()
            is_idle = not self._open and not self._queue and now >= self._running_at
            if is_idle or self._is_closed:
                self._has_sender = False
                return None
            return max(self._running_at - now, 0.0)

    def _take_batches(self) -> Iterator[tuple[Target, pb.ReportProgressRequest]]:
        """Returns the calls that are due."""
        with self._lock:
            queue, self._queue = self._queue, []
            if self._open and (self._is_closed or time.monotonic() >= self._running_at):
                self._running_at = time.monotonic() + _RUNNING_INTERVAL_S
                for ticket, request in list(self._open.items()):
                    event = pb.Progress.RUNNING
                    if self._is_closed or request() is None:
                        event = pb.Progress.CANCELLED
                        del self._open[ticket]
                    queue.append((ticket, pb.Progress(request_id=ticket.request_id, event=event)))
        batches: defaultdict[tuple[Target, str], list[pb.Progress]] = defaultdict(list)
        for ticket, progress in queue:
            batches[ticket.node, ticket.tenant].append(progress)
        for (node, tenant), batch in batches.items():
            for start in range(0, len(batch), _MAX_BATCH):
                yield node, pb.ReportProgressRequest(tenant_id=tenant, progress=batch[start : start + _MAX_BATCH])

    def _send(self, cluster: Cluster | AsyncCluster, calls: list[Any]) -> list[Any]:
        """Starts the calls that are due, so that a silent node delays no other. Returns all unfinished calls."""
        calls = [call for call in calls if not call.done()]
        for node, request in self._take_batches():
            # The function that returns the token can fail.
            with contextlib.suppress(PrefixdError):
                calls.append(cluster.start_call(node, _messages.REPORT_PROGRESS, request, cluster.config.timeout))
        return calls

    def _start_sender(self) -> None:
        raise NotImplementedError

    def _wake_sender(self, *, is_urgent: bool) -> None:
        raise NotImplementedError


class Progress(_Progress):
    """Sends the reports from a thread, which runs only while there are requests."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._cluster = cluster
        self._wake = threading.Event()
        self._batch_due = threading.Event()
        self._sender: threading.Thread | None = None

    def _start_sender(self) -> None:
        sender = threading.Thread(target=self._run, name="prefixd-progress", daemon=True)
        sender.start()
        self._sender = sender

    def _wake_sender(self, *, is_urgent: bool) -> None:
        if is_urgent:
            self._batch_due.set()
        self._wake.set()

    def _run(self) -> None:
        calls: list[Any] = []
        while (wait_s := self._wait_s()) is not None:
            self._wake.wait(wait_s)
            self._batch_due.wait(_BATCH_DELAY_S)
            self._batch_due.clear()
            self._wake.clear()
            calls = self._send(self._cluster, calls)
        for call in self._send(self._cluster, calls) if self._is_closed else calls:
            call.code()

    def close(self) -> None:
        """Cancels the open requests, and waits for the last reports."""
        self._is_closed = True
        self._wake_sender(is_urgent=True)
        if self._sender is not None:
            self._sender.join()


class AsyncProgress(_Progress):
    """Sends the reports from a task, which runs only while there are requests."""

    def __init__(self, cluster: AsyncCluster) -> None:
        super().__init__()
        self._cluster = cluster
        self._wake = asyncio.Event()
        self._batch_due = asyncio.Event()
        self._sender: asyncio.Task[None] | None = None

    def _start_sender(self) -> None:
        # The task must not inherit the trace of the request that starts it.
        self._sender = asyncio.get_running_loop().create_task(self._run(), context=contextvars.Context())

    def _wake_sender(self, *, is_urgent: bool) -> None:
        if is_urgent:
            self._batch_due.set()
        self._wake.set()

    async def _run(self) -> None:
        calls: list[Any] = []
        while (wait_s := self._wait_s()) is not None:
            await _wait(self._wake, wait_s)
            await _wait(self._batch_due, _BATCH_DELAY_S)
            self._batch_due.clear()
            self._wake.clear()
            calls = self._send(self._cluster, calls)
        for call in self._send(self._cluster, calls) if self._is_closed else calls:
            await call.code()

    async def close(self) -> None:
        """Cancels the open requests, and waits for the last reports."""
        self._is_closed = True
        self._wake_sender(is_urgent=True)
        if self._sender is not None:
            await self._sender


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    """Waits for an event, and sets it after the timeout."""
    timer = asyncio.get_running_loop().call_later(timeout_s, event.set)
    await event.wait()
    timer.cancel()

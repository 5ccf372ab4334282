"""Reports the progress of chosen requests in the background, with and without asyncio."""

import asyncio
import contextlib
import contextvars
import math
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from prefixd import _messages
from prefixd._cluster import AsyncCluster, Cluster
from prefixd._nodes import Target
from prefixd._proto import gateway_pb2 as pb
from prefixd.errors import PrefixdError

_BATCH_INTERVAL_S = 0.01
"""Least time between two batches. After a longer pause, a report is sent at once, which saves waking the process again."""
_RUNNING_INTERVAL_S = 5.0
_MAX_BATCH = 4096
_MAX_QUEUED = 16 * _MAX_BATCH
"""Further reports are dropped. The nodes then end their requests after 20 seconds."""


@dataclass(frozen=True, slots=True)
class Ticket:
    """A request that the nodes count as load."""

    tenant: str
    request_id: int


class _Progress:
    """The open requests, and the reports that wait for the next batch. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: dict[Ticket, weakref.ref[object]] = {}
        self._queue: list[tuple[Ticket, pb.Progress]] = []
        self._running_at = 0.0
        self._sent_at = -math.inf
        # The node that has made the latest choice. It needn't pass the reports on.
        self._preferred: Target | None = None
        self._has_sender = False
        self.is_closed = False

    def open(self, ticket: Ticket, request: object, node: Target) -> None:
        """Reports a request as running until it ends, or until the program drops it."""
        with self._lock:
            self._open[ticket] = weakref.ref(request)
            self._preferred = node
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
        if not self._has_sender and not self.is_closed:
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
            if is_idle or self.is_closed:
                self._has_sender = False
                return None
            return max(self._running_at - now, 0.0)

    def _delay_s(self) -> float:
        """Returns the time until the next batch may be sent."""
        return max(self._sent_at + _BATCH_INTERVAL_S - time.monotonic(), 0.0)

    def _take_batches(self) -> Iterator[pb.ReportProgressRequest]:
        """Returns the calls that are due."""
        with self._lock:
            queue, self._queue = self._queue, []
            self._sent_at = time.monotonic()
            if self._open and (self.is_closed or time.monotonic() >= self._running_at):
                self._running_at = time.monotonic() + _RUNNING_INTERVAL_S
                for ticket, request in list(self._open.items()):
                    event = pb.Progress.RUNNING
                    if self.is_closed or request() is None:
                        event = pb.Progress.CANCELLED
                        del self._open[ticket]
                    queue.append((ticket, pb.Progress(request_id=ticket.request_id, event=event)))
        batches: defaultdict[str, list[pb.Progress]] = defaultdict(list)
        for ticket, progress in queue:
            batches[ticket.tenant].append(progress)
        for tenant, batch in batches.items():
            for start in range(0, len(batch), _MAX_BATCH):
                yield pb.ReportProgressRequest(tenant_id=tenant, progress=batch[start : start + _MAX_BATCH])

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
        while (wait_s := self._wait_s()) is not None:
            self._wake.wait(wait_s)
            self._batch_due.wait(self._delay_s())
            self._batch_due.clear()
            self._wake.clear()
            self._send()
        if self.is_closed:
            self._send()

    def _send(self) -> None:
        for batch in self._take_batches():
            attempts = self._cluster.config.attempts(_messages.REPORT_PROGRESS.kind, preferred=self._preferred)
            with contextlib.suppress(PrefixdError):
                self._cluster.call_any_node(_messages.REPORT_PROGRESS, batch, attempts)

    def close(self) -> None:
        """Cancels the open requests, and waits for the last reports."""
        self.is_closed = True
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
        while (wait_s := self._wait_s()) is not None:
            await _wait(self._wake, wait_s)
            if delay_s := self._delay_s():
                await _wait(self._batch_due, delay_s)
            self._batch_due.clear()
            self._wake.clear()
            await self._send()
        if self.is_closed:
            await self._send()

    async def _send(self) -> None:
        for batch in self._take_batches():
            attempts = self._cluster.config.attempts(_messages.REPORT_PROGRESS.kind, preferred=self._preferred)
            with contextlib.suppress(PrefixdError):
                await self._cluster.call_any_node(_messages.REPORT_PROGRESS, batch, attempts)

    async def close(self) -> None:
        """Cancels the open requests, and waits for the last reports."""
        self.is_closed = True
        self._wake_sender(is_urgent=True)
        if self._sender is not None:
            await self._sender


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    """Waits for an event, and sets it after the timeout."""
    timer = asyncio.get_running_loop().call_later(timeout_s, event.set)
    await event.wait()
    timer.cancel()

"""Reports what an engine has cached, from a thread of its own."""

import asyncio
import atexit
import logging
import threading
import time
from collections.abc import Sequence
from types import TracebackType
from typing import Self

from google.protobuf.message import Message

from prefixd import _forks, _messages
from prefixd._cached_blocks import CachedBlocks
from prefixd._cluster import Cluster
from prefixd._config import Config
from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import inferencecache_pb2 as pb
from prefixd._waits import start_thread
from prefixd.errors import PrefixdError, RefusedError, ReplacedError, UnavailableError
from prefixd.fingerprint import block_hashes
from prefixd.results import CacheTier, ReplicaStats

_LOG = logging.getLogger("prefixd")
_RETRY_PAUSE_S = 1.0
_REPEAT_LOG_S = 60.0
_LEAVE_TIMEOUT_S = 3.0


class _Reporter:
    def __init__(self, config: Config, tenant: str, model: str, replica: pb.RegisteredReplica) -> None:
        self._cluster = Cluster(config)
        self._replica = replica
        self._blocks = CachedBlocks(tenant, model, replica)
        # Notified after each change and each answer.
        self._condition = threading.Condition()
        self._error: PrefixdError | None = None
        self._logged = -_REPEAT_LOG_S
        self._is_closing = False
        self._is_inherited = False
        self._thread = threading.Thread(target=self._run, name=f"prefixd-{replica.replica_id}", daemon=True)
        self._thread.start()
        atexit.register(self._close)
        _forks.watch(self)

    def add_tokens(
        self, token_ids: Sequence[int], *, adapter: str = "", cache_salt: str = "", tier: CacheTier = CacheTier.T1
    ) -> list[bytes]:
        """Says that the engine has cached all full blocks of a prompt. Returns their hashes. Doesn't wait.

        Args:
            token_ids: Token ids from the beginning of the prompt.
            adapter: Adapter (LoRA) of the request; empty for the base model.
            cache_salt: Cache salt of the request, if it has one.
            tier: Storage that has the blocks.
        """
        hashes = block_hashes(token_ids, self._replica.block_tokens, cache_salt=cache_salt)
        self.add(hashes, adapter=adapter, tier=tier)
        return hashes

    def add(
        self,
        hashes: Sequence[bytes],
        *,
        start_tokens: int = 0,
        parent: bytes = b"",
        adapter: str = "",
        tier: CacheTier = CacheTier.T1,
    ) -> None:
        """Says that the engine has cached blocks that follow each other. Doesn't wait.

        Args:
            hashes: Hash of each block, which covers the block and all before it.
            start_tokens: Number of tokens of the prompt before the first block.
            parent: Hash of the block that ends at `start_tokens`. Without it, the reporter must resend the whole cache
                when the index drops entries.
            adapter: Adapter (LoRA) of the blocks; empty for the base model.
            tier: Storage that has the blocks. To report a move, add them again.
        """
        with self._lock():
            self._blocks.add(adapter, hashes, start_tokens + self._replica.block_tokens, tier, parent)
            self._condition.notify_all()

    def remove(self, hashes: Sequence[bytes], *, adapter: str = "") -> None:
        """Says that the engine no longer has these blocks. Doesn't wait."""
        with self._lock():
            self._blocks.remove(adapter, hashes)
            self._condition.notify_all()

    def clear(self) -> None:
        """Says that the engine's cache is empty. Doesn't wait."""
        with self._lock():
            self._blocks.clear()
            self._condition.notify_all()

    def set_stats(self, stats: ReplicaStats) -> None:
        """Sets the engine's current statistics. Call it about once per second. Doesn't wait."""
        with self._lock():
            self._blocks.set_stats(stats)
            self._condition.notify_all()

    def _after_fork(self) -> None:
        self._is_inherited = True

    def _lock(self) -> threading.Condition:
        """Returns the lock for a caller's change. In a forked process, no thread would send the change."""
        if self._is_inherited:
            raise RuntimeError("this reporter belongs to the parent process: call report_engine after the fork")
        return self._condition

    def _flush(self, timeout: float) -> None:
        with self._lock():
            changes = self._blocks.changes
            is_done = self._condition.wait_for(
                lambda: self._blocks.committed >= changes or isinstance(self._error, RefusedError | ReplacedError) or self._is_closing,
                timeout,
            )
            if self._blocks.committed >= changes:
                return
            if is_done and self._error is not None:
                raise self._error
            reason = self._error or "no node has answered yet"
            raise UnavailableError(f"the cluster has not accepted all changes in {timeout} s: {reason}") from self._error

    def _close(self) -> None:
        atexit.unregister(self._close)
        if self._is_inherited:
            return
        with self._condition:
            self._is_closing = True
            self._condition.notify_all()
        self._thread.join(_LEAVE_TIMEOUT_S)
        self._cluster.close()

    def _run(self) -> None:
        while not self._is_closing:
            with self._condition:
                if wait_s := self._blocks.wait_s(time.monotonic()):
                    self._condition.wait(wait_s)
                    continue
                request = self._blocks.report(time.monotonic()) if self._blocks.is_registered else self._blocks.registration()
            if isinstance(request, engine_pb.RegisterRequest):
                self._register(request)
            elif not self._report(request):
                return
        self._leave()

    def _register(self, request: engine_pb.RegisterRequest) -> None:
        response = self._call(_messages.REGISTER, request)
        if response is None:
            return
        if response.conflict:
            _LOG.error("registered %s, but it contradicts other engines: %s", self._replica.replica_id, response.conflict)
        with self._condition:
            self._blocks.registered(response)

    def _report(self, request: engine_pb.ReportRequest) -> bool:
        """Sends a report until it is answered. Returns false if another process reports this engine now."""
        response = self._call(_messages.REPORT, request)
        with self._condition:
            if response is None:
                return True
            if response.result == engine_pb.ReportResponse.REPLACED:
                self._error = ReplacedError(
                    f"another process has registered {self._replica.replica_id}: give each engine its own replica id"
                )
                _LOG.error("stopped reporting: %s", self._error)
            elif response.result == engine_pb.ReportResponse.ACCEPTED:
                self._blocks.accepted(response, time.monotonic())
            else:
                self._blocks.unregistered()
            self._condition.notify_all()
            return response.result != engine_pb.ReportResponse.REPLACED

    def _call[Response: Message](self, method: _messages.Method[Response], request: Message) -> Response | None:
        """Repeats a call until it is answered. Returns None if the reporter is closed before."""
        while True:
            try:
                response, _, _ = self._cluster.call(method, request)
            except PrefixdError as error:
                with self._condition:
                    self._error = error
                    self._condition.notify_all()
                    if time.monotonic() - self._logged >= _REPEAT_LOG_S:
                        self._logged = time.monotonic()
                        _LOG.warning("can't report %s, trying again until it works; no change is lost: %s", self._replica.replica_id, error)
                    if self._condition.wait_for(lambda: self._is_closing, _RETRY_PAUSE_S):
                        return None
            except ValueError:
                # The connection was closed between two attempts.
                if self._is_closing:
                    return None
                raise
            else:
                self._error = None
                return response

    def _leave(self) -> None:
        """Says that the engine stops."""
        if self._blocks.is_registered:
            try:
                self._cluster.call(_messages.REPORT, self._blocks.report(time.monotonic(), leaving=True), _LEAVE_TIMEOUT_S)
            except (PrefixdError, ValueError) as error:
                _LOG.warning("could not report that %s stops: %s", self._replica.replica_id, error)


class EngineReporter(_Reporter):
    """Reports what an engine has cached. See `Client.report_engine`.

    It has a thread, which repeats reports until the cluster accepts them. When the engine stops, close it, or use it in a `with` statement.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def flush(self, timeout: float = 15.0) -> None:
        """Waits until the cluster has all changes until now."""
        self._flush(timeout)

    def close(self) -> None:
        """Says that the engine stops, and ends the thread."""
        self._close()


class AsyncEngineReporter(_Reporter):
    """Reports what an engine has cached. See `AsyncClient.report_engine`.

    It has a thread, which repeats reports until the cluster accepts them, also while the event loop is busy. When the engine stops,
    close it, or use it in an `async with` statement.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def flush(self, timeout: float = 15.0) -> None:
        """Waits until the cluster has all changes until now."""
        await asyncio.wrap_future(start_thread(lambda: self._flush(timeout)))

    async def close(self) -> None:
        """Says that the engine stops, and ends the thread."""
        await asyncio.wrap_future(start_thread(self._close))

"""Decides which nodes get a call, and when. It does no IO. The rules are in docs/contributing/client-failover.md."""

import secrets

import grpc

from prefixd._health import MIN_HEDGE_DELAY_S, Kind, NodeHealth
from prefixd._nodes import Target
from prefixd.errors import RefusedError, UnavailableError

_MAX_FRESH_MS = 1_500
"""Highest staleness of a fresh answer. All nodes come close to it during an election."""

_FIRST_PAUSE_S = 0.005
_LONGEST_PAUSE_S = 0.5
_RETRYABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.DEADLINE_EXCEEDED)


class Attempts:
    """Attempts of one call. The caller starts those that `next` names, and reports their outcomes, until `ends_at`."""

    def __init__(self, health: NodeHealth[Target], kind: Kind, now: float, timeout_s: float, preferred: Target | None = None) -> None:
        self._health = health
        self._kind = kind
        self._started = now
        self.deadline = now + timeout_s
        self.ends_at = self.deadline
        self._delay_s = health.delay_s
        self.count = 0
        self._next_at = now
        self._version = health.version
        # Nodes that this round hasn't called yet.
        self._queue = health.order(preferred)
        self._probe = health.take_probe(now)
        if self._probe is not None:
            self._queue.remove(self._probe)
            self._queue.insert(0, self._probe)
        # Start of each running attempt, by node.
        self._running: dict[Target, float] = {}
        # Node whose delay ends at `_next_at`.
        self._awaited: Target | None = None
        # Staleness and node of the freshest answer.
        self._best: tuple[int, Target] | None = None
        # Last failure other than a timeout.
        self._failure: tuple[Target, grpc.RpcError] | None = None
        self._timed_out: Target | None = None
        self.has_met_overload = False
        """True if a node has rejected an attempt with RESOURCE_EXHAUSTED."""

    def is_repeat(self) -> bool:
        """Returns true if the latest attempt follows one that is still running, or that has been answered."""
        return len(self._running) > 1 or self._best is not None

    def wait_s(self, now: float) -> float:
        """Returns the time for which the caller waits for an outcome before it calls `next` again."""
        return max(min(self._next_at, self.ends_at) - now, 0.0)

    def next(self, now: float) -> Target | None:
        """Returns the node to call now, if any. The caller cancels the previous attempt of a `Kind.WRITE`."""
        if now < self._next_at:
            return None
        if self._awaited is not None:
            self._health.avoid(self._awaited, now)
            if self._awaited != self._probe:
                self._delay_s *= 2
            self._awaited = None
        self._update_queue(now)
        if not self._queue:
            # A name may resolve to another node in the meantime.
            self._next_at = now + MIN_HEDGE_DELAY_S
            if not any(self._may_improve(node, now) for node in self._running):
                self.ends_at = now
            return None
        node = self._queue.pop(0)
        delay_s = MIN_HEDGE_DELAY_S if node == self._probe else self._delay_s
        if self._kind is Kind.WRITE:
            self._running.clear()
        else:
            delay_s = min(delay_s, (self.ends_at - now) / (len(self._queue) + 1))
        self._running[node] = now
        self._awaited = node
        self._next_at = now + delay_s
        self.count += 1
        return node

    def answered(self, node: Target, stale_ms: int, now: float) -> bool:
        """Records an answer. Returns true if it is the freshest one so far."""
        if stale_ms <= _MAX_FRESH_MS:
            self._health.restore(node)
            self._health.adapt_delay(now - self._running[node])
            self.ends_at = now
        else:
            self._health.avoid(node, now, stale_ms / 1000)
            if self._best is None:
                # The caller must still have time to use the stale answer.
                self.ends_at = now + (self.ends_at - now) / 2
        self._end_attempt(node, now)
        if self._best is not None and self._best[0] <= stale_ms:
            return False
        self._best = (stale_ms, node)
        return True

    def failed(self, node: Target, error: grpc.RpcError, now: float) -> None:
        """Records a failure. Raises `RefusedError` if other nodes would fail in the same way."""
        if not is_retryable(error):
            raise RefusedError(describe(str(node), error)) from error
        self._health.avoid(node, now)
        self.has_met_overload |= error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            self._record_timeout(node, now)
        else:
            self._timed_out = None
            self._failure = (node, error)
        self._end_attempt(node, now + pause_after(self.count))
        if not self._running and self._next_at >= self.ends_at:
            self.ends_at = now

    def give_up(self, now: float) -> UnavailableError:
        """Ends a call without an answer, and returns its error."""
        for node in self._running:
            self._health.avoid(node, now)
            self._record_timeout(node, now)
        reasons = []
        if self._timed_out is not None:
            self._health.adapt_delay(now - self._started)
            reasons.append(f"{self._timed_out} did not answer before the deadline of the call")
        if self._failure is not None:
            node, error = self._failure
            reasons.append(describe(str(node), error))
        attempts = "1 attempt" if self.count == 1 else f"{self.count} attempts"
        return UnavailableError(f"gave up after {now - self._started:.1f} s and {attempts}: {'; before that '.join(reasons)}")

    def _record_timeout(self, node: Target, now: float) -> None:
        """Blames a node for the missed deadline, unless earlier failures left it too little time to answer."""
        had_time = now - self._running[node] >= MIN_HEDGE_DELAY_S
        if had_time or self._failure is None:
            self._timed_out = node

    def _end_attempt(self, node: Target, next_at: float) -> None:
        del self._running[node]
        if self._awaited in (None, node):
            self._awaited = None
            self._next_at = next_at

    def _update_queue(self, now: float) -> None:
        """Begins another round if the nodes have changed, or if a round has ended without an answer.

        If the call has a stale answer, drops the nodes without a better one.
        """
        best = None if self._best is None else self._best[1]
        if self._version != self._health.version or (not self._queue and best is None):
            self._version = self._health.version
            self._queue = [node for node in self._health.order() if node not in self._running and node is not best]
        self._queue = [node for node in self._queue if self._may_improve(node, now)]

    def _may_improve(self, node: Target, now: float) -> bool:
        return self._best is None or self._health.may_be_fresher(node, self._best[1], now)


def is_retryable(error: grpc.RpcError) -> bool:
    """Returns true if another attempt may succeed: the node or the connection failed, not the call."""
    code, details = error.code(), error.details() or ""
    # A node reports its own timeouts as CANCELLED, and some broken connections have other codes.
    return code in _RETRYABLE or "Timeout expired" in details or "RST_STREAM" in details or "Stream removed" in details


def pause_after(failures: int) -> float:
    """Returns a random pause in seconds, whose upper limit doubles with each failure."""
    return secrets.SystemRandom().random() * min(_FIRST_PAUSE_S * 2 ** min(failures - 1, 20), _LONGEST_PAUSE_S)


def describe(node: str, error: grpc.RpcError) -> str:
    """Describes a failed attempt."""
    code, details = error.code(), error.details() or ""
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return f"{node} did not answer before the deadline of the call"
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return f"{node} does not know this call; is this the gRPC port (--grpc-addr, 9090 by default)?"
    return f"{node} answered {code.name}: {details}" if code is not grpc.StatusCode.UNAVAILABLE else f"{node} is unavailable: {details}"

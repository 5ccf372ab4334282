"""What a client knows of the nodes, for one kind of call. The rules are in docs/client-failover.md."""

import enum
import math
import threading
from dataclasses import dataclass

MIN_HEDGE_DELAY_S = 0.05
"""Shortest delay of a read, and the delay after a probe."""

_MAX_DELAY_S = 10.0
_FIRST_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 30.0
_RECHECK_S = 1.0
"""Time for which a repeated failure of a node is assumed to last."""


class Kind(enum.Enum):
    """Kind of a call."""

    READ = enum.auto()
    WRITE = enum.auto()
    """Has no sequence number, so a copy could be applied after a later write. Only one attempt runs at a time."""
    ENGINE_REPORT = enum.auto()
    """Is applied once and in order, however often it is sent."""


_MIN_DELAY_S = {Kind.READ: MIN_HEDGE_DELAY_S, Kind.ENGINE_REPORT: 0.25, Kind.WRITE: 2.5}


@dataclass(slots=True)
class _Node:
    failures: int = 0
    """Number of backoff periods since the last fresh answer; 0 for a healthy node."""
    failed_at: float = -math.inf
    probe_at: float = -math.inf
    current_at: float = math.inf
    """Time at which a stale node was last current. Infinite for a healthy node, negative infinity without an answer."""

    def back_off(self, now: float) -> None:
        self.probe_at = now + min(_FIRST_BACKOFF_S * 2 ** min(self.failures, 20), _MAX_BACKOFF_S)
        self.failures += 1


class NodeHealth:
    """Health of all nodes. Times are those of `time.monotonic`. It is thread-safe."""

    def __init__(self, kind: Kind, nodes: int, first: int) -> None:
        self._kind = kind
        self._nodes = [_Node() for _ in range(nodes)]
        self._turn = first
        self._lock = threading.Lock()
        self.delay_s = _MIN_DELAY_S[kind]
        """Time for which a call waits for a node before it calls the next one."""

    def order(self) -> list[int]:
        """Returns the nodes in the order of a call: healthy nodes, stale nodes by freshness, failed nodes."""
        with self._lock:
            order = [*range(self._turn, len(self._nodes)), *range(self._turn)]
            order.sort(key=lambda node: (-self._nodes[node].current_at, self._nodes[node].failed_at))
            self._turn = order[0] if self._kind is Kind.WRITE else (order[0] + 1) % len(order)
            return order

    def take_probe(self, now: float) -> int | None:
        """Returns an avoided node whose backoff has ended, and starts its next backoff."""
        if self._kind is Kind.WRITE:
            return None
        with self._lock:
            for index, node in enumerate(self._nodes):
                if node.failures > 0 and now >= node.probe_at:
                    node.back_off(now)
                    return index
        return None

    def avoid(self, index: int, now: float, stale_s: float = math.inf) -> None:
        """Records that a node has failed, is silent, or has given a stale answer."""
        with self._lock:
            node = self._nodes[index]
            node.failed_at = now
            node.current_at = now - stale_s
            if now >= node.probe_at:
                node.back_off(now)

    def restore(self, index: int) -> None:
        """Records a fresh answer."""
        with self._lock:
            self._nodes[index] = _Node()

    def may_be_fresher(self, index: int, than: int, now: float) -> bool:
        """Returns false if a node keeps failing, and is known to be no fresher than another node."""
        with self._lock:
            node = self._nodes[index]
            keeps_failing = node.failures > 1 and now < node.failed_at + _RECHECK_S
            return not keeps_failing or node.current_at > self._nodes[than].current_at

    def adapt_delay(self, duration_s: float) -> None:
        """Moves the delay toward twice the duration of a call. One slow call at most doubles it."""
        with self._lock:
            delay_s = min(max(2 * duration_s, self.delay_s * 7 / 8), 2 * self.delay_s)
            self.delay_s = min(max(delay_s, _MIN_DELAY_S[self._kind]), _MAX_DELAY_S)

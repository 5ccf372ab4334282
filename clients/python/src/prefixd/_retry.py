"""Decides which node gets a call, for how long, and what happens after a failure. It does no IO."""

import enum
import itertools
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import grpc

from prefixd.errors import RefusedError, UnavailableError

UNHEALTHY_S = 5.0
"""Time for which a failed node is tried after all others."""

_FIRST_PAUSE_S = 0.005
_LONGEST_PAUSE_S = 0.5
_RETRYABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.DEADLINE_EXCEEDED)


class Kind(enum.Enum):
    """Kind of a call."""

    READ = enum.auto()
    WRITE = enum.auto()
    """May use the whole deadline on one node: if it is cancelled while it waits there, it could be applied after a later one."""
    ENGINE_REPORT = enum.auto()
    """Is applied once and in order, however often it is sent."""


class NodeHealth:
    """Recent failures of all nodes."""

    def __init__(self, nodes: int, first: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._penalty_ends = [0.0] * nodes
        self._turns = itertools.count(first)
        self._clock = clock

    def order(self) -> list[int]:
        """Returns the order in which a call tries the nodes: healthy ones round-robin, then the earliest failure first."""
        nodes, now = len(self._penalty_ends), self._clock()
        start = next(self._turns) % nodes
        rotated = [*range(start, nodes), *range(start)]
        return sorted(rotated, key=lambda node: ends if (ends := self._penalty_ends[node]) > now else 0.0)

    def failed(self, node: int) -> None:
        """Records a failure."""
        self._penalty_ends[node] = self._clock() + UNHEALTHY_S

    def answered(self, node: int) -> None:
        """Records an answer."""
        self._penalty_ends[node] = 0.0


@dataclass(slots=True)
class Attempts:
    """Attempts of one call. They share its deadline."""

    nodes: Sequence[str]
    health: NodeHealth
    kind: Kind
    timeout_s: float
    started: float = field(default_factory=time.monotonic)
    _order: list[int] = field(default_factory=list)
    _node: int = 0
    _count: int = 0
    _earlier: str = ""

    def next(self) -> tuple[int, float]:
        """Returns the node for the next attempt, and its timeout in seconds."""
        if not self._order:
            self._order = self.health.order()
        left = max(self.started + self.timeout_s - time.monotonic(), 0.001)
        timeout = left if self.kind is Kind.WRITE else left / len(self._order)
        self._node = self._order.pop(0)
        self._count += 1
        return self._node, timeout

    def answered(self) -> None:
        """Records that the last attempt succeeded."""
        self.health.answered(self._node)

    def failed(self, error: grpc.RpcError) -> float:
        """Returns the pause in seconds before the next attempt, or raises an error if there is none."""
        name, code = self.nodes[self._node], error.code()
        if not is_retryable(error):
            raise RefusedError(describe(name, error)) from error
        self.health.failed(self._node)
        pause = pause_after(self._count)
        elapsed = time.monotonic() - self.started
        if elapsed + pause >= self.timeout_s:
            attempts = "1 attempt" if self._count == 1 else f"{self._count} attempts"
            earlier = f"; before that {self._earlier}" if self._earlier and code is grpc.StatusCode.DEADLINE_EXCEEDED else ""
            raise UnavailableError(f"gave up after {elapsed:.1f} s and {attempts}: {describe(name, error)}{earlier}") from error
        if code is not grpc.StatusCode.DEADLINE_EXCEEDED:
            self._earlier = describe(name, error)
        return pause


def is_retryable(error: grpc.RpcError) -> bool:
    """Returns true if another attempt may succeed: the node or the connection failed, not the call."""
    code, details = error.code(), error.details() or ""
    # A node reports its own timeouts as CANCELLED, and some broken connections have other codes.
    return code in _RETRYABLE or "Timeout expired" in details or "RST_STREAM" in details or "Stream removed" in details


def pause_after(failures: int) -> float:
    """Returns a random pause in seconds, whose upper limit doubles with each failure."""
    return random.random() * min(_FIRST_PAUSE_S * 2 ** min(failures - 1, 20), _LONGEST_PAUSE_S)


def describe(node: str, error: grpc.RpcError) -> str:
    """Describes a failed attempt."""
    code, details = error.code(), error.details() or ""
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return f"{node} did not answer before the deadline of the call"
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return f"{node} does not know this call; is this the gRPC port (--grpc-addr, 9090 by default)?"
    return f"{node} answered {code.name}: {details}" if code is not grpc.StatusCode.UNAVAILABLE else f"{node} is unavailable: {details}"

"""Settings of a client."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import grpc

from prefixd._health import Kind
from prefixd._nodes import Nodes, Target
from prefixd._retry import Attempts
from prefixd.errors import RefusedError

Token = str | Callable[[], str]
"""A token, or a function that returns the current one. Each call runs the function, so it must not block."""

MAX_WAIT = 50.0
"""Default of the longest wait in the queue, in seconds."""

CHANNEL_OPTIONS: tuple[tuple[str, int], ...] = (
    # A machine that vanished closes no connection. Without pings, calls to it would fail one after the other.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    # Same for newer versions of gRPC.
    ("grpc.http2.ping_timeout_ms", 2_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # The first of these also limits the time for connecting.
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)


@dataclass(frozen=True, slots=True)
class Config:
    """Settings that all calls of a client share."""

    servers: tuple[str, ...]
    tenant: str
    hash_scheme: str
    token: Token | None
    credentials: grpc.ChannelCredentials | None
    lookup_timeout: float
    timeout: float
    write_timeout: float
    max_wait: float
    nodes: Nodes = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "nodes", Nodes(self.servers))

    def metadata(self, kind: Kind, *, is_dry_run: bool = False) -> tuple[tuple[str, str], ...]:
        """Returns the request headers."""
        headers = bearer(self.token)
        if is_dry_run:
            headers["x-prefixd-dry-run"] = "true"
        if kind is Kind.WRITE:
            # The next write may go to another node, and must not be applied first.
            headers["x-prefixd-ack"] = "commit"
        return tuple(headers.items())

    def attempts(self, kind: Kind, timeout: float | None = None, preferred: Target | None = None) -> Attempts:
        """Returns the attempts of a new call."""
        default = self.timeout if kind is Kind.READ else self.write_timeout
        return Attempts(self.nodes.health[kind], kind, time.monotonic(), default if timeout is None else timeout, preferred)


def bearer(token: Token | None) -> dict[str, str]:
    """Returns the header with the current token."""
    if token is None:
        return {}
    try:
        value = (token if isinstance(token, str) else token()).strip()
    except Exception as error:
        raise RefusedError(f"can't get the token: {error}") from error
    if not value.isascii() or not value.isprintable():
        raise RefusedError("the token has characters that a header can't contain")
    return {"authorization": f"Bearer {value}"}


def parse_servers(servers: str | Iterable[str]) -> tuple[str, ...]:
    """Returns the addresses of the nodes as host:port."""
    addresses = [address.strip() for address in (servers.split(",") if isinstance(servers, str) else servers)]
    for address in addresses:
        host, _, port = address.rpartition(":")
        if "/" in address or not host or not port.isdigit():
            raise ValueError(f"invalid address {address!r}: use host:port, with the gRPC port of the node (9090 by default)")
    if not addresses:
        raise ValueError("no addresses: give at least one node as host:port")
    return tuple(addresses)

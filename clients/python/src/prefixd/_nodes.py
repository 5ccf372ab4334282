"""The nodes of a cluster: one for each address of the configured servers. The rules are in docs/contributing/client-failover.md."""

import contextlib
import ipaddress
import math
import secrets
import socket
import threading
from collections.abc import Iterable
from dataclasses import dataclass

from prefixd._health import Kind, NodeHealth

_RESOLVE_INTERVAL_S = 10.0
"""Shortest time between two resolutions of a name while calls succeed."""

_RESOLVE_INTERVAL_AFTER_FAILURE_S = 1.0

_MAX_ADDRESSES = 16
"""Most nodes of one name."""


@dataclass(frozen=True, slots=True, eq=False)
class Target:
    """Location of one node. Targets are compared by identity."""

    server: str
    """Configured host:port, for which the node's certificate must be valid."""
    address: str | None = None
    """One address of the server as ip:port; None if gRPC resolves the name."""

    def __str__(self) -> str:
        return self.server if self.address is None else f"{self.server} ({self.address})"


class _Server:
    """A configured host:port."""

    def __init__(self, name: str) -> None:
        self.name = name
        # The name itself is a node until it has been resolved.
        self.targets = [Target(name)]
        self.is_fixed = _is_one_node(name)
        self.resolved_at = -math.inf
        self.resolver: threading.Thread | None = None


class Nodes:
    """Current nodes and their health. It is thread-safe."""

    def __init__(self, servers: Iterable[str]) -> None:
        self._servers = [_Server(name) for name in servers]
        self._lock = threading.Lock()
        self.targets = [server.targets[0] for server in self._servers]
        first = secrets.randbelow(len(self.targets))
        self.health = {kind: NodeHealth(kind, self.targets, first) for kind in Kind}
        """Health for each kind of call, because a node that can't commit still answers lookups."""

    def refresh(self, now: float, *, after_failure: bool) -> None:
        """Starts to resolve the names that are due. Doesn't wait."""
        interval_s = _RESOLVE_INTERVAL_AFTER_FAILURE_S if after_failure else _RESOLVE_INTERVAL_S
        with self._lock:
            for server in self._servers:
                is_resolving = server.resolver is not None and server.resolver.is_alive()
                if server.is_fixed or is_resolving or now < server.resolved_at + interval_s:
                    continue
                server.resolved_at = now
                server.resolver = threading.Thread(target=self._update, args=(server,), name="prefixd-resolver", daemon=True)
                # No thread can start while the interpreter exits, which is when a reporter sends its last report.
                with contextlib.suppress(RuntimeError):
                    server.resolver.start()

    def _update(self, server: _Server) -> None:
        """Resolves a name, and replaces its nodes. A name that doesn't resolve keeps its nodes."""
        addresses = sorted(set(_resolve(server.name)))[:_MAX_ADDRESSES]
        with self._lock:
            known = {target.address: target for target in server.targets}
            if not addresses or addresses == list(known):
                return
            server.targets = [known.get(address) or Target(server.name, address) for address in addresses]
            self.targets = [target for each in self._servers for target in each.targets]
            first = secrets.randbelow(len(self.targets))
            for health in self.health.values():
                health.set_nodes(self.targets, first)


def _is_one_node(server: str) -> bool:
    """Returns true for an IP address, and for localhost, whose addresses belong to one machine."""
    host = server.rpartition(":")[0].strip("[]")
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.lower() == "localhost"
    return True


def _resolve(server: str) -> list[str]:
    """Returns the addresses of host:port as ip:port; none if the name doesn't resolve."""
    host, _, port = server.rpartition(":")
    try:
        records = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    addresses = []
    for family, _, _, _, (ip, *_) in records:
        addresses.append(f"[{ip}]:{port}" if family == socket.AF_INET6 else f"{ip}:{port}")
    return addresses

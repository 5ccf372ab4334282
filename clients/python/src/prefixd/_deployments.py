"""Matches the URLs by which a gateway knows its engines to the engines that prefixd knows, also through host names."""

import asyncio
import contextlib
import functools
import socket
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from urllib.parse import urlsplit

from prefixd import _messages
from prefixd._async_client import AsyncClient
from prefixd._proto import gateway_pb2 as pb
from prefixd._waits import start_thread
from prefixd.errors import PrefixdError

_REFRESH_S = 10.0
_FIRST_WAIT_S = 0.5
_MAX_KEYS = 4096


@dataclass(slots=True)
class _Entry[Value]:
    values: list[Value]
    started_at: float
    load: asyncio.Task[None]
    is_first_load: bool = True


class _Cache[Value]:
    """Lists that are refreshed in the background. Only the first use of a key waits, and only briefly."""

    def __init__(self, load: Callable[[str], Awaitable[list[Value]]]) -> None:
        self._load = load
        self._entries: dict[str, _Entry[Value]] = {}

    async def get(self, keys: Iterable[str]) -> dict[str, list[Value]]:
        """Returns the list of each key. It is empty while it is unknown."""
        now = time.monotonic()
        if len(self._entries) > _MAX_KEYS:
            self._entries.clear()
        entries = {}
        first_loads = []
        for key in keys:
            entry = self._entries.get(key)
            if entry is None:
                entry = self._entries[key] = _Entry([], now, asyncio.create_task(self._refresh(key)))
            elif entry.load.done() and now >= entry.started_at + _REFRESH_S:
                entry.started_at, entry.load, entry.is_first_load = now, asyncio.create_task(self._refresh(key)), False
            if entry.is_first_load and not entry.load.done() and now < entry.started_at + _FIRST_WAIT_S:
                first_loads.append(entry.load)
            entries[key] = entry
        if first_loads:
            await asyncio.wait(first_loads, timeout=_FIRST_WAIT_S)
        return {key: entry.values for key, entry in entries.items()}

    async def _refresh(self, key: str) -> None:
        values = await self._load(key)
        if values and key in self._entries:
            self._entries[key].values = values


@dataclass(frozen=True, slots=True)
class Match:
    """How a gateway's endpoints, which are HOST:PORT, relate to the engines that prefixd knows."""

    endpoints: dict[str, str]
    """The gateway's endpoint for each HOST:PORT under which prefixd may name it."""
    engines: dict[str, str]
    """The endpoint of each known engine that is at one of them, by the engine's URL."""
    services: set[str]
    """The endpoints whose host has several addresses, such as a headless Service. They can't stand for one engine."""


class Matcher:
    """Two endpoints belong to the same engine if they have the same port, and if their hosts share an address."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self._urls = _Cache(self._list_urls)
        self._addresses = _Cache(_resolve)

    async def match(self, model: str, own: list[str]) -> Match:
        """Matches endpoints to the engines of a model. It doesn't block the event loop."""
        engines = {url: endpoint(url) for url in (await self._urls.get([model]))[model]}
        addresses = await self._addresses.get([*own, *engines.values()])
        endpoints = {address: name for name in own for address in addresses[name]} | {name: name for name in own}
        found = {}
        for url, engine in engines.items():
            name = next((endpoints[name] for name in (engine, *addresses[engine]) if name in endpoints), None)
            if name is not None:
                found[url] = endpoints[engine] = name
        # One machine may have an IPv4 and an IPv6 address.
        services = {name for name in own if len(addresses[name]) > len({address.startswith("[") for address in addresses[name]})}
        return Match(endpoints, found, services)

    async def _list_urls(self, model: str) -> list[str]:
        """Returns the URLs of the registered engines, and of those that only the nodes' --engines has."""
        urls = {engine.url for engine in await self.client.list_engines(model)}
        call = pb.ChooseRequest(tenant_id=self.client._config.tenant, request_id=1, model=model)
        with contextlib.suppress(PrefixdError):
            response, _, _ = await self.client._cluster.call(_messages.CHOOSE_DRY_RUN, call)
            urls.update(engine.url for engine in response.engines)
        return sorted(urls - {""})


@functools.lru_cache(maxsize=_MAX_KEYS)
def endpoint(url: str) -> str:
    """Returns the HOST:PORT of a URL; empty if the URL is invalid."""
    try:
        parts = urlsplit(url)
        return _join(parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)) if parts.hostname else ""
    except ValueError:
        return ""


def _join(host: str, port: object) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def _resolve(name: str) -> list[str]:
    """Returns the addresses of HOST:PORT as IP:PORT; none if the host doesn't resolve."""
    host, _, port = name.rpartition(":")
    try:
        records = await asyncio.wrap_future(start_thread(lambda: socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)))
    except (OSError, UnicodeError):
        return []
    return list({_join(str(address[0]), port) for *_, address in records})

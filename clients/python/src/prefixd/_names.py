"""The names by which a gateway allows and excludes engines. The rules are in docs/choose-reference.md."""

import functools
from collections.abc import Collection, Iterable

from prefixd.results import Engine

_MAX_PORT = 65_535


class Names:
    """A list of replica ids, URLs and HOST:PORT."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = set(names)
        self._addresses = {address for name in self._names if (address := _address(name))}

    def allows(self, engine: Engine) -> bool:
        """Returns true if a list of allowed engines has the engine."""
        return _usable_id(engine) in self._names or self._has_address(engine)

    def without_excluded(self, engines: Iterable[Engine]) -> list[Engine]:
        """Returns the engines that a list of excluded engines doesn't have."""
        return [engine for engine in engines if engine.replica_id not in self._names and not self._has_address(engine)]

    def _has_address(self, engine: Engine) -> bool:
        return bool(self._addresses) and _address_of(engine) in self._addresses


def allowed_engines(known: Collection[Engine], allowed: Collection[str]) -> tuple[list[Engine], list[Engine]]:
    """Returns the known engines that are allowed, and the engines for which only an allowed name stands.

    As in a call to the nodes, an empty `allowed` is no limit. An unknown replica id stands for an engine only if no
    allowed engine is known.
    """
    if not allowed:
        return list(known), []
    listed, unlisted = list(filter(Names(allowed).allows, known)), []
    ids, addresses = set(map(_usable_id, listed)), set(map(_address_of, listed))
    for name in allowed:
        address = _address(name)
        if name and name not in ids and (address not in addresses if address else not listed):
            unlisted.append(Engine(name, _url(name)))
            ids.add(name)
            addresses.add(address)
    return listed, unlisted


def _usable_id(engine: Engine) -> str | None:
    """Returns the replica id by which an engine can be allowed. A producer chooses its id, so it can't pose as a URL."""
    return None if engine.url and "://" in engine.replica_id else engine.replica_id


def _address_of(engine: Engine) -> str:
    return _address(engine.url or engine.replica_id)


def _url(name: str) -> str:
    """Returns the base URL of an engine that is named by a URL or as HOST:PORT; empty for any other name."""
    if not _address(name):
        return ""
    return "://".join(_split(name if "://" in name else f"http://{name}"))


def _split(url: str) -> tuple[str, str]:
    """Returns the scheme and the rest of a URL, without the `/v1` that ends the base URL of an OpenAI client."""
    scheme, _, rest = url.partition("://")
    return scheme, rest.rstrip("/").removesuffix("/v1").rstrip("/")


@functools.lru_cache(maxsize=16_384)
def _address(name: str) -> str:
    """Returns the host, port and path of a URL or HOST:PORT, equal for its usual spellings; empty for any other name."""
    is_url = "://" in name
    scheme, rest = _split(name if is_url else f"http://{name}")
    authority, slash, path = rest.partition("/")
    host, colon, port = authority.rpartition(":")
    has_port = colon and port.isascii() and port.isdigit() and len(port) <= len(str(_MAX_PORT)) and int(port) <= _MAX_PORT
    # A replica id such as HOST:PORT/1 names one rank of an engine.
    if not is_url and (path or not has_port):
        return ""
    if not has_port:
        host, port = authority, "443" if scheme.lower() == "https" else "80"
    host = host.lower()
    return f"{'127.0.0.1' if host == 'localhost' else host}:{int(port)}{slash}{path}"

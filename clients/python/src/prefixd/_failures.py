"""Decides which engines are to blame for failed requests, and which of them a request avoids. It does no IO.

An engine that fails at once has no load, and would attract all requests. The rules are in docs/choose-reference.md.
"""

import threading
import time
from collections.abc import Collection
from dataclasses import dataclass, field

from prefixd import _forks
from prefixd._names import Names, allowed_engines
from prefixd.results import Engine

_MEMORY_S = 10.0
"""Time for which a failure counts against its engine."""
_MAX_BLAMES = 8
"""Most blamed failures that are kept for one engine."""
_NO_RESPONSE = 0
_UNREACHABLE_STATUSES = (_NO_RESPONSE, 502, 503, 504)


@dataclass(slots=True)
class _Failure:
    """A failed attempt."""

    engine: Engine
    status: int
    failed_at: float
    is_blamed: bool = False


@dataclass(slots=True)
class _History:
    """The failures of one engine."""

    failed_at: float
    blamed_at: list[float] = field(default_factory=list)
    """Times of the failures for which the engine is blamed, in ascending order."""


class Failures:
    """The recent failures of all engines. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # By tenant, replica id and URL. Models share an engine if these are equal.
        self._engines: dict[tuple[str, str, str], _History] = {}
        _forks.watch(self)

    def record(self, tenant: str, failure: _Failure) -> None:
        """Records a failure, with or without blame."""
        with self._lock:
            history = self._engines.setdefault((tenant, failure.engine.replica_id, failure.engine.url), _History(failure.failed_at))
            history.failed_at = max(history.failed_at, failure.failed_at)
            if failure.is_blamed:
                history.blamed_at = sorted([*history.blamed_at, failure.failed_at])[-_MAX_BLAMES:]

    def withdraw(self, tenant: str, failure: _Failure) -> None:
        """Withdraws the blame for a failure. The failures of other requests still count."""
        with self._lock:
            history = self._engines.get((tenant, failure.engine.replica_id, failure.engine.url))
            if history is not None and failure.failed_at in history.blamed_at:
                history.blamed_at.remove(failure.failed_at)

    def recent(self, tenant: str, *, needs_blame: bool) -> list[Engine]:
        """Returns the engines that have failed recently: the blamed ones first, and among equals the latest failure first."""
        ranked = []
        with self._lock:
            oldest = time.monotonic() - _MEMORY_S
            self._engines = {key: history for key, history in self._engines.items() if history.failed_at > oldest}
            for (its_tenant, name, url), history in self._engines.items():
                blamed_at = max([oldest, *history.blamed_at])
                if its_tenant == tenant and (blamed_at > oldest or not needs_blame):
                    ranked.append((blamed_at, history.failed_at, name, url))
        return [Engine(name, url) for _, _, name, url in sorted(ranked, reverse=True)]

    def _after_fork(self) -> None:
        self._lock = threading.Lock()


class RequestFailures:
    """The failed attempts of one request."""

    def __init__(self, shared: Failures, tenant: str) -> None:
        self._shared = shared
        self._tenant = tenant
        self._failures: list[_Failure] = []

    def engines(self) -> list[str]:
        """Returns the replica ids of the engines that have failed the request."""
        return [failure.engine.replica_id for failure in self._failures]

    def record(self, engine: Engine, status: int) -> None:
        """Records a failed attempt. If two engines answer with the same error, the request is at fault."""
        alike = [earlier for earlier in self._failures if earlier.status == status != _NO_RESPONSE]
        failure = _Failure(engine, status, time.monotonic())
        for earlier in alike:
            if earlier.is_blamed:
                earlier.is_blamed = False
                self._shared.withdraw(self._tenant, earlier)
        if status == _NO_RESPONSE or status >= 500:
            failure.is_blamed = not alike and (status in _UNREACHABLE_STATUSES or not self._failures)
            self._shared.record(self._tenant, failure)
        self._failures.append(failure)

    def record_success(self) -> None:
        """Records that an engine has served the request, so that the earlier engines are at fault for their 5xx."""
        for failure in self._failures:
            if failure.status >= 500 and not failure.is_blamed:
                failure.is_blamed = True
                self._shared.record(self._tenant, failure)

    def suspects(self) -> list[Engine]:
        """Returns the engines that the next attempt should avoid, the most suspect first.

        A retry also avoids the engines without blame. Otherwise two dead engines could excuse each other forever.
        """
        return self._shared.recent(self._tenant, needs_blame=not self._failures)

    def avoided(self, suspects: list[Engine], known: Collection[Engine], allowed: Collection[str], excluded: Collection[str]) -> list[str]:
        """Returns the suspects that the next attempt avoids: at most half of the engines that the request may use."""
        listed, unlisted = map(Names(excluded).without_excluded, allowed_engines(known, allowed))
        places = {(engine.replica_id, engine.url) for engine in listed}
        # The nodes have replica ids of their own for these engines.
        is_unlisted = Names(engine.replica_id for engine in unlisted).allows
        tried = self.engines()
        ids = [engine.replica_id for engine in suspects if (engine.replica_id, engine.url) in places or is_unlisted(engine)]
        return [name for name in ids if name not in tried][: (len(listed) + len(unlisted)) // 2]

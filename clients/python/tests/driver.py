"""Makes the calls that the tests of all clients ask for: one JSON object per line on stdin, and one answer per line on stdout.

With the argument `asyncio`, it uses the client for asyncio.
"""

import asyncio
import inspect
import json
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import prefixd

FLUSH_TIMEOUT_S = 60.0
"""Nodes that were frozen need a while until they accept reports."""


class Driver:
    """Has one client, and an engine reporter for each replica."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.is_async = sys.argv[1:] == ["asyncio"]
        client = prefixd.AsyncClient if self.is_async else prefixd.Client
        timeouts: dict[str, Any] = {"lookup_timeout": settings["lookup_timeout_ms"] / 1000} if settings.get("lookup_timeout_ms") else {}
        self.client: Any = client(settings["servers"], tenant=settings["tenant"], hash_scheme=settings["hash_scheme"], **timeouts)
        self.model: str = settings["model"]
        self.block_tokens: int = settings["block_tokens"]
        self.reporters: dict[str, Any] = {}
        self.events: Any = None
        # Open requests. Operations apply to the last one.
        self.requests: list[Any] = []
        self.wait_reasons: list[str] = []
        self.background_choice: Any = None

    def hashes(self, tokens: list[int], adapter: str = "") -> dict[str, Any]:
        # The adapter is no part of the hashes.
        return {"hashes": [block_hash.hex() for block_hash in prefixd.block_hashes(tokens, self.block_tokens)]}

    def report(self, replica: str, tokens: list[int]) -> dict[str, Any]:
        reporter = self._reporter(replica)
        reporter.add_tokens(tokens)
        self._result(reporter.flush(FLUSH_TIMEOUT_S))
        return {"ok": True}

    def evict(self, replica: str, tokens: list[int]) -> dict[str, Any]:
        reporter = self._reporter(replica)
        reporter.remove(prefixd.block_hashes(tokens, self.block_tokens))
        self._result(reporter.flush(FLUSH_TIMEOUT_S))
        return {"ok": True}

    def extend(self, replica: str, tokens: list[int], has_parent: bool) -> dict[str, Any]:
        """Reports only the last block of a prompt."""
        reporter = self._reporter(replica)
        *earlier, last = prefixd.block_hashes(tokens, self.block_tokens)
        reporter.add([last], start_tokens=len(earlier) * self.block_tokens, parent=earlier[-1] if has_parent else b"")
        self._result(reporter.flush(FLUSH_TIMEOUT_S))
        return {"ok": True}

    def clear(self, replica: str) -> dict[str, Any]:
        reporter = self._reporter(replica)
        reporter.clear()
        self._result(reporter.flush(FLUSH_TIMEOUT_S))
        return {"ok": True}

    def close(self, replica: str) -> dict[str, Any]:
        self._result(self.reporters.pop(replica).close())
        return {"ok": True}

    def publish(self, replica: str) -> dict[str, Any]:
        self._result(self.client.publish_event(prefixd.EventType.ALL_CLEARED, replica, self.model))
        return {"ok": True}

    def lookup(self, tokens: list[int]) -> dict[str, Any]:
        route = self._result(self.client.lookup_route(self.model, tokens))
        route.raise_for_error()
        return {"replicas": [[score.replica_id, score.matched_tokens] for score in route.replicas], "reason": route.reason}

    def state(self) -> dict[str, Any]:
        state = self._result(self.client.get_cache_state(self.model))
        return {"replicas": sorted(state.registered.keys() | state.stats.keys())}

    def start_events(self, listing: bool = False) -> dict[str, Any]:
        if self.events is None:
            stream = self.client.stream_cache_events(self.model, initial_entries=listing)
            self.events = self._result(stream.__aenter__() if self.is_async else stream.__enter__())
        return {"ok": True}

    def wait_for_events(self, count: int) -> dict[str, Any]:
        self.start_events()
        events = [self._result(anext(self.events) if self.is_async else next(self.events)) for _ in range(count)]
        return {"events": [[event.type.name, event.replica_id, event.prefix_hash.hex()] for event in events]}

    def choose(self, path: str, body: str, max_wait_ms: int | None = None, **names: list[str]) -> dict[str, Any]:
        waiting = {"max_wait": max_wait_ms and max_wait_ms / 1000, "on_wait": lambda _, reason: self.wait_reasons.append(reason)}
        self.requests.append(self._in_loop(lambda: self.client.choose(body, path, **waiting, **names)))
        return self._describe()

    def wait(self) -> dict[str, Any]:
        return {"waited_ms": int(1000 * self.requests[-1].waited), "reasons": self.wait_reasons}

    def start_choose(self, path: str, body: str) -> dict[str, Any]:
        """Only for asyncio. `test_choose.py` interrupts the other client."""

        async def choose() -> None:
            await self.client.choose(body, path)

        self.background_choice = asyncio.run_coroutine_threadsafe(choose(), self.loop)
        return {"ok": True}

    def interrupt(self) -> dict[str, Any]:
        self.background_choice.cancel()
        return {"ok": True}

    def first_token(self) -> dict[str, Any]:
        self._in_loop(self.requests[-1].first_token)
        return {"ok": True}

    def retry(self, status: int) -> dict[str, Any]:
        self._result(self.requests[-1].retry(status))
        return self._describe()

    def fail(self, status: int) -> dict[str, Any]:
        self._in_loop(lambda: self.requests.pop().fail(status))
        return {"ok": True}

    def complete(self) -> dict[str, Any]:
        self.requests[-1].set_usage(48, 16, 8)
        self._in_loop(self.requests.pop().complete)
        return {"ok": True}

    def cancel(self) -> dict[str, Any]:
        self._in_loop(self.requests.pop().cancel)
        return {"ok": True}

    def _describe(self) -> dict[str, Any]:
        request = self.requests[-1]
        if request.engine is None:
            return {"engine": None, "reason": request.reason}
        names = ("engine", "url", "headers", "is_exact", "reason")
        return {name: getattr(request, name) for name in names} | {"tokens": [request.prompt_tokens, request.cached_tokens]}

    def _in_loop(self, function: Callable[[], Any]) -> Any:
        """Runs a function of either client, for asyncio in its event loop."""

        async def run() -> Any:
            value = function()
            return await value if inspect.isawaitable(value) else value

        return self._result(run()) if self.is_async else function()

    def _result(self, value: Any) -> Any:
        """Returns the result of a call of either client."""
        return asyncio.run_coroutine_threadsafe(value, self.loop).result() if inspect.iscoroutine(value) else value

    def _reporter(self, replica: str) -> Any:
        if replica not in self.reporters:
            self.reporters[replica] = self.client.report_engine(replica, self.model, block_tokens=self.block_tokens)
        return self.reporters[replica]


def answers(lines: Iterator[str]) -> Iterator[dict[str, Any]]:
    """Yields the answer to each line."""
    driver = Driver(json.loads(next(lines)))
    yield {"ok": True}
    operations: dict[str, Callable[..., dict[str, Any]]] = {
        "hashes": driver.hashes,
        "report": driver.report,
        "evict": driver.evict,
        "extend": driver.extend,
        "clear": driver.clear,
        "close": driver.close,
        "publish": driver.publish,
        "lookup": driver.lookup,
        "state": driver.state,
        "events": driver.wait_for_events,
        "start_events": driver.start_events,
        "choose": driver.choose,
        "start_choose": driver.start_choose,
        "interrupt": driver.interrupt,
        "wait": driver.wait,
        "fail": driver.fail,
        "first_token": driver.first_token,
        "retry": driver.retry,
        "complete": driver.complete,
        "cancel": driver.cancel,
    }
    for line in lines:
        arguments = json.loads(line)
        try:
            yield operations[arguments.pop("op")](**arguments)
        except (prefixd.PrefixdError, ValueError) as error:
            yield {"error": str(error)}


if __name__ == "__main__":
    for answer in answers(iter(sys.stdin)):
        print(json.dumps(answer), flush=True)

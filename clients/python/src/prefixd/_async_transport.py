"""The transport of httpx and httpx2, for asyncio. `generate.py` makes `_transport.py` of this file."""

import functools
import sys
import threading
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any, Self, Unpack

from prefixd import _forks
from prefixd._async_client import AsyncClient
from prefixd._async_exchange import AsyncExchange
from prefixd._exchange_rules import MAX_BODY_BYTES, ChooseOptions, NotSentError
from prefixd._finalizers import run_outside_collection

_MAX_CONNECT_S = 5.0
_KEEPALIVE_S = 2.0
"""vLLM closes an idle connection after 5 s, and a request on a closed connection would count as a failure."""


# With this base, type checkers accept the class as a transport of either package, and neither has to be installed.
class AsyncTransport(Any):  # type: ignore[misc]
    """A transport of httpx or httpx2 that sends each request to the engine that prefixd chooses, whatever host its URL has.

    The extension `prefixd` of a request replaces options. That of a response is the request's `ChosenRequest`.

    Args:
        prefixd: A client, or the gRPC addresses of the nodes. With addresses, the transport has a client of its own.
        transport: The transport that reaches the engines, for instance with their CA. It is closed with this one.
            If you pass one, don't use it both before and after a fork.
        options: Arguments of `choose`, such as `tenant` or `client`.
    """

    def __init__(self, prefixd: AsyncClient | str | Iterable[str], transport: Any = None, **options: Unpack[ChooseOptions]) -> None:
        self._client = prefixd if isinstance(prefixd, AsyncClient) else AsyncClient(prefixd)
        self._owns_client = self._client is not prefixd
        self._transport = transport
        self._owns_transport = transport is None
        self._options = options
        self._lock = threading.Lock()
        _forks.watch(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Closes the connections."""
        if self._transport is not None:
            await self._transport.aclose()
        if self._owns_client:
            await self._client.close()

    async def handle_async_request(self, request: Any) -> Any:
        """Returns the response of an engine, or an error response if there is no engine for the request."""
        httpx = sys.modules[type(request.url).__module__.partition(".")[0]]
        with self._lock:
            if self._transport is None:
                limits = httpx.Limits(max_connections=None, max_keepalive_connections=100, keepalive_expiry=_KEEPALIVE_S)
                self._transport = httpx.AsyncHTTPTransport(limits=limits)
        options: ChooseOptions = self._options | request.extensions.get("prefixd", {})
        if options.get("max_wait") is None and (read_s := request.extensions.get("timeout", {}).get("read")):
            options["max_wait"] = min(self._client._config.max_wait, read_s / 2)
        body = await _read_body(request)
        exchange = _exchange_class(httpx)(httpx, self._transport, request, body)
        try:
            await exchange.start(self._client, request.url.path, request.headers, body, options)
        except NotSentError as error:
            return httpx.Response(error.status, headers=error.headers, content=error.body)
        response = exchange.response
        extensions = {**response.extensions, "prefixd": exchange.chosen}
        return httpx.Response(response.status_code, headers=response.headers, stream=exchange, extensions=extensions)

    def _after_fork(self) -> None:
        """Gives a forked process connections of its own. On shared ones, it could read the response of another process."""
        self._lock = threading.Lock()
        if self._owns_transport:
            self._transport = None


class _Exchange(AsyncExchange):
    """An exchange that is also the stream of its response."""

    def __init__(self, httpx: Any, transport: Any, request: Any, body: bytes) -> None:
        super().__init__()
        self.response: Any = None
        self._httpx = httpx
        self._transport = transport
        self._request = request
        self._body = body

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            while chunk := await self.read():
                yield chunk
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        run_outside_collection(self.end)
        await self._release()

    async def _send(self, url: str, headers: Mapping[str, str]) -> tuple[int, Mapping[str, str]]:
        original = self._request
        own = original.headers.copy()
        for name in ("host", "content-length", "transfer-encoding"):
            own.pop(name, None)
        own.update(headers)
        timeout = original.extensions.get("timeout", {})
        timeout = {**timeout, "connect": min(timeout.get("connect") or _MAX_CONNECT_S, _MAX_CONNECT_S)}
        target = url.rstrip("/") + original.url.raw_path.decode()
        request = self._httpx.Request(original.method, target, headers=own, content=self._body, extensions=original.extensions)
        request.extensions["timeout"] = timeout
        self.response = await self._transport.handle_async_request(request)
        self._chunks: AsyncIterator[bytes] = aiter(self.response.stream)
        return self.response.status_code, self.response.headers

    async def _receive(self) -> bytes:
        async for chunk in self._chunks:
            if chunk:
                return chunk
        return b""

    async def _release(self) -> None:
        response, self.response = self.response, None
        if response is not None:
            await response.aclose()

    def _is_engine_error(self, error: BaseException) -> bool:
        httpx = self._httpx
        if isinstance(error, httpx.TimeoutException | httpx.LocalProtocolError):
            return isinstance(error, httpx.ConnectTimeout)
        return isinstance(error, httpx.RequestError | httpx.InvalidURL)


@functools.cache
def _exchange_class(httpx: Any) -> type[_Exchange]:
    """Each package accepts only streams that derive from its own class."""
    return type("Exchange", (_Exchange, httpx.AsyncByteStream), {})


async def _read_body(request: Any) -> bytes:
    """Returns the body of a request. It stops once the body is too large."""
    chunks, size = [], 0
    async for chunk in request.stream:
        chunks.append(chunk)
        size += len(chunk)
        if size > MAX_BODY_BYTES:
            break
    return b"".join(chunks)

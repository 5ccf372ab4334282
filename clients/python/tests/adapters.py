"""One way to send a request through any adapter: those of Python in this process, and the others through their example gateways."""

import asyncio
import io
import os
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import aiohttp
import httpx
import httpx2

import prefixd
from prefixd.aiohttp import Middleware, chosen_request
from tests.conftest import reserve_address

GATEWAYS = {name: path for name in ("go", "rust") if (path := os.environ.get(f"PREFIXD_{name.upper()}_GATEWAY"))}
NAMES = ["httpx-sync", "httpx-async", "httpx2-sync", "httpx2-async", "aiohttp", *GATEWAYS]
NO_RESPONSE = 502
"""The status that stands for an error instead of a response."""
ERRORS = (httpx.TransportError, httpx2.TransportError, aiohttp.ClientError)


async def _no_chunk() -> bytes:
    return b""


@dataclass
class Reply:
    status: int
    headers: Mapping[str, str]
    engine: str | None = None
    chunk: Callable[[], Awaitable[bytes]] = _no_chunk
    """Returns the next chunk as it was sent, which is empty at the end."""

    async def read(self, size: int = 1 << 30) -> bytes:
        """Reads at least `size` bytes, or the rest."""
        body = b""
        while len(body) < size and (chunk := await self.chunk()):
            body += chunk
        return body


type Send = Callable[[str, str, bytes, dict[str, str]], AbstractAsyncContextManager[Reply]]
"""Sends a method, a path, a body and headers. The end of the context closes the response."""


@asynccontextmanager
async def open_adapter(name: str, server: str) -> AsyncIterator[Send]:
    async with AsyncExitStack() as stack:
        httpx_package: Any = httpx2 if name.startswith("httpx2") else httpx
        if name.endswith("-sync"):
            transport = prefixd.Transport(stack.enter_context(prefixd.Client(server, lookup_timeout=10)))
            yield _through_sync_httpx(stack.enter_context(httpx_package.Client(transport=transport, timeout=30)))
            return
        client = await stack.enter_async_context(prefixd.AsyncClient(server, lookup_timeout=10))
        if name.endswith("-async"):
            http = httpx_package.AsyncClient(transport=prefixd.AsyncTransport(client), timeout=30)
            yield _through_httpx(await stack.enter_async_context(http))
            return
        middlewares = [Middleware(client)] if name == "aiohttp" else []
        address = "prefixd" if middlewares else await stack.enter_async_context(_gateway(GATEWAYS[name], server))
        session = aiohttp.ClientSession(f"http://{address}", middlewares=middlewares, auto_decompress=False)
        yield _through_aiohttp(await stack.enter_async_context(session), is_routed=bool(middlewares))


@asynccontextmanager
async def _gateway(program: str, server: str) -> AsyncIterator[str]:
    with reserve_address() as address:
        environment = {"GATEWAY_ADDR": address, "PREFIXD_SERVER": server}
        process = await asyncio.create_subprocess_exec(program, env=environment, stderr=subprocess.DEVNULL)
        try:
            while process.returncode is None:
                with suppress(OSError):
                    _, writer = await asyncio.open_connection(*address.split(":"))
                    writer.close()
                    break
                await asyncio.sleep(0.005)
            yield address
        finally:
            process.kill()
            await process.wait()


def _engine(response: Any) -> str | None:
    return getattr(response.extensions.get("prefixd"), "engine", None)


def _through_httpx(http: Any) -> Send:
    @asynccontextmanager
    async def send(method: str, path: str, body: bytes, headers: dict[str, str]) -> AsyncIterator[Reply]:
        try:
            response = await http.send(http.build_request(method, f"http://prefixd{path}", content=body, headers=headers), stream=True)
        except ERRORS:
            yield Reply(NO_RESPONSE, {})
            return
        chunks = aiter(response.stream)
        try:
            yield Reply(response.status_code, response.headers, _engine(response), lambda: anext(chunks, b""))
        finally:
            await response.aclose()

    return send


def _through_sync_httpx(http: Any) -> Send:
    @asynccontextmanager
    async def send(method: str, path: str, body: bytes, headers: dict[str, str]) -> AsyncIterator[Reply]:
        request = http.build_request(method, f"http://prefixd{path}", content=body, headers=headers)
        try:
            response = await asyncio.to_thread(http.send, request, stream=True)
        except ERRORS:
            yield Reply(NO_RESPONSE, {})
            return
        chunks = iter(response.stream)
        try:
            yield Reply(response.status_code, response.headers, _engine(response), lambda: asyncio.to_thread(next, chunks, b""))
        finally:
            response.close()

    return send


def _through_aiohttp(session: aiohttp.ClientSession, *, is_routed: bool) -> Send:
    @asynccontextmanager
    async def send(method: str, path: str, body: bytes, headers: dict[str, str]) -> AsyncIterator[Reply]:
        try:
            response = await session.request(method, path, data=io.BytesIO(body) if body else None, headers=headers)
        except ERRORS as error:
            yield Reply(getattr(error, "status", NO_RESPONSE), getattr(error, "headers", {}))
            return
        async with response:
            engine = chosen_request(response).engine if is_routed else response.headers.get("x-engine")
            yield Reply(response.status, response.headers, engine, response.content.readany)

    return send

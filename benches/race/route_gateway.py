"""The smallest gateway on POST /v1/route with tickets, to compare `Choose` with. It has no retries and no fallback."""

import argparse
import asyncio
from collections.abc import AsyncIterator

import aiohttp
from aiohttp import web

JSON = {"content-type": "application/json"}


class Gateway:
    def __init__(self, node: str) -> None:
        self.node = node

    async def connect(self, _: web.Application) -> AsyncIterator[None]:
        connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=2)
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout()) as self.http:
            yield

    async def report(self, ticket: str | None, **progress: int) -> None:
        if ticket:
            async with self.http.post(f"{self.node}/v1/tickets/{ticket}", json=progress) as answer:
                await answer.read()

    async def complete(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        headers = JSON | {"x-prefixd-path": request.path, "x-prefixd-ticket": "true"}
        async with self.http.post(f"{self.node}/v1/route", data=body, headers=headers) as answer:
            choice = await answer.json()
        if not choice["url"]:
            return web.json_response(choice, status=503)

        status = 502
        try:
            async with self.http.post(choice["url"] + request.path, data=body, headers=JSON | choice["headers"]) as answer:
                status = answer.status
                first_chunk = await answer.content.readany()
                prediction = {"x-engine": choice["replica"], "x-matched-tokens": str(choice["matched_tokens"])}
                response = web.StreamResponse(status=status, headers=prediction | {"content-type": answer.content_type})
                await response.prepare(request)
                await response.write(first_chunk)
                await self.report(choice["ticket"], status=status, first_token=True)
                async for chunk in answer.content.iter_any():
                    await response.write(chunk)
                return response
        finally:
            await asyncio.shield(self.report(choice["ticket"], status=status, end=True))


async def health(_: web.Request) -> web.Response:
    return web.json_response({})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", required=True, help="URL of a node's --route-addr")
    parser.add_argument("--port", type=int, required=True)
    options = parser.parse_args()

    gateway = Gateway(options.node)
    app = web.Application(client_max_size=32 << 20)
    app.cleanup_ctx.append(gateway.connect)
    app.add_routes([web.post("/v1/chat/completions", gateway.complete), web.get("/health", health)])
    web.run_app(app, host="127.0.0.1", port=options.port, handler_cancellation=True)


if __name__ == "__main__":
    main()

"""Middleware for the client of aiohttp: sends each request to the engine that prefixd chooses."""

import asyncio
from collections.abc import Mapping
from typing import Any, Unpack

import aiohttp
from multidict import CIMultiDict
from yarl import URL

from prefixd._async_client import AsyncClient
from prefixd._async_exchange import AsyncExchange
from prefixd._async_request import AsyncChosenRequest
from prefixd._exchange_rules import ChooseOptions, NotSentError


class Middleware:
    """Routes the requests of a session, or one request, whatever host their URLs have.

    If there is no engine for a request, it raises `aiohttp.ClientResponseError`.

    Args:
        prefixd: The client that chooses.
        options: Arguments of `choose`, such as `tenant` or `client`.
    """

    def __init__(self, prefixd: AsyncClient, **options: Unpack[ChooseOptions]) -> None:
        self._client = prefixd
        self._options = options

    async def __call__(self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        """Returns the response of an engine."""
        body = await request.body.as_bytes() if request.body else b""
        exchange = _Exchange(request, handler)
        try:
            await exchange.start(self._client, request.url.path, request.headers, body, self._options)
        except NotSentError as error:
            headers = CIMultiDict(error.headers)
            raise aiohttp.ClientResponseError(request.request_info, (), status=error.status, message=str(error), headers=headers) from None
        response, exchange.response = exchange.response, None
        assert response is not None
        response.content = _Content(exchange)
        return response


def chosen_request(response: aiohttp.ClientResponse) -> AsyncChosenRequest:
    """Returns the engine and the prediction of a response that has passed through a `Middleware`."""
    if not isinstance(response.content, _Content):
        raise ValueError("prefixd hasn't routed the request of this response")
    return response.content.exchange.chosen


class _Exchange(AsyncExchange):
    def __init__(self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> None:
        super().__init__()
        self.response: aiohttp.ClientResponse | None = None
        self._request = request
        self._handler = handler
        self._path = request.url.raw_path_qs
        self._headers = request.headers

    async def _send(self, url: str, headers: Mapping[str, str]) -> tuple[int, Mapping[str, str]]:
        request = self._request
        try:
            request.url = request.original_url = URL(url.rstrip("/") + self._path, encoded=True)
            request.update_host(request.url)
            request.headers = self._headers.copy()
            request.headers.update({"host": request.url.host_port_subcomponent or "", **headers})
        except ValueError as error:
            raise aiohttp.InvalidURL(url) from error
        self.response = await self._handler(request)
        self.content = self.response.content
        return self.response.status, self.response.headers

    async def _receive(self) -> bytes:
        return await self.content.readany()

    async def _release(self) -> None:
        if self.response is not None:
            self.response.close()

    def _is_engine_error(self, error: BaseException) -> bool:
        return isinstance(error, aiohttp.ClientError) and not isinstance(error, aiohttp.SocketTimeoutError)


class _NoFlowControl:
    """The protocol of a reader that asks for each chunk. The reader of the connection controls the flow."""

    def pause_reading(self, **_: object) -> None:
        pass

    resume_reading = pause_reading


class _Content(aiohttp.StreamReader):
    """The body of a response, read through its exchange."""

    def __init__(self, exchange: _Exchange) -> None:
        protocol: Any = _NoFlowControl()
        # A response without a body, such as that with the status 204, has no buffer.
        limit = 1 if exchange.content is aiohttp.EMPTY_PAYLOAD else exchange.content.get_read_buffer_limits()[0]
        super().__init__(protocol, limit, loop=asyncio.get_running_loop())
        self.exchange = exchange

    async def _wait(self, func_name: str) -> None:
        """Every method that reads calls this one when the buffer is empty."""
        if chunk := await self.exchange.read():
            self.feed_data(chunk)
        else:
            self.feed_eof()

    def set_exception(self, exc: BaseException, *causes: BaseException) -> None:
        """The response calls this method when it is closed or released."""
        self.exchange.end()
        self.exchange.content.set_exception(exc, *causes)
        super().set_exception(exc, *causes)

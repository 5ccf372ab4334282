"""A request in an adapter, from the choice to the end of its response, for asyncio. `generate.py` makes `_exchange.py` of this file."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping

from prefixd._async_client import AsyncClient
from prefixd._async_request import AsyncChosenRequest
from prefixd._exchange_rules import MAX_ATTEMPTS, ChooseOptions, NotSentError, choose_arguments, is_retried
from prefixd._response import ResponseReader

_LOG = logging.getLogger("prefixd")
_CHOICE = ("engine", "url", "headers", "prompt_tokens", "cached_tokens", "is_exact", "reason")


class AsyncExchange(ABC):
    """Chooses, retries and reports. A subclass does the IO with one HTTP package."""

    chosen: AsyncChosenRequest

    def __init__(self) -> None:
        self._reader: ResponseReader | None = None
        self._first_chunk: bytes | None = None

    async def start(self, client: AsyncClient, path: str, headers: Mapping[str, str], body: bytes, options: ChooseOptions) -> None:
        """Sends the request until an engine serves it. Without success, keeps the last response or raises the last error."""
        body, options = choose_arguments(headers, body, options)
        self.chosen = await client.choose(body, path, **options)
        try:
            for attempt in range(1, MAX_ATTEMPTS + 1):
                if await self._attempt(path, is_last=attempt == MAX_ATTEMPTS or self.chosen.reason == "stored_response"):
                    return
        except BaseException:
            self.chosen.cancel()
            await self._release()
            raise

    async def read(self) -> bytes:
        """Returns the next chunk of the response's body, which is empty at the end."""
        chunk, self._first_chunk = self._first_chunk, None
        if chunk is not None:
            return chunk
        try:
            return self._observe(await self._receive())
        except BaseException as error:
            self.end(is_broken=self._is_engine_error(error))
            raise

    def end(self, *, is_whole: bool = False, is_broken: bool = False) -> None:
        """Reports the end of the response. Only the first call has an effect."""
        reader, self._reader = self._reader, None
        if reader is None:
            return
        # Clients close a stream at its last event, before the end of the body.
        has_ended, error_status = reader.finish()
        is_whole |= has_ended
        self.chosen.set_usage(reader.prompt_tokens, reader.cached_tokens, reader.output_tokens if is_whole else None)
        if error_status or (is_broken and not is_whole):
            self.chosen.fail(error_status)
        elif is_whole:
            self.chosen.complete()
        else:
            self.chosen.cancel()

    async def _attempt(self, path: str, *, is_last: bool) -> bool:
        """Sends the request to the chosen engine. Returns false if another engine has been chosen instead."""
        if not self.chosen.url:
            reason = self.chosen.reason if self.chosen.engine is None else "no_address"
            if await self._retry(0, is_last=is_last):
                return False
            raise NotSentError(reason)
        try:
            # A compressed response would hide its tokens and its usage.
            status, headers = await self._send(self.chosen.url, {"accept-encoding": "identity", **self.chosen.headers})
            # An engine sends the headers before the prefill. Until the body begins, another engine can take over.
            chunk = await self._receive() if status < 400 else None
        except Exception as error:
            await self._release()
            if self._is_engine_error(error) and await self._retry(0, is_last=is_last):
                return False
            raise
        if chunk is not None:
            self._reader = ResponseReader(path, headers)
            self._first_chunk = self._observe(chunk)
        elif await self._retry(status, is_last=is_last or not is_retried(status)):
            await self._release()
            return False
        return True

    async def _retry(self, status: int, *, is_last: bool) -> bool:
        """Reports a failure. Returns true if another engine has been chosen."""
        if is_last:
            self.chosen.fail(status)
            return False
        _LOG.info("the engine %s has failed a request: %s", self.chosen.engine, status or "no response")
        choice = {name: getattr(self.chosen, name) for name in _CHOICE}
        if await self.chosen.retry(status):
            return True
        # The caller gets this engine's response.
        vars(self.chosen).update(choice)
        return False

    def _observe(self, chunk: bytes) -> bytes:
        if not chunk:
            self.end(is_whole=True)
        elif (reader := self._reader) is not None:
            reader.read(chunk)
            self.chosen.response_id = reader.response_id
            if reader.has_first_token:
                self.chosen.first_token()
        return chunk

    @abstractmethod
    async def _send(self, url: str, headers: Mapping[str, str]) -> tuple[int, Mapping[str, str]]:
        """Sends the request to a base URL, with further headers. Returns the status and the headers of the response."""

    @abstractmethod
    async def _receive(self) -> bytes:
        """Returns the next chunk of the latest response, which is empty only at the end."""

    @abstractmethod
    async def _release(self) -> None:
        """Closes the latest response, if there is an open one."""

    @abstractmethod
    def _is_engine_error(self, error: BaseException) -> bool:
        """Returns true if an error counts against the engine. A time limit that the caller has set for the answer doesn't."""

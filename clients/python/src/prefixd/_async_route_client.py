"""The client of POST /v1/route, for asyncio. `generate.py` makes `_route_client.py` of this file."""

import json
import ssl
import time
from collections.abc import Iterable, Mapping
from functools import partial
from types import TracebackType
from typing import Any, Self

from prefixd._config import Token, bearer
from prefixd._health import Kind, NodeHealth
from prefixd._waits import async_run_within
from prefixd.errors import PrefixdError, RefusedError, UnavailableError
from prefixd.results import EngineChoice


class AsyncRouteClient:
    """Asks the nodes which engine should get a request of the OpenAI API. Needs `pip install './clients/python[http]'`.

    Unlike a lookup, the choice takes the load of the engines into account, and the nodes find out the token ids of the messages.

    Args:
        urls: URL of each node's `--route-addr`, like http://10.0.0.1:9004.
        tenant: Tenant of the requests. The default is the `--default-tenant` of the nodes.
        token: Bearer token, or a function that returns the current one.
        tls: For https, if the system's certificates aren't the right ones.
        timeout: Longest duration of a choice in seconds, with all attempts.
    """

    def __init__(
        self,
        urls: str | Iterable[str],
        *,
        tenant: str | None = None,
        token: Token | None = None,
        tls: ssl.SSLContext | None = None,
        timeout: float = 1.0,
    ) -> None:
        import httpx  # noqa: PLC0415

        path = "/v1/route" if tenant is None else f"/t/{tenant}/v1/route"
        self._urls = [
            url.strip().removesuffix("/v1/route").rstrip("/") + path for url in (urls.split(",") if isinstance(urls, str) else urls)
        ]
        if not all(url.startswith(("http://", "https://")) for url in self._urls) or not self._urls:
            raise ValueError(f"invalid URLs {urls!r}: use http://host:port, with the port of --route-addr")
        self._token = token
        self._timeout = timeout
        self._health = NodeHealth(Kind.READ, range(len(self._urls)), 0)
        self._http = httpx.AsyncClient(verify=tls or True, trust_env=False)
        self._failures = (httpx.HTTPError, ValueError, LookupError, TimeoutError)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections."""
        await self._http.aclose()

    async def choose_engine(
        self, request: Mapping[str, Any], *, endpoints: Iterable[str] | None = None, token_ids: bool = False
    ) -> EngineChoice:
        """Returns the engine that should get a request. Never fails because of the nodes: then there is no engine, and `error` says why.

        Args:
            request: Body of a request for a chat or a completion.
            endpoints: If given, the only engines that may be chosen, as host:port. An empty list allows none.
            token_ids: Wait for the token ids of the prompt, and return them.
        """
        headers = {"content-type": "application/json"}
        if token_ids:
            headers["x-prefixd-token-ids"] = "true"
        if endpoints is not None:
            headers["x-prefixd-endpoints"] = ",".join(endpoints)
            if not headers["x-prefixd-endpoints"].strip(", "):
                return EngineChoice(reason="none_allowed")
        try:
            headers |= bearer(self._token)
            body = json.dumps(request).encode()
        except (PrefixdError, TypeError, ValueError) as invalid:
            return EngineChoice(error=RefusedError(f"can't send the request: {invalid}"))
        end = time.monotonic() + self._timeout
        error: PrefixdError | None = None
        order = self._health.order()
        if (probe := self._health.take_probe(time.monotonic())) is not None:
            order.remove(probe)
            order.insert(0, probe)
        for position, node in enumerate(order):
            url, left = self._urls[node], max(end - time.monotonic(), 0.001) / (len(order) - position)
            try:
                # The timeout of httpx limits each read and write, but neither their sum nor a blocking DNS lookup.
                response = await async_run_within(left, partial(self._http.post, url, content=body, headers=headers, timeout=left))
                if response.is_client_error:
                    return EngineChoice(error=RefusedError(f"{url} answered {response.status_code}: {response.text}"))
                choice = EngineChoice.from_answer(response.raise_for_status().json())
            except self._failures as failure:
                self._health.avoid(node, time.monotonic())
                error = UnavailableError(f"{url} gave no answer: {failure!r}")
            else:
                self._health.restore(node)
                return choice
        return EngineChoice(error=error)

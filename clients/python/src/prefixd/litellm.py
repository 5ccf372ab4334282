"""Callback for the LiteLLM proxy: sends each request to the engine that prefixd names. Needs `pip install './clients/python[litellm]'`.

    litellm_settings:
      callbacks: prefixd.litellm.router

Environment variables: PREFIXD_ROUTE_URL has the addresses of --route-addr, like http://n0:9004,http://n1:9004. PREFIXD_TENANT and
PREFIXD_TOKEN_FILE are optional. Without an answer, LiteLLM chooses.
"""

import os
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from litellm.integrations.custom_logger import CustomLogger

from prefixd import AsyncRouteClient

_PROMPT_ARGUMENTS = ("tools", "chat_template_kwargs", "cache_salt")
"""Arguments of a request that change its prompt."""


class PrefixdRouter(CustomLogger):  # type: ignore[misc]
    """Reduces the deployments of a request to the one that should get it."""

    def __init__(self, client: AsyncRouteClient) -> None:
        super().__init__()
        self._client = client

    async def async_filter_deployments(
        self,
        model: str,
        healthy_deployments: list[dict[str, Any]],
        messages: list[Any] | None,
        request_kwargs: dict[str, Any] | None = None,
        parent_otel_span: object = None,
    ) -> list[dict[str, Any]]:
        """Called by LiteLLM before it chooses among the deployments that are left."""
        if len(healthy_deployments) < 2 or not messages:
            return healthy_deployments
        # LiteLLM puts the provider in front of the engine's name of the model.
        name = healthy_deployments[0]["litellm_params"]["model"].split("/", 1)[-1]
        arguments = {key: value for key, value in (request_kwargs or {}).items() if key in _PROMPT_ARGUMENTS}
        request = {"model": name, "messages": messages, **arguments}
        choice = await self._client.choose_engine(request)
        chosen = [deployment for deployment in healthy_deployments if _endpoint(deployment) == choice.endpoint]
        return chosen or healthy_deployments


def _endpoint(deployment: dict[str, Any]) -> str:
    return urlsplit(deployment["litellm_params"].get("api_base") or "").netloc


_token_file = os.environ.get("PREFIXD_TOKEN_FILE")
router = PrefixdRouter(
    AsyncRouteClient(
        os.environ.get("PREFIXD_ROUTE_URL", "http://127.0.0.1:19004"),
        tenant=os.environ.get("PREFIXD_TENANT"),
        token=Path(_token_file).read_text if _token_file else None,
    )
)

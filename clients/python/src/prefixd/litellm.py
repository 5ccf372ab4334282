"""Callback for the LiteLLM proxy: sends each request to the engine that prefixd chooses. Needs `pip install './clients/python[litellm]'`.

    litellm_settings:
      callbacks: prefixd.litellm.router

LiteLLM picks a deployment and builds the request. If that deployment stands for engines, the callback gives LiteLLM an HTTP client with
`AsyncTransport`, which sees the final body and the whole response. docs/use-litellm-or-ray.md describes the settings.
"""

import functools
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import httpx
import openai
from litellm.integrations.custom_logger import CustomLogger
from litellm.llms.custom_httpx.http_handler import AsyncHTTPHandler, get_default_headers
from litellm.utils import with_named_credential

from prefixd import AsyncClient, AsyncTransport, ChooseOptions
from prefixd._config import MAX_WAIT
from prefixd._deployments import Match, Matcher, endpoint

_LOG = logging.getLogger("prefixd")

_GENERATING_CALLS = ("acompletion", "atext_completion", "aresponses", "anthropic_messages")
_STORED_RESPONSE_CALLS = ("aget_responses", "adelete_responses", "acancel_responses", "alist_input_items")
_OWN_PARAMETERS = frozenset(
    "api_base api_key litellm_credential_name weight rpm tpm max_parallel_requests timeout stream_timeout num_retries max_retries".split()  # noqa: SIM905
)
"""Deployments that differ only in these parameters get the same request from LiteLLM, and pass the same filters of tags and order."""
_KEY_HEADERS = ("authorization", "x-api-key", "api-key")
_SETTINGS = frozenset(("engines", "tenant", "token_file"))
_MAX_WARNINGS = 1024

Deployment = Mapping[str, Any]

# LiteLLM calls the hooks of an attempt in one task, but passes only the last hook the arguments that it then uses.
_candidates: ContextVar[Sequence[Deployment]] = ContextVar("prefixd_candidates", default=())
_picked: ContextVar[tuple[Deployment, Sequence[Deployment]] | None] = ContextVar("prefixd_picked", default=None)


class PrefixdRouter(CustomLogger):  # type: ignore[misc]
    """Routes the requests of the deployments that stand for engines."""

    def __init__(self) -> None:
        super().__init__()
        ca = os.environ.get("PREFIXD_CLIENT_TLS_CA")
        self._new_client = functools.partial(
            AsyncClient,
            os.environ.get("PREFIXD_SERVER", "127.0.0.1:9090"),
            credentials=grpc.ssl_channel_credentials(Path(ca).read_bytes()) if ca else None,
            max_wait=float(os.environ.get("PREFIXD_MAX_WAIT") or MAX_WAIT),
        )
        self._defaults = {"tenant": os.environ.get("PREFIXD_TENANT", "default"), "token_file": os.environ.get("PREFIXD_TOKEN_FILE")}
        self._matchers: dict[tuple[str, str | None], Matcher] = {}
        self._warned_models: set[str] = set()
        # An invalid address stops LiteLLM at its start.
        self._matcher({})

    async def async_filter_deployments(
        self, model: str, healthy_deployments: list[Deployment], *_: object, **__: object
    ) -> list[Deployment]:
        """Called with the deployments among which LiteLLM picks, also for each retry."""
        _candidates.set(healthy_deployments)
        return healthy_deployments

    async def async_pre_call_check(self, deployment: Deployment, parent_otel_span: object) -> None:
        """Called with the picked deployment. If the request has named it, there were no other candidates."""
        _picked.set((deployment, _candidates.get()))
        _candidates.set(())

    async def async_pre_call_deployment_hook(self, kwargs: dict[str, Any], call_type: Any) -> dict[str, Any] | None:
        """Called before LiteLLM builds the request, and again if it translates the request to another API."""
        call = getattr(call_type, "value", None)
        if call not in (*_GENERATING_CALLS, *_STORED_RESPONSE_CALLS) or (state := _picked.get()) is None or kwargs.get("client"):
            return None
        (picked, candidates), info = state, kwargs.get("model_info") or {}
        if picked.get("model_info", {}).get("id", "") not in (info.get("id"), info.get("original_model_id")):
            # The task makes a further call without LiteLLM's router.
            return None
        settings = _settings(picked)
        if not _endpoint(picked) or _endpoint(picked) != endpoint(kwargs.get("api_base") or ""):
            return None
        if call in _STORED_RESPONSE_CALLS or kwargs.get("previous_response_id"):
            # The id of a response names the deployment that LiteLLM had picked, but the engine of another one may store it.
            candidates = _whole_group(picked) or candidates
        matcher = self._matcher(settings)
        fleet = _Fleet(picked) if settings.get("engines") == "all" else await self._listed_fleet(matcher, picked, candidates)
        if fleet is None:
            return None
        options = ChooseOptions(engines=fleet.engines, log_id=kwargs.get("litellm_call_id") or "")
        if call in _STORED_RESPONSE_CALLS:
            options["model"] = _model_name(picked)
        transport = _DeploymentTransport(matcher.client, fleet, options, _connections(kwargs.get("ssl_verify")).client)
        return {**kwargs, "client": _HttpClient(transport, kwargs["api_base"])}

    async def async_close_proxy(self) -> None:
        """Called when the proxy stops. Sends the last reports."""
        for matcher in self._matchers.values():
            await matcher.client.close()

    def _matcher(self, settings: Mapping[str, Any]) -> Matcher:
        tenant, token_file = (settings.get(name, default) for name, default in self._defaults.items())
        if (tenant, token_file) not in self._matchers:
            client = self._new_client(tenant=tenant, token=Path(token_file).read_text if token_file else None)
            self._matchers[tenant, token_file] = Matcher(client)
        return self._matchers[tenant, token_file]

    async def _listed_fleet(self, matcher: Matcher, picked: Deployment, candidates: Sequence[Deployment]) -> "_Fleet | None":
        """Returns the engines of the deployments that can replace the picked one; None if that one doesn't stand for an engine."""
        shape, model = _shape(picked), _model_name(picked)
        alike = {_endpoint(each): each for each in (*candidates, picked) if _endpoint(each) and _shape(each) == shape}
        match = await matcher.match(model, list(alike))
        known = set(match.engines.values())
        # An engine may lack its sidecar. A provider that serves the same model has a key of its own, which may be in the environment.
        keys = {_api_key(alike[name]) for name in known} - {None}
        further = [name for name in alike if name not in known and _api_key(alike[name]) in keys]
        if len(known) < len(alike) and model not in self._warned_models and len(self._warned_models) < _MAX_WARNINGS:
            self._warned_models.add(model)
            _LOG.warning(
                "prefixd knows no engine of the model %r at %s. Unless that is a provider, compare with `prefixd ctl replicas`, "
                "or set `prefixd: {engines: all}` in the deployment's model_info",
                model,
                ", ".join(sorted(alike.keys() - known)),
            )
        if _endpoint(picked) not in (*known, *further):
            return None
        return _Fleet(picked, [*match.engines, *(_root(alike[name]) for name in further)], match, alike)


@dataclass(frozen=True, slots=True)
class _Fleet:
    """The engines that may serve a request of a deployment."""

    picked: Deployment
    engines: list[str] | None = None
    """Their URLs; None for all engines of the model."""
    match: Match | None = None
    deployments: Mapping[str, Deployment] | None = None
    """By endpoint."""

    def place(self, url: httpx.URL, path: str) -> tuple[Deployment, httpx.URL]:
        """Returns the deployment of the engine at a URL, and the URL at which LiteLLM reaches it."""
        if self.match is None or self.deployments is None:
            return self.picked, url
        name = self.match.endpoints.get(endpoint(f"{url.scheme}://{url.netloc.decode()}"), _endpoint(self.picked))
        deployment = self.deployments[name]
        # Certificates and the settings of HTTP proxies have the deployment's name for the engine.
        return deployment, url if name in self.match.services else httpx.URL(_root(deployment) + path)


class _DeploymentTransport(httpx.AsyncBaseTransport):
    """Routes a request that LiteLLM has addressed to a deployment. Without an engine, the request goes to that deployment."""

    def __init__(self, prefixd: AsyncClient, fleet: _Fleet, options: ChooseOptions, connections: httpx.AsyncClient) -> None:
        self._prefixd = prefixd
        self._fleet = fleet
        self._options = options
        self._connections = connections

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        await request.aread()
        url, picked = request.url, self._fleet.picked
        path = url.raw_path.decode().removeprefix(httpx.URL(_root(picked)).raw_path.decode().rstrip("/"))

        async def send(routed: httpx.Request) -> httpx.Response:
            return await self._send(routed, *self._fleet.place(routed.url, path))

        relative = httpx.Request(request.method, f"http://prefixd{path}", headers=request.headers, content=request.content)
        relative.extensions = request.extensions
        adapter = AsyncTransport(self._prefixd, httpx.MockTransport(send), **self._options)
        response: httpx.Response = await adapter.handle_async_request(relative)
        chosen = response.extensions.get("prefixd")
        if chosen is None:
            return await self._send(request, picked, url)
        prediction = {"engine": chosen.engine or "", "reason": chosen.reason, "cached-tokens": str(chosen.cached_tokens)}
        response.headers.update({f"x-prefixd-{name}": value for name, value in prediction.items() if value.isascii()})
        return response

    async def _send(self, request: httpx.Request, deployment: Deployment, url: httpx.URL) -> httpx.Response:
        """Sends a request with only the deployment's own key. LiteLLM may have added another one, such as OPENAI_API_KEY."""
        headers = httpx.Headers(
            [(name, value) for name, value in request.headers.raw if name.decode().lower() not in ("host", *_KEY_HEADERS)]
        )
        if key := _api_key(deployment):
            headers["authorization"] = f"Bearer {key}"
            headers.update({name: key for name in _KEY_HEADERS[1:] if name in request.headers})
        for parameter in ("headers", "extra_headers"):
            configured = deployment["litellm_params"].get(parameter) or {}
            headers.update({name: value for name, value in configured.items() if name.lower() in _KEY_HEADERS})
        own = httpx.Request(request.method, url, headers=headers, content=request.content, extensions=request.extensions)
        return await self._connections.send(own, stream=True, follow_redirects=False)


class _HttpClient(AsyncHTTPHandler):  # type: ignore[misc]
    """The argument `client` of LiteLLM's calls. Depending on provider and API, LiteLLM uses it as its own class or as OpenAI's client."""

    def __init__(self, transport: _DeploymentTransport, api_base: str) -> None:
        client = httpx.AsyncClient(transport=transport, headers=get_default_headers(), timeout=600, trust_env=False)
        super().__init__(client=client, timeout=600)
        self._api_base = api_base

    @functools.cached_property
    def _sdk(self) -> openai.AsyncOpenAI:
        # The transport sets the key, and retries.
        return openai.AsyncOpenAI(base_url=self._api_base, api_key="none", http_client=self.client, max_retries=0)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_api_base" not in vars(self):
            raise AttributeError(name)
        return getattr(self._sdk, name)

    async def post(self, *arguments: Any, **keywords: Any) -> Any:
        """Both classes have this method."""
        post = self._sdk.post if "cast_to" in keywords else super().post
        return await post(*arguments, **keywords)


@functools.lru_cache(maxsize=64)
def _connections(ssl_verify: bool | str | None) -> Any:
    """Returns shared connections with LiteLLM's settings for TLS and HTTP proxies."""
    # vLLM closes an idle connection after 5 s.
    return AsyncHTTPHandler(ssl_verify=ssl_verify, keepalive_timeout=2)


def _settings(deployment: Deployment) -> Mapping[str, Any]:
    """Returns the deployment's settings for prefixd. Invalid ones fail the request, which could otherwise reach a provider."""
    settings = deployment["model_info"].get("prefixd") or {}
    is_valid = isinstance(settings, Mapping) and settings.keys() <= _SETTINGS and all(isinstance(value, str) for value in settings.values())
    if not is_valid or settings.get("engines", "listed") not in ("all", "listed") or (settings and not _endpoint(deployment)):
        raise ValueError("model_info.prefixd takes `engines: all`, `tenant` and `token_file`, and the deployment needs an api_base")
    return settings


def _whole_group(deployment: Deployment) -> Sequence[Deployment]:
    """Returns all deployments of the proxy that have the same model_name."""
    proxy_router = getattr(sys.modules.get("litellm.proxy.proxy_server"), "llm_router", None)
    return (proxy_router.registry().deployments(deployment["model_name"]) or ()) if proxy_router else ()


def _shape(deployment: Deployment) -> tuple[object, ...]:
    """Returns what two deployments must have in common, so that the engine of one can serve the request of the other."""
    parameters, info = deployment["litellm_params"], deployment["model_info"]
    shared = {name: value for name, value in parameters.items() if name not in _OWN_PARAMETERS}
    return shared, *(info.get(name) for name in ("prefixd", "team_id", "access_groups"))


def _api_key(deployment: Deployment) -> str | None:
    """Returns the deployment's own key; None if LiteLLM would take that of a provider from the environment."""
    parameters = with_named_credential(deployment["litellm_params"])
    is_vllm = "hosted_vllm" in (parameters["model"].partition("/")[0], parameters.get("custom_llm_provider"))
    return parameters.get("api_key") or (os.environ.get("HOSTED_VLLM_API_KEY", "") if is_vllm else None)


def _root(deployment: Deployment) -> str:
    """Returns the URL to which the paths of the APIs are added, such as /v1/responses."""
    api_base: str = deployment["litellm_params"]["api_base"]
    return api_base.rstrip("/").removesuffix("/chat/completions").removesuffix("/messages").removesuffix("/v1")


def _endpoint(deployment: Deployment) -> str:
    return endpoint(deployment["litellm_params"].get("api_base") or "")


def _model_name(deployment: Deployment) -> str:
    """Returns the engine's name of the model. LiteLLM puts the provider in front of it, unless another parameter has the provider."""
    model: str = deployment["litellm_params"]["model"]
    if provider := deployment["litellm_params"].get("custom_llm_provider"):
        return model.removeprefix(f"{provider}/")
    return model.split("/", 1)[-1]


router = PrefixdRouter()

"""Callback for the LiteLLM proxy: sends each request to the engine that prefixd chooses. Needs `pip install './clients/python[litellm]'`.

    litellm_settings:
      callbacks: prefixd.litellm.router

Environment variables: PREFIXD_SERVER has the gRPC addresses of the nodes, like n0:9090,n1:9090. PREFIXD_TENANT, PREFIXD_TOKEN_FILE and
PREFIXD_CLIENT_TLS_CA are optional. While no node answers, the callback chooses among the last known engines.
"""

import asyncio
import json
import logging
import math
import os
from collections.abc import AsyncIterable, AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import grpc
from litellm.integrations.custom_logger import CustomLogger

from prefixd import AsyncChosenRequest, AsyncClient
from prefixd._deployments import Matcher, endpoint

_LOG = logging.getLogger("prefixd")

_FIELDS = frozenset(
    """
    input instructions prompt system documents tools tool_choice response_format text output_config reasoning reasoning_effort thinking
    chat_template chat_template_kwargs add_generation_prompt continue_final_message add_special_tokens mm_processor_kwargs media_io_kwargs
    truncation truncation_side truncate_prompt_tokens cache_salt prompt_logprobs stream n max_tokens max_completion_tokens max_output_tokens
    """.split()  # noqa: SIM905
)
"""Arguments that shape the prompt or the load. Among the others are LiteLLM's own objects and keys."""

_PATHS = {
    "acompletion": "/v1/chat/completions",
    "atext_completion": "/v1/completions",
    "aresponses": "/v1/responses",
    "anthropic_messages": "/v1/messages",
}
"""The API of each of LiteLLM's call types."""

_EVENTS_BEFORE_PREFILL = ("response.created", "response.in_progress")

_MAX_WARNINGS = 1024

_MAX_UNOBSERVED_S = 600.0
"""A request ends after this time unless its stream is being relayed, because LiteLLM may drop it without calling a hook."""

Deployment = dict[str, Any]


class _Call:
    """A request in flight. It ends at the latest with the task that sends it, or for a stream after `_MAX_UNOBSERVED_S`."""

    def __init__(self, calls: dict[str, _Call], call_id: str, request: AsyncChosenRequest, is_stream: bool) -> None:
        self.request = request
        self._calls = calls
        self._call_id = call_id
        self._is_stream = is_stream
        self.timer = asyncio.get_running_loop().call_later(_MAX_UNOBSERVED_S, self.end)
        self._task = asyncio.current_task()
        if self._task is not None:
            self._task.add_done_callback(self._on_task_done)
        if call_id in calls:
            calls[call_id].end()
        calls[call_id] = self

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        if task.cancelled() or task.exception() is not None:
            self.end()
        elif not self._is_stream:
            self.request.complete()
            self.end()

    def end(self) -> None:
        """Forgets the request, and cancels it unless its end has been reported."""
        self.request.cancel()
        self.timer.cancel()
        if self._task is not None:
            self._task.remove_done_callback(self._on_task_done)
        if self._calls.get(self._call_id) is self:
            del self._calls[self._call_id]


class PrefixdRouter(CustomLogger):  # type: ignore[misc]
    """Reduces the deployments of a request to the one that should get it, and reports the request's progress."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__()
        self._client = client
        self._matcher = Matcher(client)
        self._calls: dict[str, _Call] = {}
        self._warned_models: set[str] = set()

    async def async_filter_deployments(
        self,
        model: str,
        healthy_deployments: list[Deployment],
        messages: list[Any] | None,
        request_kwargs: dict[str, Any] | None = None,
        parent_otel_span: object = None,
    ) -> list[Deployment]:
        """Called by LiteLLM before it chooses among the deployments that are left, also for each retry."""
        arguments = request_kwargs if request_kwargs is not None else {}
        candidates = _candidates(healthy_deployments, arguments)
        path = _path(messages, arguments)
        if not candidates or path is None:
            return healthy_deployments
        settings = candidates[0]["litellm_params"]
        name = _model_name(settings)
        match = await self._matcher.match(name, [_endpoint(deployment) for deployment in candidates])
        # The nodes take an unknown name for a further engine, so each deployment has one name. Without any match, the
        # deployments may be a provider's, and only the nodes' own --engines can show that they aren't.
        engines = [*match.registered, *match.unregistered] if match.registered else None
        request = await self._client.choose(_body(path, messages, {**settings, **arguments}), path, model=name, engines=engines)

        chosen = match.endpoints.get(endpoint(request.url))
        if chosen is None or (request.reason == "fallback" and not match.registered):
            request.cancel()
            if request.error is None and not match.registered:
                self._warn(name, match.unregistered, "so LiteLLM chooses without prefixd")
            return healthy_deployments
        if match.registered and match.unregistered:
            self._warn(name, match.unregistered, "so it doesn't know their caches")
        if request.headers:
            arguments["extra_headers"] = {**(arguments.get("extra_headers") or settings.get("extra_headers") or {}), **request.headers}
        if call_id := arguments.get("litellm_call_id"):
            _Call(self._calls, call_id, request, bool(arguments.get("stream")))
        else:
            request.cancel()
        return [deployment for deployment in candidates if _endpoint(deployment) == chosen]

    async def async_post_call_streaming_iterator_hook(
        self, user_api_key_dict: object, response: AsyncIterable[Any], request_data: Mapping[str, Any]
    ) -> AsyncIterator[Any]:
        """Called by LiteLLM's proxy to relay a stream."""
        call_id = request_data.get("litellm_call_id", "")
        call = self._calls.get(call_id)
        try:
            async for chunk in response:
                # If the stream breaks, LiteLLM may continue it on another deployment.
                if call := self._calls.get(call_id):
                    call.timer.cancel()
                    if getattr(chunk, "type", None) not in _EVENTS_BEFORE_PREFILL:
                        call.request.first_token()
                yield chunk
            if call is not None:
                call.request.complete()
        except Exception as error:
            if call is not None:
                call.request.fail(_status(error))
            raise
        finally:
            if call is not None:
                call.end()

    async def async_post_call_failure_deployment_hook(
        self, request_data: Mapping[str, Any], exception: Exception, call_type: object, fallback_depth: int | None = None
    ) -> None:
        """Called by LiteLLM after each failed attempt."""
        if call := self._calls.get(request_data.get("litellm_call_id", "")):
            call.request.fail(_status(exception))
            call.end()

    async def async_log_success_event(self, kwargs: Mapping[str, Any], response_obj: object, start_time: object, end_time: object) -> None:
        """Called by LiteLLM after a whole response. Outside the proxy, no other hook reports the end of a stream."""
        if call := self._calls.get(kwargs.get("litellm_call_id", "")):
            call.request.complete()
            call.end()

    def _warn(self, model: str, endpoints: list[str], consequence: str) -> None:
        if model not in self._warned_models and len(self._warned_models) < _MAX_WARNINGS:
            self._warned_models.add(model)
            _LOG.warning(
                "prefixd knows no engine of the model %r at the deployments %s, %s: compare with `prefixd ctl replicas`",
                model,
                ", ".join(endpoints),
                consequence,
            )


def _candidates(deployments: list[Deployment], arguments: Mapping[str, Any]) -> list[Deployment]:
    """Returns the deployments among which prefixd chooses. LiteLLM's later filters must accept each, or the request would fail."""
    has_other_tags = any(each["litellm_params"].get("tags") != deployments[0]["litellm_params"].get("tags") for each in deployments)
    # LiteLLM replaces the ids of responses with its own, which name the deployment.
    if has_other_tags or arguments.get("_target_order") is not None or arguments.get("previous_response_id"):
        return []
    tried = {*(arguments.get("_excluded_deployment_ids") or ()), *(arguments.get("_retry_skipped_deployment_ids") or ())}
    left = [each for each in deployments if each.get("model_info", {}).get("id") not in tried]
    first_order = min(map(_order, left), default=0)
    left = [each for each in left if _order(each) == first_order and _endpoint(each)]
    return [each for each in left if _model_name(each["litellm_params"]) == _model_name(left[0]["litellm_params"])]


def _order(deployment: Deployment) -> float:
    order = deployment["litellm_params"].get("order")
    return order if isinstance(order, int) else math.inf


def _endpoint(deployment: Deployment) -> str:
    return endpoint(deployment["litellm_params"].get("api_base") or "")


def _model_name(settings: Mapping[str, Any]) -> str:
    """Returns the engine's name of the model. LiteLLM puts the provider in front of it, unless another setting has the provider."""
    model: str = settings["model"]
    if provider := settings.get("custom_llm_provider"):
        return model.removeprefix(f"{provider}/")
    return model.split("/", 1)[-1]


def _path(messages: list[Any] | None, arguments: Mapping[str, Any]) -> str | None:
    """Returns the path of the request's API; None if the request has no prompt that an engine caches."""
    if call_type := getattr(arguments.get("litellm_logging_obj"), "call_type", None):
        return _PATHS.get(call_type)
    if messages:
        return "/v1/messages" if "system" in arguments else "/v1/chat/completions"
    return "/v1/responses" if "input" in arguments else None


def _body(path: str, messages: list[Any] | None, arguments: Mapping[str, Any]) -> str:
    """Rebuilds the client's request from the arguments of LiteLLM's call."""
    extra = arguments.get("extra_body")
    fields = {**arguments, **extra} if isinstance(extra, dict) else arguments
    body = {name: value for name, value in fields.items() if name in _FIELDS and value is not None}
    if path == "/v1/completions" and messages:
        # LiteLLM passes the prompt as a message.
        body.setdefault("prompt", messages[0].get("content"))
    elif path != "/v1/responses":
        body["messages"] = messages or arguments.get("messages")
    return json.dumps(body, default=lambda value: value.model_dump(exclude_none=True) if hasattr(value, "model_dump") else None)


def _status(error: Exception) -> int:
    status = getattr(error, "status_code", 0)
    return status if isinstance(status, int) and 0 <= status < 600 else 0


_token_file = os.environ.get("PREFIXD_TOKEN_FILE")
_tls_ca = os.environ.get("PREFIXD_CLIENT_TLS_CA")
router = PrefixdRouter(
    AsyncClient(
        os.environ.get("PREFIXD_SERVER", "127.0.0.1:9090"),
        tenant=os.environ.get("PREFIXD_TENANT", "default"),
        token=Path(_token_file).read_text if _token_file else None,
        credentials=grpc.ssl_channel_credentials(Path(_tls_ca).read_bytes()) if _tls_ca else None,
    )
)

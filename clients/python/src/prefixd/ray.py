"""Request router for Ray Serve: sends each request to the replica that prefixd chooses.

Needs `pip install './clients/python[ray]'`.

    @serve.deployment(
        request_router_config=RequestRouterConfig(
            request_router_class="prefixd.ray.PrefixdRequestRouter",
            request_router_kwargs={"servers": "n0:9090,n1:9090", "model": "llama"},
        )
    )

The engine of a replica must be reported as `serve.get_replica_context().replica_id.unique_id`. It needs no address.
"""

import asyncio
import functools
import json
from typing import Any

from ray.serve.request_router import PendingRequest, ReplicaID, RequestRouter, RunningReplica

from prefixd import AsyncChosenRequest, AsyncClient

_MAX_REQUEST_S = 600.0
"""A request no longer counts as load after this time, because Ray doesn't report the end of one that its caller never sends."""


class PrefixdRequestRouter(RequestRouter):  # type: ignore[misc]
    """Asks prefixd about each request. Override `read_body` if prompts are somewhere else than in the first argument."""

    def initialize_state(self, *, servers: str, model: str, lookup_timeout: float = 0.5, **settings: Any) -> None:
        """Called by Ray with `request_router_kwargs`.

        Args:
            servers: gRPC addresses of all nodes, separated by commas.
            model: Model, as the engines are reported.
            lookup_timeout: Longest duration of a choice in seconds.
            **settings: Other settings of `AsyncClient`.
        """
        self.client = AsyncClient(servers, lookup_timeout=lookup_timeout, **settings)
        self.model = model
        self._requests: dict[str, tuple[AsyncChosenRequest, asyncio.TimerHandle]] = {}

    def read_body(self, request: PendingRequest) -> dict[str, Any]:
        """Returns the request in the format of the OpenAI API. Its first argument is such a request, messages, a text or token ids."""
        argument: Any = request.args[0] if request.args else next(iter(request.kwargs.values()), None)
        if isinstance(argument, str):
            return {"messages": [{"role": "user", "content": argument}]}
        if isinstance(argument, list):
            return {"messages" if argument and isinstance(argument[0], dict) else "prompt": argument}
        if isinstance(argument, dict):
            return argument
        if hasattr(argument, "model_dump"):
            return dict(argument.model_dump(exclude_unset=True))
        return {name: getattr(argument, name) for name in ("messages", "tools", "prompt") if getattr(argument, name, None)}

    async def choose_replicas(
        self, candidate_replicas: list[RunningReplica], pending_request: PendingRequest | None = None
    ) -> list[list[RunningReplica]]:
        """Returns groups of replicas, the best first. Called by Ray, again if all of them are full."""
        if pending_request is None:
            return [candidate_replicas]
        # If all replicas are full, Ray waits longer and longer between calls of this method.
        pending_request.routing_context.should_backoff = True
        request_id = pending_request.metadata.internal_request_id
        self._end(request_id)
        available = {replica.replica_id.unique_id: replica for replica in self.select_available_replicas(candidate_replicas)}
        if not available:
            return [candidate_replicas]

        body, path = _encode(self.read_body(pending_request))
        model = pending_request.metadata.multiplexed_model_id or self.model
        # Ray routes only a few requests at a time, so a waiting request would hold back those that have room.
        request = await self.client.choose(body, path, model=model, engines=available, max_wait=0)
        chosen = available.get(request.engine)
        if chosen is None:
            request.cancel()
            return [candidate_replicas]
        self._requests[request_id] = (request, asyncio.get_running_loop().call_later(_MAX_REQUEST_S, self._end, request_id))
        pending_request.future.add_done_callback(functools.partial(self._on_assigned, request_id, request))
        # Ray turns to the second group only if the chosen replica is full or doesn't answer.
        return [[chosen], [replica for replica in candidate_replicas if replica is not chosen]]

    def on_request_routed(self, pending_request: PendingRequest, replica_id: ReplicaID, result: object) -> None:
        """Called by Ray. Without a result, the caller sends the request itself, and Ray won't report its end."""
        if result is None:
            self._end(pending_request.metadata.internal_request_id)

    def on_request_completed(self, replica_id: ReplicaID, internal_request_id: str) -> None:
        """Called by Ray at the end of each attempt."""
        request, _ = self._requests.get(internal_request_id, (None, None))
        if request is not None and request.engine == replica_id.unique_id:
            request.complete()
            self._end(internal_request_id)

    def _on_assigned(self, request_id: str, request: AsyncChosenRequest, replica: asyncio.Future[RunningReplica]) -> None:
        """Cancels a choice if the caller has given up, or if Ray has taken another replica."""
        is_used = not replica.cancelled() and replica.exception() is None and replica.result().replica_id.unique_id == request.engine
        if not is_used and request_id in self._requests and self._requests[request_id][0] is request:
            self._end(request_id)

    def _end(self, request_id: str) -> None:
        """Forgets a request, and cancels it unless its end has been reported."""
        if request_id in self._requests:
            request, timer = self._requests.pop(request_id)
            request.cancel()
            timer.cancel()


def _encode(fields: dict[str, Any]) -> tuple[str, str]:
    """Returns the body and the path of a request."""
    # A router sees no first token, so to prefixd no response is a stream.
    fields = {name: value for name, value in fields.items() if name not in ("stream", "stream_options")}
    if "messages" in fields:
        path = "/v1/messages" if "system" in fields else "/v1/chat/completions"
    else:
        path = "/v1/responses" if "input" in fields else "/v1/completions"
    try:
        return json.dumps(fields, skipkeys=True, default=lambda _: None), path
    except (ValueError, RecursionError):
        # An exception would make Ray keep the request for ever.
        return "{}", path

"""Request router for Ray Serve: sends each request to a replica that has the beginning of its prompt.

Needs `pip install './clients/python[ray]'`.

    @serve.deployment(
        request_router_config=RequestRouterConfig(
            request_router_class="prefixd.ray.PrefixdRequestRouter",
            request_router_kwargs={"servers": "n0:9090,n1:9090", "model": "llama"},
        )
    )

The engine of a replica must be reported as `serve.get_replica_context().replica_id.unique_id`. If no replica has the prompt, or if it is
much busier than others, the less busy of two random replicas gets the request.
"""

import random
from typing import Any

from ray.serve.request_router import PendingRequest, RequestRouter, RunningReplica

from prefixd import AsyncClient, Route


class PrefixdRequestRouter(RequestRouter):  # type: ignore[misc]
    """Asks prefixd about each request. Override `look_up` if prompts are somewhere else than in the first argument."""

    def initialize_state(self, *, servers: str, model: str, max_imbalance: int = 8, lookup_timeout: float = 0.2, **settings: Any) -> None:
        """Called by Ray with `request_router_kwargs`.

        Args:
            servers: gRPC addresses of all nodes, separated by commas.
            model: Model, as the engines are reported.
            max_imbalance: Requests that a replica with the prompt may have more than the least busy one.
            lookup_timeout: Longest duration of a lookup in seconds.
            **settings: Other settings of `AsyncClient`.
        """
        self.client = AsyncClient(servers, lookup_timeout=lookup_timeout, **settings)
        self.model = model
        self.max_imbalance = max_imbalance

    async def look_up(self, request: PendingRequest) -> Route | None:
        """Looks up the prompt of a request: its first argument, or the `prompt` of that. It can be a text or token ids."""
        body = request.args[0] if request.args else next(iter(request.kwargs.values()), None)
        prompt = body.get("prompt") if isinstance(body, dict) else getattr(body, "prompt", body)
        adapter = request.metadata.multiplexed_model_id
        if isinstance(prompt, str):
            return await self.client.lookup_route(self.model, prompt_text=prompt, adapter=adapter)
        if isinstance(prompt, list):
            return await self.client.lookup_route(self.model, prompt, adapter=adapter)
        return None

    async def choose_replicas(
        self, candidate_replicas: list[RunningReplica], pending_request: PendingRequest | None = None
    ) -> list[list[RunningReplica]]:
        """Returns groups of replicas, the best first. Called by Ray, again if all of them are busy."""
        if pending_request is None:
            return [_two_of(candidate_replicas)]
        # If all replicas are busy, Ray waits longer and longer between calls of this method.
        pending_request.routing_context.should_backoff = True
        route = await self.look_up(pending_request)
        scores = route.replicas if route and route.reason == "PREFIX_MATCH" else ()
        candidates = {replica.replica_id.unique_id: replica for replica in candidate_replicas}
        limit = min(map(self._queue_length, candidate_replicas)) + self.max_imbalance
        hints = [candidates[score.replica_id] for score in scores if score.replica_id in candidates]
        return [*([hint] for hint in hints if self._queue_length(hint) <= limit), _two_of(candidate_replicas)]

    def _queue_length(self, replica: RunningReplica) -> int:
        """Returns the number of requests that the replica had when it was last asked; 0 if that is unknown."""
        return self._replica_queue_len_cache.get(replica.replica_id) or 0


def _two_of(replicas: list[RunningReplica]) -> list[RunningReplica]:
    return random.sample(replicas, min(2, len(replicas)))

"""The client for asyncio. `generate.py` makes `_client.py` of this file."""

import dataclasses
import json
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from types import TracebackType
from typing import Self

import grpc
from google.protobuf.message import Message

from prefixd import _forks, _messages, _token_ids
from prefixd._async_request import AsyncChosenRequest
from prefixd._async_streams import AsyncEventSubscription, AsyncMetricSubscription, AsyncSubscription
from prefixd._awaitable import awaitable_context
from prefixd._choices import Choices
from prefixd._cluster import AsyncCluster
from prefixd._config import MAX_WAIT, Config, Token, parse_servers
from prefixd._progress import AsyncProgress
from prefixd._proto import gateway_pb2 as gateway_pb
from prefixd._proto import inferencecache_pb2 as pb
from prefixd._reporter import AsyncEngineReporter
from prefixd._waits import WaitCallback
from prefixd.errors import PrefixdError, RefusedError
from prefixd.results import CacheEvent, CacheState, CacheTier, Engine, EventType, Media, Metric, Position, Role, Route

_LOG = logging.getLogger("prefixd")
_REPEAT_LOG_S = 60.0


class AsyncClient:
    """Client of a cluster for asyncio.

    Each call goes to one node and, if that node fails, is silent or is stale, to the next one. The first call connects.

    Args:
        servers: gRPC addresses of all nodes, as host:port. Each address of a name is a node.
        tenant: Tenant of all calls that name no other.
        hash_scheme: Name of the method that computes the hashes. It must be the one that the engines' sidecars report.
        token: Bearer token, or a function that returns the current one.
        credentials: For TLS, for instance `grpc.ssl_channel_credentials()`. The default is a connection without TLS.
        lookup_timeout: Longest duration of a lookup or of a choice in seconds, with all attempts.
        timeout: Longest duration of another read.
        write_timeout: Longest duration of a report.
        max_wait: Longest time for which a request of `choose` waits in the queue; 0 turns waiting off. The default is below
            the minute after which load balancers commonly close a silent connection.
    """

    def __init__(
        self,
        servers: str | Iterable[str] = "127.0.0.1:9090",
        *,
        tenant: str = "default",
        hash_scheme: str = "vllm",
        token: Token | None = None,
        credentials: grpc.ChannelCredentials | None = None,
        lookup_timeout: float = 0.5,
        timeout: float = 2.0,
        write_timeout: float = 15.0,
        max_wait: float = MAX_WAIT,
    ) -> None:
        addresses = parse_servers(servers)
        self._config = Config(addresses, tenant, hash_scheme, token, credentials, lookup_timeout, timeout, write_timeout, max_wait)
        self._cluster = AsyncCluster(self._config)
        self._choices = Choices()
        self._progress = AsyncProgress(self._cluster)
        self._logged = -_REPEAT_LOG_S
        _forks.watch(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends the open requests of `choose`, and closes all connections."""
        await self._progress.close()
        await self._cluster.close()

    @awaitable_context
    async def choose(
        self,
        body: bytes | str | Mapping[str, object] = b"",
        path: str = "",
        *,
        token_ids: Sequence[int] = (),
        model: str = "",
        cache_salt: str = "",
        engines: Iterable[str] | None = None,
        exclude: Iterable[str] = (),
        pool: str = "",
        tenant: str | None = None,
        max_wait: float | None = None,
        on_wait: WaitCallback | None = None,
        client: str = "",
        weight: int = 1,
        priority: int = 0,
        session: str = "",
        log_id: str = "",
        traceparent: str = "",
    ) -> AsyncChosenRequest:
        """Chooses the engine for a request, by the engines' caches and the load of all gateways. Use it in a `with` statement.

        It never fails because of the cluster or of the prompt. If the nodes can't choose within `lookup_timeout`, the client
        chooses among the last known engines of the model, or else among `engines`. If they rule out all engines, there is none.
        While the engines have no room, the request waits in the queue.

        Args:
            body: Unchanged JSON body of a chat, a completion, or a request to the Responses or Messages API.
            path: Path of the request, such as `/v1/chat/completions`.
            token_ids: Token ids of the prompt, in place of a body. They need `model`.
            model: Model or adapter. With a body, it replaces the model that the body names.
            cache_salt: Cache salt of `token_ids`.
            engines: If given, the only engines that may be chosen. Each is a replica id, a URL or HOST:PORT. An empty
                list allows none.
            exclude: Engines that must not be chosen, named in the same ways.
            pool: Pool of the nodes' `--engines`, if it isn't the default pool.
            tenant: Tenant of the request, if it isn't that of the client.
            max_wait: Longest wait in the queue, if it isn't that of the client.
            on_wait: Is called with the seconds so far and the reason, at least every 2 seconds while the request waits.
            client: Name of the user, key or job that has sent the request. Clients with a backlog share the engines.
                It appears in the nodes' logs and metrics, so it must not be a secret.
            weight: That client's share, from 1 to 255.
            priority: From -255 to 255. Requests with a higher priority leave the queue first.
            session: Name of the request's session, for the policy `sticky`.
            log_id: The id under which the nodes record the request, such as its header `x-request-id`.
            traceparent: The request's header of that name.
        """
        if isinstance(engines, str) or isinstance(exclude, str):
            raise TypeError("engines and exclude are lists of names")
        if isinstance(body, Mapping):
            body = json.dumps(dict(body))
        body = body.encode(errors="replace") if isinstance(body, str) else bytes(body)
        call = gateway_pb.ChooseRequest(
            tenant_id=self._config.tenant if tenant is None else tenant,
            path=_valid_text(path),
            body=body,
            model=_valid_text(model),
            cache_salt=_valid_text(cache_salt),
            allowed_engines=engines,
            pool=pool,
            client=_valid_text(client),
            weight=min(max(weight, 1), 255),
            priority=min(max(priority, -255), 255),
            session=_valid_text(session),
            log_id=_valid_text(log_id),
            traceparent=_valid_text(traceparent),
        )
        _token_ids.add_to_choice(call, token_ids)
        request = AsyncChosenRequest(self._cluster, self._choices, self._progress, call, body, excluded=exclude)
        if engines is None or call.allowed_engines:
            await request._choose(self._config.max_wait if max_wait is None else max_wait, on_wait)
        else:
            # The nodes would take the empty list for no limit.
            request.reason = "none_allowed"
        return request

    async def list_engines(self, model: str, *, tenant: str | None = None) -> list[Engine]:
        """Returns the registered engines of a model, or the last known engines if the nodes list none within `lookup_timeout`.

        Call it when a gateway starts, so that `choose` has a fallback even if the nodes fail before the first request.
        """
        request = pb.GetCacheStateRequest(model_id=model, tenant_id=self._config.tenant if tenant is None else tenant)
        engines: dict[str, list[Engine]] = {}
        try:
            response, _, _ = await self._cluster.call(_messages.GET_CACHE_STATE, request, self._config.lookup_timeout)
            engines = _messages.registered_engines(model, response)
        except PrefixdError as error:
            self._warn("can't list the engines", error)
        for name, registered in engines.items():
            self._choices.learn_registered(request.tenant_id, name, registered)
        return list(engines.get(model, ())) or self._choices.known_engines(request.tenant_id, model)

    async def lookup_route(
        self,
        model: str,
        token_ids: Sequence[int] | None = None,
        *,
        block_hashes: Sequence[bytes] | None = None,
        block_tokens: int | None = None,
        prompt_text: str | None = None,
        adapter: str = "",
        cache_salt: str = "",
        media: Iterable[Media] = (),
        count_gpu_tokens: bool = False,
        max_replicas: int = 0,
        ttft_ms: int = 0,
        tenant: str | None = None,
        timeout: float | None = None,
    ) -> Route:
        """Looks up the replicas that hold the beginning of a prompt. Give it as token ids, hashes or text.

        A lookup never fails because of the cluster or of the prompt: then the answer has no replicas, and its `error` says why.

        Args:
            model: Model, as the engines' sidecars report it.
            token_ids: Token ids of the prompt, with those of the chat template.
            block_hashes: Hashes of the prompt's blocks, for instance from `prefixd.block_hashes`.
            block_tokens: Number of tokens of each block; required with `block_hashes`.
            prompt_text: Text of the only message, which is from the user. The nodes need `--tokenizer-models-dir` for this.
            adapter: Adapter (LoRA) of the request; empty for the base model.
            cache_salt: Cache salt of the request, if it has one. Used with `token_ids`.
            media: Images and other media of the prompt. Used with `token_ids`.
            count_gpu_tokens: Whether the replicas of a match get `gpu_tokens`.
            max_replicas: Most replicas in the answer; 0 for all.
            ttft_ms: Objective for the time to the first token; 0 for none. A low one prefers entries that were reported recently.
            tenant: Tenant of the request, if it isn't that of the client.
            timeout: Longest duration in seconds, if it isn't `lookup_timeout`.
        """
        if sum(prompt is not None for prompt in (token_ids, block_hashes, prompt_text)) != 1:
            raise TypeError("give one of token_ids, block_hashes and prompt_text")
        if (block_hashes is None) != (block_tokens is None):
            raise TypeError("block_hashes and block_tokens belong together")
        try:
            request = pb.LookupRouteRequest(
                model_id=model,
                tenant_id=self._config.tenant if tenant is None else tenant,
                hash_scheme=self._config.hash_scheme,
                slo=pb.SLO(ttft_ms=ttft_ms),
                block_hashes=block_hashes,
                block_token_counts=[block_tokens or 0] * len(block_hashes or ()),
                prompt_text=prompt_text,
                adapter_id=adapter,
                max_replicas=max_replicas,
                cache_salt=cache_salt,
                media=[pb.Media(id=item.id, offset=item.offset, length=item.length) for item in media or ()],
                count_gpu_tokens=count_gpu_tokens,
            )
            encoded = _token_ids.encode_lookup(request, () if token_ids is None else token_ids)
        except (AttributeError, TypeError, ValueError) as error:
            # Prompts come from users, for instance with token ids that are texts, or texts that are no valid Unicode.
            return Route(error=RefusedError(f"the request has invalid values: {error}"))
        if timeout is None:
            timeout = self._config.lookup_timeout
        try:
            response, headers, node = await self._cluster.call(_messages.LOOKUP_ROUTE, encoded, timeout)
        except PrefixdError as error:
            self._warn("a lookup failed, so requests are routed without prefixd", error)
            return Route(error=error)
        return _messages.route(response, headers, node)

    async def get_cache_state(self, model: str, *, tenant: str | None = None) -> CacheState:
        """Returns what the cluster knows of a model's replicas."""
        request = pb.GetCacheStateRequest(model_id=model, tenant_id=self._config.tenant if tenant is None else tenant)
        return _messages.cache_state((await self._cluster.call(_messages.GET_CACHE_STATE, request))[0])

    def report_engine(
        self,
        replica_id: str,
        model: str,
        *,
        block_tokens: int,
        address: str = "",
        role: Role = Role.BOTH,
        engine: str = "",
        adapters: Sequence[str] = (),
        tenant: str | None = None,
    ) -> AsyncEngineReporter:
        """Registers an engine, and reports from then on what it has cached. Use this in producers.

        Late and repeated reports change nothing, so that a retry can't bring back what was evicted meanwhile.

        Args:
            replica_id: Id of the engine, by which gateways know it.
            model: Model, as gateways name it.
            block_tokens: Number of tokens of a KV cache block.
            address: URL at which gateways reach the engine.
            role: Phases of a request that the engine works on.
            engine: Kind of engine, like `vllm`.
            adapters: Adapters (LoRA) that the engine serves.
            tenant: Tenant whose prompts the engine gets, if it isn't that of the client.
        """
        replica = pb.RegisteredReplica(
            replica_id=replica_id,
            address=address,
            engine=engine,
            role=role.name,
            block_tokens=block_tokens,
            hash_scheme=self._config.hash_scheme,
            adapters=adapters,
        )
        return AsyncEngineReporter(self._config, self._config.tenant if tenant is None else tenant, model, replica)

    async def report_blocks(
        self,
        replica_id: str,
        model: str,
        block_hashes: Sequence[bytes],
        block_tokens: int,
        *,
        tier: CacheTier = CacheTier.T1,
        adapter: str = "",
        tenant: str | None = None,
    ) -> None:
        """Reports once that a replica has cached these blocks of a prompt, without registering it.

        A report that is late or repeated can bring back what was evicted meanwhile: producers should use `report_engine`.
        """
        update = pb.CacheStateUpdate(
            replica_id=replica_id,
            model_id=model,
            tenant_id=self._config.tenant if tenant is None else tenant,
            hash_scheme=self._config.hash_scheme,
            adapter_id=adapter,
            prefixes=[_messages.chain(block_hashes, block_tokens, tier)],
        )
        await self._write(_messages.REPORT_CACHE_STATE, update)

    async def publish_event(
        self,
        event: EventType,
        replica_id: str,
        model: str,
        *,
        prefix_hash: bytes = b"",
        adapter: str = "",
        tenant: str | None = None,
    ) -> None:
        """Reports one event of a replica's cache, without registering it.

        Args:
            event: `PREFIX_EVICTED`, `REPLICA_UPDATED` or `ALL_CLEARED`.
            replica_id: Id of the replica.
            model: Model of the replica.
            prefix_hash: The evicted hash.
            adapter: Adapter of the evicted hash. If it is empty, the hash is removed for all adapters.
            tenant: Tenant of the event, if it isn't that of the client.
        """
        if event not in (EventType.PREFIX_EVICTED, EventType.REPLICA_UPDATED, EventType.ALL_CLEARED):
            raise ValueError(f"{event.name} can't be published; use report_engine or report_blocks for new blocks")
        message = pb.CacheEvent(
            type=event.name,
            replica_id=replica_id,
            model_id=model,
            tenant_id=self._config.tenant if tenant is None else tenant,
            prefix_hash=prefix_hash,
            adapter_id=adapter,
        )
        await self._write(_messages.PUBLISH_EVENT, message)

    def stream_cache_events(
        self,
        model: str = "",
        *,
        types: Iterable[EventType] = (),
        after: Position | None = None,
        initial_entries: bool = False,
        tenant: str | None = None,
    ) -> AsyncSubscription[CacheEvent]:
        """Returns the changes of a tenant's prefixes and replicas as they are applied.

        If the connection breaks, the stream continues on another node, after the last event.

        Args:
            model: Model to watch; empty for all.
            types: Kinds of events to watch; empty for all.
            after: Position of an earlier event, to continue after it. The default is to begin with the next event.
            initial_entries: Begin with the current entries, between `LISTING_STARTED` and `LISTING_FINISHED`, unless
                the stream can continue at `after`. A new listing begins if the stream breaks during a listing, and in
                place of `MISSED_EVENTS`.
            tenant: Tenant to watch, if it isn't that of the client.
        """
        request = pb.StreamEventsRequest(
            tenant_id=self._config.tenant if tenant is None else tenant,
            model_id=model,
            types=[kind.name for kind in types],
            send_initial_entries=initial_entries,
        )
        return AsyncEventSubscription(self._cluster, request, after)

    def stream_metrics(self, names: Iterable[str] = (), *, interval: float = 10.0) -> AsyncSubscription[Metric]:
        """Returns metrics of one node, now and then at an interval. If it fails, the metrics are those of another node.

        Args:
            names: Names of the metrics, as in `GET /metrics`. Empty for all whose name begins with `inferencecache_`.
            interval: Time between two values in seconds, at least 1.
        """
        request = pb.StreamMetricsRequest(names=names, interval_ms=int(interval * 1000))
        return AsyncMetricSubscription(self._cluster, request)

    def _after_fork(self) -> None:
        """Gives a forked process connections of its own. The parent goes on reporting its open requests."""
        self._config = dataclasses.replace(self._config)
        self._cluster = AsyncCluster(self._config)
        self._progress = AsyncProgress(self._cluster)

    def _warn(self, what: str, error: PrefixdError) -> None:
        if time.monotonic() - self._logged >= _REPEAT_LOG_S:
            self._logged = time.monotonic()
            _LOG.warning("%s: %s", what, error)

    async def _write(self, method: _messages.Method[pb.Ack], request: Message) -> None:
        ack, _, node = await self._cluster.call(method, request)
        if not ack.accepted:
            raise RefusedError(f"{node} did not accept the report: {ack.reason_code}")
        if ack.warning:
            _LOG.warning("lookups won't find some of the reported prefixes: %s", ack.warning)


def _valid_text(text: str) -> str:
    """Replaces the surrogates that a user's text may have, and that protobuf rejects."""
    return text.encode(errors="replace").decode()

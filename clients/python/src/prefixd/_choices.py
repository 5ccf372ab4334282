"""What a client remembers between calls of `choose`: engines, their failures, and the fallback. It does no IO."""

import array
import json
import math
import re
import threading
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import xxhash

from prefixd import _messages
from prefixd._chooser import EngineChooser, InFlightRequest
from prefixd._nodes import Target
from prefixd._proto import gateway_pb2 as pb
from prefixd.errors import PrefixdError, UnavailableError
from prefixd.results import CacheTier, Engine, ReplicaScore, Route

_FAILURE_S = 10.0
"""Time for which all requests avoid a failed engine."""
_OUTAGE_PAUSE_S = 1.0
"""Time for which requests skip the nodes after none of them has answered."""
_EMPTY_CLUSTER_S = 60.0
"""Time after their last listing for which engines serve although the nodes know none. An emptied cluster learns them again."""
_MAX_MODELS = 1024
_TOKEN_BYTES = 4
"""Estimated size of a token in a body."""
_MAX_COMPARED_TOKENS = 65_536
"""The fallback reads only this much of a prompt, which bounds its CPU time."""
_CONVERSATION_TOKENS = 256
"""Beginning of a plain prompt that identifies its conversation."""
_MODEL = re.compile(rb'"model"\s*:\s*"([^"\\]{1,256})"')


@dataclass(slots=True)
class _Model:
    """The last known engines of a model; none if the nodes have ruled them out."""

    engines: list[Engine] = field(default_factory=list)
    version: int = 0
    """`engines_version` of the list; 0 if the list doesn't come from `Choose`."""
    listed_at: float = -math.inf
    """Time of the last answer that had this list or its version."""
    preferred_node: Target | None = None
    """The node that has asked for the next call."""


@dataclass(frozen=True, slots=True)
class Fallback:
    """An engine that the client has chosen without the nodes."""

    engine: Engine
    prompt_tokens: int
    in_flight: InFlightRequest


class Choices:
    """State that all requests of a client share. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._models: dict[tuple[str, str, str], _Model] = {}
        self._avoided_until: dict[tuple[str, str], float] = {}
        # During an outage, the time at which the next request tries the nodes, and the last error.
        self._outage: tuple[float, str] | None = None
        self._chooser = EngineChooser()
        self.logged_at = -math.inf
        """Time of the last warning about a failed call."""

    def known_model(self, call: pb.ChooseRequest) -> _Model:
        """Returns the known engines of the model that a call seems to name."""
        # To parse a long body would cost more than the call. A wrong guess only makes the node send its list.
        guess = None if call.model else _MODEL.search(call.body)
        name = guess[1].decode(errors="replace") if guess else call.model
        with self._lock:
            return self._models.get((call.tenant_id, call.pool, name)) or _Model()

    def avoided(self, tenant: str) -> list[str]:
        """Returns the engines that have failed recently."""
        with self._lock:
            return self._avoided(tenant)

    def check_outage(self, timeout_s: float) -> None:
        """Raises `UnavailableError` if a request shouldn't wait for the nodes. During an outage, only one at a time does."""
        with self._lock:
            if self._outage is None:
                return
            next_try_at, message = self._outage
            if time.monotonic() < next_try_at:
                raise UnavailableError(message)
            self._outage = (time.monotonic() + timeout_s, message)

    def record_call(self, error: PrefixdError | None) -> None:
        """Begins or ends an outage."""
        with self._lock:
            self._outage = (time.monotonic() + _OUTAGE_PAUSE_S, str(error)) if isinstance(error, UnavailableError) else None

    def learn(self, call: pb.ChooseRequest, response: pb.ChooseResponse, node: Target, known: _Model) -> None:
        """Keeps, confirms or forgets the engines of a model. `known` has the version that the call has sent."""
        now = time.monotonic()
        preferred = node if response.prefer_this_node else None
        if response.engines:
            key = (call.tenant_id, call.pool, _model_name(call, _parse(call.body)))
            engines = [_messages.engine(engine) for engine in response.engines]
            with self._lock:
                self._store(key, _Model(engines, response.engines_version, now, preferred))
        elif response.engines_version != 0:
            known.listed_at = now
            known.preferred_node = preferred
        elif response.reason in ("unknown_model", "no_engine"):
            key = (call.tenant_id, call.pool, _model_name(call, _parse(call.body)))
            with self._lock:
                model = self._models.get(key)
                if model is not None and (response.reason == "unknown_model" or now >= model.listed_at + _EMPTY_CLUSTER_S):
                    self._models[key] = _Model()

    def learn_registered(self, tenant: str, name: str, engines: list[Engine]) -> None:
        """Keeps the registered engines of a model, unless `Choose` has listed its engines or has ruled them out.

        `Choose` also knows the engines without a sidecar, and the registered engines that an operator has removed.
        """
        key = (tenant, "", name)
        with self._lock:
            old = self._models.get(key)
            if engines and (old is None or (old.version == 0 and old.engines and old.engines != engines)):
                self._store(key, _Model(engines, 0, time.monotonic()))

    def known_engines(self, tenant: str, name: str) -> list[Engine]:
        """Returns the last known engines of a model."""
        with self._lock:
            return list(self._models.get((tenant, "", name), _Model()).engines)

    def avoid(self, tenant: str, engine: str) -> None:
        """Records the failure of an engine. An engine that fails at once has no load, and would attract all requests."""
        with self._lock:
            self._avoided_until[tenant, engine] = time.monotonic() + _FAILURE_S

    def fall_back(self, call: pb.ChooseRequest, excluded: Collection[str]) -> Fallback | None:
        """Chooses among the last known engines. Returns None if none is left."""
        body = _parse(call.body)
        tokens = _stand_in_tokens(call)
        conversation = _conversation(call, body)
        with self._lock:
            model = self._models.get((call.tenant_id, call.pool, _model_name(call, body))) or _Model()
            candidates = _candidates(model.engines, call.allowed_engines, excluded)
            avoided = self._avoided(call.tenant_id)
            working = [engine for engine in candidates if not _is_named(engine, avoided)]
            engines = {engine.replica_id: engine for engine in working or candidates}
            if not engines:
                return None
            route = None
            if conversation is not None:
                # All processes compute the same engine. With half of the prompt as its match, that engine keeps the
                # conversation until it is about twice as busy as another one.
                usual = max(engines, key=lambda engine: xxhash.xxh3_64_intdigest(engine.encode(), conversation))
                route = Route((ReplicaScore(usual, 0.0, len(tokens) // 2, 0.0, CacheTier.UNSPECIFIED),), "PREFIX_MATCH")
            self._chooser.set_engines(engines)
            in_flight = self._chooser.choose(tokens, route)
        if call.body and not body.get("stream"):
            # The first token won't be visible, and the prompt must not stay queued for the whole response.
            in_flight.first_token()
        return Fallback(engines[in_flight.engine], len(call.token_ids) or len(call.body) // _TOKEN_BYTES, in_flight)

    def _store(self, key: tuple[str, str, str], model: _Model) -> None:
        self._models.pop(key, None)
        self._models[key] = model
        if len(self._models) > _MAX_MODELS:
            del self._models[next(iter(self._models))]

    def _avoided(self, tenant: str) -> list[str]:
        now = time.monotonic()
        self._avoided_until = {key: until for key, until in self._avoided_until.items() if until > now}
        return [engine for its_tenant, engine in self._avoided_until if its_tenant == tenant]


def drop_body(call: pb.ChooseRequest) -> None:
    """Replaces the body of a call with the name of its model."""
    call.model = _model_name(call, _parse(call.body)).encode(errors="replace").decode()
    call.body = b""


def _candidates(known: Iterable[Engine], allowed: Collection[str], excluded: Collection[str]) -> list[Engine]:
    """Returns the engines that a request may use. If no allowed engine is known, their names stand for them."""
    engines = [engine for engine in known if not allowed or _is_named(engine, allowed)]
    if not engines:
        engines = [Engine(name, _url_of_name(name)) for name in allowed]
    return [engine for engine in engines if not _is_named(engine, excluded)]


def _is_named(engine: Engine, names: Collection[str]) -> bool:
    """Returns true if one of the names is the engine's replica id, URL or HOST:PORT."""
    address = _host_and_port(engine.url)
    return any(name == engine.replica_id or (address and _host_and_port(name) == address) for name in names)


def _host_and_port(name: str) -> str:
    # A replica id such as HOST:PORT/1 names one rank of an engine, so only a URL loses its path.
    return name.partition("://")[2].partition("/")[0] if "://" in name else name


def _url_of_name(name: str) -> str:
    """Returns the URL of an engine that is named by a URL or as HOST:PORT; empty for any other name."""
    if "://" in name:
        return name.rstrip("/")
    return f"http://{name}" if ":" in name and name.rpartition(":")[2].isdecimal() else ""


def _parse(body: bytes) -> dict[str, Any]:
    """Returns the fields of a body; none if it is invalid."""
    try:
        fields = json.loads(body)
    except ValueError, RecursionError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _model_name(call: pb.ChooseRequest, body: dict[str, Any]) -> str:
    return call.model or str(body.get("model", ""))


def _stand_in_tokens(call: pb.ChooseRequest) -> Sequence[int]:
    """Returns the token ids, or else the bytes of the body as numbers, so that requests with a common beginning share blocks."""
    if call.token_ids:
        return call.token_ids[:_MAX_COMPARED_TOKENS]
    body = call.body
    return array.array("I", body[: min(len(body) // _TOKEN_BYTES, _MAX_COMPARED_TOKENS) * _TOKEN_BYTES])


def _conversation(call: pb.ChooseRequest, body: dict[str, Any]) -> int | None:
    """Returns a hash that all turns of a conversation share; None if the prompt is too short to have one."""
    prompt = call.token_ids or body.get("messages") or body.get("input") or body.get("prompt") or ""
    if isinstance(prompt, list) and isinstance(prompt[0], dict):
        question = next((message for message in prompt if isinstance(message, dict) and message.get("role") == "user"), prompt[0])
        return xxhash.xxh3_64_intdigest(ascii(question.get("content")).encode())
    length = _CONVERSATION_TOKENS * (_TOKEN_BYTES if isinstance(prompt, str) else 1)
    if not isinstance(prompt, Sequence) or len(prompt) < length:
        return None
    return xxhash.xxh3_64_intdigest(ascii(prompt[:length]).encode())

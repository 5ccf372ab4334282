"""What a client remembers between calls of `choose`: engines, outages, and the fallback. It does no IO."""

import array
import json
import math
import re
import secrets
import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import xxhash

from prefixd import _forks, _messages
from prefixd._chooser import EngineChooser, InFlightRequest
from prefixd._failures import Failures, RequestFailures
from prefixd._names import Names, allowed_engines
from prefixd._nodes import Target
from prefixd._proto import gateway_pb2 as pb
from prefixd.errors import UnavailableError
from prefixd.results import CacheTier, Engine, ReplicaScore, Route

_OUTAGE_PAUSE_S = 1.0
"""Time for which requests skip the nodes after none of them has answered."""
_LONG_PROMPT_BYTES = 64 << 10
"""A call with a prompt of this size may be late on healthy nodes, so its failure alone is no outage."""
_STALL_S = 0.02
"""If a call ends this long after its deadline, the client's process was stalled, and may have missed the answer."""
_DEFAULT_MAX_BODY_BYTES = (8 << 20) - (128 << 10)
_EMPTY_CLUSTER_S = 60.0
"""Time after their last listing for which engines serve although the nodes know none. An emptied cluster learns them again."""
_REASONS_WITHOUT_ENGINES = ("unknown_model", "no_healthy_engine", "none_allowed")
"""The reasons after which an empty list means that no engine of the model is in service."""
_MAX_MODELS = 1024
"""Most models with known engines, and most models with a chooser."""
_TOKEN_BYTES = 4
"""Estimated size of a token in a body."""
_MAX_COMPARED_TOKENS = 65_536
"""The fallback reads only this much of a prompt, which bounds its CPU time."""
_CONVERSATION_TOKENS = 256
"""Beginning of a plain prompt that identifies its conversation."""
_MODEL = re.compile(rb'"model"\s*:\s*"([^"\\]{1,256})"')


@dataclass(slots=True)
class Model:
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
        self._models: dict[tuple[str, str, str], Model] = {}
        # By the hash of the model's key. Users can name any model, which must not displace the known engines.
        self._choosers: dict[int, EngineChooser] = {}
        # During an outage, the time at which the next request tries the nodes, and the last error.
        self._outage: tuple[float, str] | None = None
        # The end of the first call that no node has answered since the latest answer.
        self._unanswered_since = math.inf
        self.max_body_bytes = _DEFAULT_MAX_BODY_BYTES
        """Size of the largest body that the nodes accept."""
        self.failures = Failures()
        self.logged_at = -math.inf
        """Time of the last warning about a failed call."""
        _forks.watch(self)

    def known_model(self, call: pb.ChooseRequest, guessed_name: str) -> Model:
        """Returns the known engines of the model that a call seems to name. A wrong guess only makes the node send its list."""
        with self._lock:
            return self._models.get((call.tenant_id, call.pool, call.model or guessed_name)) or Model()

    def avoided(self, call: pb.ChooseRequest, excluded: Collection[str], failures: RequestFailures) -> list[str]:
        """Returns the engines that the next attempt of a request avoids."""
        suspects = failures.suspects()
        if not suspects:
            return []
        key = _model_key(call, {} if call.model else _parse(call.body))
        with self._lock:
            known = self._models.get(key, Model()).engines
        return failures.avoided(suspects, known, call.allowed_engines, excluded)

    def outage(self, timeout_s: float) -> UnavailableError | None:
        """Returns the last error if a request shouldn't wait for the nodes. During an outage, only one at a time does."""
        with self._lock:
            if self._outage is None:
                return None
            next_try_at, message = self._outage
            if time.monotonic() < next_try_at:
                return UnavailableError(message)
            self._outage = (time.monotonic() + timeout_s, message)
            return None

    def record_unanswered(self, message: str, prompt_bytes: int, deadline: float) -> None:
        """Begins an outage, unless a long prompt or a stall of this process explains why no node has answered a call.

        In that case, the outage begins with a failed call that still had time left when this one ended.
        """
        now = time.monotonic()
        with self._lock:
            is_repeated = self._unanswered_since < deadline
            self._unanswered_since = min(self._unanswered_since, now)
            if is_repeated or (prompt_bytes < _LONG_PROMPT_BYTES and now < deadline + _STALL_S):
                self._outage = (now + _OUTAGE_PAUSE_S, message)

    def record_answer(self) -> None:
        """Ends an outage. A refusal is an answer too."""
        with self._lock:
            self._outage, self._unanswered_since = None, math.inf

    def learn(self, call: pb.ChooseRequest, response: pb.ChooseResponse, node: Target, known: Model) -> None:
        """Ends an outage, and keeps, confirms or forgets the engines of a model. `known` has the version that the call has sent."""
        self.record_answer()
        now = time.monotonic()
        self.max_body_bytes = response.max_body_bytes or self.max_body_bytes
        preferred = node if response.prefer_this_node else None
        if response.engines:
            key = _model_key(call, _parse(call.body))
            engines = [_messages.engine(engine) for engine in response.engines]
            with self._lock:
                _store(self._models, key, Model(engines, response.engines_version, now, preferred))
        elif response.engines_version != 0:
            known.listed_at = now
            known.preferred_node = preferred
        elif response.HasField("engine") or response.reason in (*_REASONS_WITHOUT_ENGINES, "no_engine"):
            key = _model_key(call, _parse(call.body))
            with self._lock:
                model = self._models.get(key)
                if model is None or (response.HasField("engine") and model.version == 0):
                    return
                if response.reason != "no_engine" or now >= model.listed_at + _EMPTY_CLUSTER_S:
                    self._models[key] = Model()

    def learn_registered(self, tenant: str, name: str, engines: list[Engine]) -> None:
        """Keeps the registered engines of a model, unless `Choose` has listed its engines or has ruled them out.

        `Choose` also knows the engines without a sidecar, and the registered engines that an operator has removed.
        """
        key = (tenant, "", name)
        with self._lock:
            old = self._models.get(key)
            if engines and (old is None or (old.version == 0 and old.engines and old.engines != engines)):
                _store(self._models, key, Model(engines, 0, time.monotonic()))

    def known_engines(self, tenant: str, name: str) -> list[Engine]:
        """Returns the last known engines of a model."""
        with self._lock:
            return list(self._models.get((tenant, "", name), Model()).engines)

    def fall_back(self, call: pb.ChooseRequest, excluded: Collection[str], avoided: Collection[str]) -> Fallback | None:
        """Chooses among the last known engines, and an avoided one only if no other is left. Returns None if none is left."""
        body = _parse(call.body)
        key = _model_key(call, body)
        tokens = _stand_in_tokens(call)
        conversation = _conversation(call, body)
        with self._lock:
            listed, unlisted = allowed_engines(self._models.get(key, Model()).engines, call.allowed_engines)
            left = Names(excluded).without_excluded(listed or unlisted)
            engines = {engine.replica_id: engine for engine in Names(avoided).without_excluded(left) or left}
            if not engines:
                return None
            route = None
            if conversation is not None:
                # All processes compute the same engine. With half of the prompt as its match, that engine keeps the
                # conversation until it is about twice as busy as another one.
                usual = max(engines, key=lambda engine: xxhash.xxh3_64_intdigest(engine.encode(), conversation))
                route = Route((ReplicaScore(usual, 0.0, len(tokens) // 2, 0.0, CacheTier.UNSPECIFIED),), "PREFIX_MATCH")
            chooser = self._choosers.get(hash(key)) or EngineChooser()
            _store(self._choosers, hash(key), chooser)
            # The chooser forgets an idle engine that a request may not use, and takes the first of its new engines.
            ids, first = list(engines), secrets.randbelow(len(engines))
            chooser.set_engines(ids[first:] + ids[:first])
            in_flight = chooser.choose(tokens, route)
        if call.body and not body.get("stream"):
            # The first token won't be visible, and the prompt must not stay queued for the whole response.
            in_flight.first_token()
        return Fallback(engines[in_flight.engine], len(call.token_ids) or len(call.body) // _TOKEN_BYTES, in_flight)

    def _after_fork(self) -> None:
        """Keeps the known engines. The requests in flight are those of the parent."""
        self._lock = threading.Lock()
        self._choosers = {}
        self._outage = None


def guess_model(body: bytes) -> str:
    """Returns the model that a body seems to name. To parse a long body would cost more than the call."""
    guess = _MODEL.search(body)
    return guess[1].decode(errors="replace") if guess else ""


def drop_body(call: pb.ChooseRequest) -> None:
    """Replaces the body of a call with the name of its model."""
    call.model = _model_name(call, _parse(call.body)).encode(errors="replace").decode()
    call.body = b""


def _store[Key, Value](models: dict[Key, Value], key: Key, value: Value) -> None:
    """Stores a model's value. Beyond the limit, drops the value that was stored longest ago."""
    models.pop(key, None)
    models[key] = value
    if len(models) > _MAX_MODELS:
        del models[next(iter(models))]


def _parse(body: bytes) -> dict[str, Any]:
    """Returns the fields of a body; none if it is invalid."""
    try:
        fields = json.loads(body)
    except (ValueError, RecursionError):
        return {}
    return fields if isinstance(fields, dict) else {}


def _model_key(call: pb.ChooseRequest, body: dict[str, Any]) -> tuple[str, str, str]:
    return (call.tenant_id, call.pool, _model_name(call, body))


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

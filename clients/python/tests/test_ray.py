"""The router for Ray Serve. A stand-in replaces this large package."""

import asyncio
import importlib
import json
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

import prefixd
from tests.conftest import Node, wait_until_choosable
from tests.fake_node import FakeNode
from tests.test_choose import choices, events, first_engine, until

MESSAGES = [{"role": "user", "content": "Hello"}]


def stand_in(monkeypatch: pytest.MonkeyPatch, name: str, *classes: str) -> None:
    """Puts a module with empty classes in the place of a package."""
    parts = name.split(".")
    for end in range(1, len(parts) + 1):
        monkeypatch.setitem(sys.modules, ".".join(parts[:end]), ModuleType(parts[end - 1]))
    for class_name in classes:
        setattr(sys.modules[name], class_name, type(class_name, (), {}))


@dataclass
class Request:
    """A `PendingRequest` of Ray."""

    args: list[Any]
    kwargs: dict[str, Any] = field(default_factory=dict)
    metadata: Any = field(default_factory=lambda: SimpleNamespace(multiplexed_model_id="", internal_request_id="id"))
    routing_context: Any = field(default_factory=SimpleNamespace)
    future: asyncio.Future[Any] = field(default_factory=asyncio.Future)


REPLICAS = [SimpleNamespace(replica_id=SimpleNamespace(unique_id=name)) for name in "abc"]


@pytest.fixture
async def ray_router(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    stand_in(monkeypatch, "ray.serve.request_router", "PendingRequest", "ReplicaID", "RequestRouter", "RunningReplica")
    router = importlib.import_module("prefixd.ray").PrefixdRequestRouter()
    router.select_available_replicas = list
    yield router
    await router.client.close()


async def test_ray_gets_the_replica_with_the_prompt_unless_it_is_full(node: Node, ray_router: Any) -> None:
    ray_router.initialize_state(servers=node.grpc, model="m", tenant="ray", lookup_timeout=10)
    prompts = [list(range(start, start + 4096)) for start in range(3)]
    with prefixd.Client(node.grpc, tenant="ray") as client:
        for replica, tokens in zip("abc", prompts, strict=True):
            client.report_blocks(replica, "m", prefixd.block_hashes(tokens, 16), 16)
    wait_until_choosable(node, "ray", "m", "abc")
    for at, argument in [(1, prompts[1]), (0, {"prompt": prompts[0]}), (2, SimpleNamespace(prompt=prompts[2]))]:
        assert await ray_router.choose_replicas(REPLICAS, Request([argument])) == [[REPLICAS[at]], REPLICAS[:at] + REPLICAS[at + 1 :]]
    ray_router.select_available_replicas = lambda replicas: replicas[2:]
    assert (await ray_router.choose_replicas(REPLICAS, Request([prompts[0]])))[0] == REPLICAS[2:]


async def test_ray_routes_chats_and_reports_their_ends(fake_node: Callable[..., FakeNode], ray_router: Any) -> None:
    node = fake_node(answer=first_engine)
    ray_router.initialize_state(servers=node.address, model="m", lookup_timeout=10)
    served, moved, dropped = (Request([chat]) for chat in ({"messages": MESSAGES, "stream": True}, MESSAGES, "Hello"))

    await ray_router.choose_replicas(REPLICAS, served)
    served.future.set_result(REPLICAS[0])
    ray_router.on_request_completed(REPLICAS[0].replica_id, "id")
    await ray_router.choose_replicas(REPLICAS, moved)
    moved.future.set_result(REPLICAS[1])
    await until(lambda: len(events(node)) == 2)
    await ray_router.choose_replicas(REPLICAS, dropped)
    dropped.future.cancel()
    await until(lambda: events(node) == ["COMPLETED", "CANCELLED", "CANCELLED"])

    assert served.routing_context.should_backoff
    sent = [(json.loads(call.body), call.path, call.model, list(call.allowed_engines)) for call in choices(node)]
    assert sent == [({"messages": MESSAGES}, "/v1/chat/completions", "m", list("abc"))] * 3

"""The router for Ray Serve and the callback for LiteLLM. Stand-ins replace these large packages."""

import asyncio
import importlib
import json
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from types import ModuleType, SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

import prefixd
from prefixd._proto import gateway_pb2 as pb
from prefixd._proto import inferencecache_pb2 as index_pb
from tests.conftest import Node, wait_until_choosable
from tests.fake_node import FakeNode
from tests.test_choose import choices, events, first_engine, progress, until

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


def deployment(host: str, port: int, **settings: object) -> dict[str, Any]:
    return {"litellm_params": {"model": "openai/m", "api_base": f"http://{host}:{port}/v1", "api_key": "secret", **settings}}


@pytest.fixture
async def litellm(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[[str], Any]]:
    """Loads the callback for a node."""
    stand_in(monkeypatch, "litellm.integrations.custom_logger", "CustomLogger")
    callbacks = []

    def load(server: str) -> Any:
        monkeypatch.setenv("PREFIXD_SERVER", server)
        monkeypatch.setenv("PREFIXD_TENANT", "litellm")
        callbacks.append(importlib.reload(importlib.import_module("prefixd.litellm")).router)
        object.__setattr__(callbacks[-1]._client._config, "lookup_timeout", 10)
        return callbacks[-1]

    monkeypatch.setattr("prefixd._deployments._FIRST_WAIT_S", 10)
    yield load
    for callback in callbacks:
        await callback._client.close()


@pytest.mark.parametrize(("registered", "configured"), [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "localhost"), ("localhost", "127.0.0.1")])
async def test_litellm_names_each_deployment_once_and_as_it_is_registered(
    fake_node: Callable[..., FakeNode], litellm: Callable[[str], Any], caplog: pytest.LogCaptureFixture, registered: str, configured: str
) -> None:
    url = f"http://{registered}:2"

    def answer(request: Any, _: object) -> Message:
        if isinstance(request, index_pb.GetCacheStateRequest):
            return index_pb.GetCacheStateResponse(registered_replicas=[index_pb.RegisteredReplica(replica_id="e", address=url)])
        return pb.ChooseResponse(engine=pb.Engine(replica_id="e", url=url))

    node = fake_node(answer=answer)
    deployments = [deployment(configured, port) for port in (1, 2)]
    callback = litellm(node.address)
    for node.code in (None, grpc.StatusCode.INTERNAL):
        assert await callback.async_filter_deployments("m", deployments, MESSAGES, {}) == deployments[1:]
    assert choices(node)[0].allowed_engines == [url, f"{configured}:1"]
    assert f"{configured}:1" in caplog.text


def second_port(request: Any, _: object) -> Message:
    """Chooses the engine at 127.0.0.1:2, which no sidecar has registered."""
    if isinstance(request, index_pb.GetCacheStateRequest):
        return index_pb.GetCacheStateResponse()
    if isinstance(request, pb.ChooseRequest):
        return pb.ChooseResponse(engine=pb.Engine(replica_id="e", url="http://127.0.0.1:2", headers={"x-data-parallel-rank": "1"}))
    return pb.ChooseResponse()


DEPLOYMENTS = [deployment("127.0.0.1", port) for port in (1, 2)]


@pytest.mark.parametrize(
    ("call_type", "messages", "arguments", "path", "body"),
    [
        ("acompletion", MESSAGES, {"reasoning_effort": "low", "tools": []}, "/v1/chat/completions", {"messages": MESSAGES}),
        ("anthropic_messages", MESSAGES, {"system": "Be brief."}, "/v1/messages", {"messages": MESSAGES}),
        ("aresponses", None, {"input": "Hello", "instructions": "Be brief."}, "/v1/responses", {}),
        ("atext_completion", MESSAGES, {}, "/v1/completions", {"prompt": "Hello"}),
    ],
)
async def test_litellm_passes_all_that_shapes_the_prompt(  # noqa: PLR0917
    fake_node: Callable[..., FakeNode], litellm: Callable[[str], Any], call_type: str, messages: Any, arguments: Any, path: str, body: Any
) -> None:
    node = fake_node(answer=second_port)
    given = arguments | {"extra_body": {"cache_salt": "s"}, "litellm_logging_obj": SimpleNamespace(call_type=call_type)}
    assert await litellm(node.address).async_filter_deployments("m", DEPLOYMENTS, messages, given) == DEPLOYMENTS[1:]
    (call,) = choices(node)
    assert (call.path, call.model, json.loads(call.body)) == (path, "m", arguments | body | {"cache_salt": "s"})
    assert given["extra_headers"] == {"x-data-parallel-rank": "1"}


async def test_litellm_reports_first_tokens_ends_and_failures(fake_node: Callable[..., FakeNode], litellm: Callable[[str], Any]) -> None:
    node = fake_node(answer=second_port)
    callback = litellm(node.address)
    call = {"litellm_call_id": "id", "stream": True}

    async def chunks() -> AsyncIterator[str]:
        yield "a"
        yield "b"

    async def dropped() -> None:
        await callback.async_filter_deployments("m", DEPLOYMENTS, MESSAGES, call)
        raise asyncio.CancelledError

    await callback.async_filter_deployments("m", DEPLOYMENTS, MESSAGES, call)
    await callback.async_post_call_failure_deployment_hook(call, SimpleNamespace(status_code=429), None)
    await callback.async_filter_deployments("m", DEPLOYMENTS, MESSAGES, call)
    assert [chunk async for chunk in callback.async_post_call_streaming_iterator_hook(None, chunks(), call)] == ["a", "b"]
    await asyncio.wait([asyncio.create_task(dropped())])
    await asyncio.create_task(callback.async_filter_deployments("m", DEPLOYMENTS, MESSAGES, call | {"stream": False}))
    await until(lambda: len(events(node)) == 5)
    assert sorted(events(node)) == ["CANCELLED", "COMPLETED", "COMPLETED", "FAILED", "FIRST_TOKEN"]
    assert max(report.status for report in progress(node)) == 429
    assert not callback._calls


async def test_litellm_chooses_if_prefixd_cannot(
    fake_node: Callable[..., FakeNode], litellm: Callable[[str], Any], caplog: pytest.LogCaptureFixture
) -> None:
    node = fake_node(answer=second_port)
    callback = litellm(node.address)
    unknown = [deployment("127.0.0.1", port) for port in (3, 4)]
    tagged = [deployment("127.0.0.1", port, tags=[port]) for port in (1, 2)]
    ordered = [deployment("127.0.0.1", port, order=port) for port in (1, 2)]
    for deployments in (unknown, unknown, tagged, ordered):
        assert await callback.async_filter_deployments("m", deployments, MESSAGES, {}) == deployments
    (warning,) = caplog.messages
    assert "127.0.0.1:3, 127.0.0.1:4" in warning
    node.code = grpc.StatusCode.UNIMPLEMENTED
    assert await callback.async_filter_deployments("m", DEPLOYMENTS, MESSAGES, {}) == DEPLOYMENTS

"""The official SDKs through the transport, with a real node and a simulated engine, and what only this adapter does."""

import gc
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import anthropic
import httpx2
import openai
import pytest

import prefixd
from tests.conftest import BINARY, Node, reserve_address, wait_until, wait_until_choosable
from tests.fake_node import FakeNode
from tests.test_choose import BODY, CHAT, choices, events, first_engine

MODEL = "simulated"


@pytest.fixture(scope="module")
def server(node: Node) -> Iterator[str]:
    with reserve_address() as address, prefixd.Client(node.grpc, tenant="sdks") as client:
        command = [BINARY, "simulated-engine", f"--addr={address}", f"--server={node.grpc}", "--tenant=sdks"]
        with subprocess.Popen(command) as engine:
            try:
                wait_until("the engine is registered", lambda: client.list_engines(MODEL))
                wait_until_choosable(node, "sdks", MODEL, [client.list_engines(MODEL)[0].replica_id])
                yield node.grpc
            finally:
                engine.kill()


def test_the_sdk_of_openai_streams_and_lists_models(server: str) -> None:
    transport = prefixd.Transport(prefixd_client := prefixd.Client(server, lookup_timeout=10), tenant="sdks")
    with prefixd_client, openai.OpenAI(base_url="http://prefixd/v1", api_key="none", http_client=httpx2.Client(transport=transport)) as sdk:
        assert [model.id for model in sdk.models.list()] == [MODEL]
        stream = sdk.chat.completions.create(model=MODEL, messages=[{"role": "user", "content": "Hi"}], max_tokens=3, stream=True)
        assert [choice.finish_reason for chunk in stream for choice in chunk.choices][-1] == "length"
        with pytest.raises(openai.NotFoundError, match="unknown_model"):
            sdk.responses.create(model="other", input="Hi")


async def test_the_sdk_of_anthropic_streams(server: str) -> None:
    async with prefixd.AsyncClient(server, tenant="sdks", lookup_timeout=10) as client:
        http = httpx2.AsyncClient(transport=prefixd.AsyncTransport(client))
        async with (
            anthropic.AsyncAnthropic(base_url="http://prefixd", api_key="none", http_client=http) as sdk,
            sdk.messages.stream(model=MODEL, messages=[{"role": "user", "content": "Hi"}], max_tokens=3) as stream,
        ):
            assert (await stream.get_final_message()).usage.output_tokens == 3


async def test_a_timeout_of_the_caller_limits_the_wait_and_is_no_failure(fake_node: Callable[..., FakeNode]) -> None:
    def time_out(request: httpx2.Request) -> httpx2.Response:
        raise httpx2.ReadTimeout("too late", request=request)

    node = fake_node(answer=first_engine)
    async with prefixd.AsyncClient(node.address, lookup_timeout=10) as client:
        transport = prefixd.AsyncTransport(client, httpx2.MockTransport(time_out), client="all", priority=1)
        async with httpx2.AsyncClient(transport=transport, timeout=8) as http:
            with pytest.raises(httpx2.ReadTimeout):
                await http.post(f"http://prefixd{CHAT}", content=BODY, extensions={"prefixd": {"client": "one"}})
    assert [(call.max_wait_ms, call.client, call.priority) for call in choices(node)] == [(4000, "one", 1)]
    assert events(node) == ["CANCELLED"]


def test_the_garbage_collector_may_close_a_stream_while_the_client_is_locked(fake_node: Callable[..., FakeNode]) -> None:
    def stream(_: httpx2.Request) -> httpx2.Response:
        return httpx2.Response(200, headers={"content-type": "text/event-stream"}, content=iter([b'data: {"choices": []}\n\n'] * 2))

    node = fake_node(answer=first_engine)
    with prefixd.Client(node.address, lookup_timeout=10) as client:
        http = httpx2.Client(transport=prefixd.Transport(client, httpx2.MockTransport(stream)))
        sdk = openai.OpenAI(base_url="http://prefixd/v1", api_key="none", http_client=http)
        abandoned: list[Any] = [sdk.chat.completions.create(model="m", messages=[], stream=True)]
        next(abandoned[0])
        abandoned.append(abandoned)
        with client._progress._lock:
            del abandoned
            gc.collect()
        wait_until("the request has ended", lambda: events(node) == ["FIRST_TOKEN", "CANCELLED"])

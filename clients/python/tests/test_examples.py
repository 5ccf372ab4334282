"""Runs examples/gateway.py and examples/producer.py against a node and simulated engines."""

import asyncio
import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp
import grpc
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from prefixd import Client, ReplicaState
from tests.conftest import BINARY, ROOT, Node, reserve_address, wait_until_choosable, write_certificate

MODEL = "simulated"
EXCLUSION_S = 10.0
SYSTEM = {"role": "system", "content": " ".join(f"rule{number}" for number in range(1000))}

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts programs that end with the test."""
    with ExitStack() as stack:

        def start(*command: object, pipe: int | None = None) -> subprocess.Popen[str]:
            process = stack.enter_context(subprocess.Popen(list(map(str, command)), stdin=pipe, stdout=pipe, text=True))
            stack.callback(process.kill)
            return process

        yield start


@dataclass
class Answer:
    engine: str
    text: str
    prompt_tokens: int
    cached_tokens: int


@dataclass
class Fleet:
    """A gateway in front of three engines."""

    node: Node
    engines: dict[str, str]
    """URLs by replica id."""
    processes: dict[str, subprocess.Popen[str]]
    """Engines by URL."""
    url: str
    http: aiohttp.ClientSession

    async def send(self, messages: list[dict[str, str]], max_tokens: int) -> aiohttp.ClientResponse:
        """Returns at the first token."""
        body = {"model": MODEL, "messages": messages, "max_tokens": max_tokens, "stream": True, "stream_options": {"include_usage": True}}
        return await self.http.post(f"{self.url}/v1/chat/completions", json=body, raise_for_status=True)

    async def ask(self, messages: list[dict[str, str]]) -> Answer:
        async with await self.send(messages, max_tokens=4) as response:
            lines = (await response.text()).splitlines()
        chunks = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]
        text = "".join(choice["delta"].get("content") or "" for chunk in chunks for choice in chunk["choices"])
        usage = chunks[-1]["usage"]
        return Answer(response.headers["x-engine"], text, usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"])


def question(name: object, words: int = 10) -> dict[str, str]:
    return {"role": "user", "content": " ".join(f"{name}-{number}" for number in range(words))}


async def wait_for_engines(http: aiohttp.ClientSession, url: str, count: int) -> dict[str, str]:
    """Waits until the gateway knows all engines, and returns their URLs by replica id."""
    while True:
        with suppress(aiohttp.ClientError):
            async with http.get(f"{url}/health") as response:
                urls: dict[str, str] = (await response.json())["engines"]
            if len(urls) == count:
                return urls
        await asyncio.sleep(0.02)


@pytest.fixture
def lookup_timeout() -> float:
    """Long enough for every lookup on a busy machine."""
    return 10.0


@pytest.fixture
async def fleet(own_node: Callable[[], Node], start: Start, lookup_timeout: float) -> AsyncIterator[Fleet]:
    node = own_node()
    with ExitStack() as stack:
        gateway, *addresses = [stack.enter_context(reserve_address()) for _ in range(4)]
        processes = {}
        for address in addresses:
            # At the default decode rate, relaying 54 streams takes a whole core.
            flags = [f"--addr={address}", f"--server={node.grpc}", "--prefill-rate=100000", "--decode-rate=40"]
            processes[f"http://{address}"] = start(BINARY, "simulated-engine", *flags)
        flags = [f"--server={node.grpc}", f"--model={MODEL}", f"--lookup-timeout={lookup_timeout}", "--port", gateway.split(":")[1]]
        start(sys.executable, ROOT / "examples/gateway.py", *flags)
        async with aiohttp.ClientSession() as http:
            urls = await wait_for_engines(http, f"http://{gateway}", len(processes))
            wait_until_choosable(node, "default", MODEL, urls)
            yield Fleet(node, urls, processes, f"http://{gateway}", http)


async def test_the_gateway_spreads_requests_with_one_system_prompt(fleet: Fleet) -> None:
    # The responses are so long that all requests stay in flight. The first dozen can share one engine's batch.
    responses = [await fleet.send([SYSTEM, question(number, words=100)], max_tokens=10_000) for number in range(54)]
    counts = Counter(response.headers["x-engine"] for response in responses)
    for response in responses:
        response.close()
    assert min(counts[engine] for engine in fleet.engines) >= 12, counts


async def test_the_gateway_keeps_conversations_on_their_caches(fleet: Fleet) -> None:
    # The node has no tokenizer. If the engines took turns, each of the four conversations would move.
    conversations = [[question(number, words=300)] for number in range(4)]
    first_answers = [await fleet.ask(messages) for messages in conversations]
    assert {answer.engine for answer in first_answers} == fleet.engines.keys()

    for messages, first in zip(conversations, first_answers, strict=True):
        second = await fleet.ask([*messages, {"role": "assistant", "content": first.text}, question("next")])
        assert second.engine == first.engine
        assert second.cached_tokens > 0.9 * first.prompt_tokens


async def test_the_gateway_serves_all_apis(fleet: Fleet) -> None:
    for api, field, prompt in [("completions", "prompt", "Hi"), ("responses", "input", "Hi"), ("messages", "messages", [question(0)])]:
        async with fleet.http.post(f"{fleet.url}/v1/{api}", json={"model": MODEL, field: prompt, "max_tokens": 2}) as response:
            assert (response.status, response.headers["x-engine"] in fleet.engines) == (200, True), await response.text()
    async with fleet.http.get(f"{fleet.url}/v1/models") as response:
        assert [model["id"] for model in (await response.json())["data"]] == [MODEL]
    async with fleet.http.post(f"{fleet.url}/v1/completions", json={"model": "unknown", "prompt": "Hi"}) as response:
        assert response.status == 400


@pytest.mark.parametrize("lookup_timeout", [0.02])
async def test_the_gateway_serves_without_the_index_and_avoids_a_failing_engine(fleet: Fleet) -> None:
    failing, *healthy = fleet.engines
    for process in (fleet.node.process, fleet.processes[fleet.engines[failing]]):
        process.kill()
        process.wait()
    failures = []

    async def fail(request: web.BaseRequest) -> web.Response:
        failures.append(request.path)
        return web.Response(status=500)

    runner = web.ServerRunner(web.Server(fail))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(fleet.engines[failing].split(":")[-1])).start()
    began = time.monotonic()
    answers = [await fleet.ask([question(number)]) for number in range(60)]
    exclusions = 1 + (time.monotonic() - began) // EXCLUSION_S
    await runner.cleanup()
    assert {answer.engine for answer in answers} == set(healthy)
    assert 1 <= len(failures) <= exclusions, failures


async def test_the_gateway_uses_a_secured_index_and_serves_an_adapter(
    own_node: Callable[[], Node], start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate = write_certificate(tmp_path)
    (tmp_path / "tokens").write_text("of-gateway lookup:default\nof-producer report:default\n")
    (tmp_path / "token").write_text("of-gateway\n")
    for setting, file in {"TLS_CERT": "certificate", "TLS_KEY": "key", "TENANT_TOKEN": "tokens"}.items():
        monkeypatch.setenv(f"PREFIXD_{setting}_FILE", str(tmp_path / file))
    node = own_node()
    token_ids = list(range(128))

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.json_response({"id": "resp_1", "key": request.headers.get("x-api-key")})

    async with RawTestServer(answer) as engine, aiohttp.ClientSession() as http:
        producer = Client(node.grpc, token="of-producer", credentials=grpc.ssl_channel_credentials(certificate))
        reporter = producer.report_engine("engine", MODEL, block_tokens=16, address=f"http://127.0.0.1:{engine.port}", adapters=["lora"])
        with producer, reporter, reserve_address() as gateway:
            reporter.add_tokens(token_ids)
            reporter.flush()
            flags = [f"--server={node.grpc}", f"--model={MODEL}", "--lookup-timeout=10", "--port", gateway.split(":")[1]]
            flags += [f"--token-file={tmp_path / 'token'}", f"--tls-ca={tmp_path / 'certificate'}"]
            start(sys.executable, ROOT / "examples/gateway.py", *flags)
            await wait_for_engines(http, f"http://{gateway}", 1)
            for model, prompt, matched in [(MODEL, token_ids, "112"), ("lora", token_ids, "0"), (MODEL, [1, -1, "a"], "0")]:
                body = {"model": model, "prompt": prompt}
                async with http.post(f"http://{gateway}/v1/completions", json=body, headers={"x-api-key": "k"}) as response:
                    assert (response.headers["x-matched-tokens"], (await response.json())["key"]) == (matched, "k")


async def test_the_gateway_serves_other_names_and_relays_the_last_failure(own_node: Callable[[], Node], start: Start) -> None:
    node = own_node()

    async def answer(names: list[str], request: web.BaseRequest) -> web.Response:
        if request.headers.get("x-api-key") == "wrong":
            return web.Response(status=401)
        if request.path == "/v1/models":
            # The node must not learn the second name from its own probes.
            return web.json_response({"data": [{"id": name} for name in (names if "x-api-key" in request.headers else [MODEL])]})
        if request.path != "/v1/completions":
            return web.Response(status=200 if request.path == "/health" else 404)
        status = (await request.json()).get("status", 200)
        return web.json_response({"status": status}, status=status, headers={"retry-after": "7"})

    old, new = RawTestServer(partial(answer, [MODEL])), RawTestServer(partial(answer, [MODEL, "alias"]))
    async with old, new, aiohttp.ClientSession() as http:
        with Client(node.grpc) as producer, reserve_address() as gateway, ExitStack() as stack:
            for name, engine in (("old", old), ("new", new)):
                reporter = producer.report_engine(name, MODEL, block_tokens=16, address=f"http://127.0.0.1:{engine.port}")
                stack.enter_context(reporter).add_tokens(range(16))
                reporter.flush()
            flags = [f"--server={node.grpc}", f"--model={MODEL}", "--lookup-timeout=10", "--port", gateway.split(":")[1]]
            start(sys.executable, ROOT / "examples/gateway.py", *flags)
            wait_until_choosable(node, "default", MODEL, await wait_for_engines(http, f"http://{gateway}", 2))

            async def post(model: str, status: int = 200, first: int = 0) -> aiohttp.ClientResponse:
                body = {"model": model, "prompt": list(range(first, first + 32)), "status": status}
                response = await http.post(f"http://{gateway}/v1/completions", json=body, headers={"x-api-key": "k"})
                await response.read()
                return response

            assert (await post(MODEL)).headers["x-exact"] == "true"
            for first in range(6):
                response = await post("alias", first=first)
                assert (response.status, response.headers["x-engine"], response.headers["x-exact"]) == (200, "new", "false")
            assert (await post("unknown")).status == 400
            async with http.get(f"http://{gateway}/v1/models", headers={"x-api-key": "wrong"}) as refused:
                assert refused.status == 401
            for status in (429, 500):
                response = await post(MODEL, status)
                assert (response.status, response.headers["retry-after"], await response.json()) == (status, "7", {"status": status})


def test_the_producer_reports_stored_and_evicted_blocks(node: Node, start: Start) -> None:
    flags = [f"--server={node.grpc}", "--tenant=producer", "--replica=engine-0", f"--model={MODEL}", "--capacity-blocks=12"]
    producer = start(sys.executable, ROOT / "examples/producer.py", *flags, pipe=subprocess.PIPE)
    assert producer.stdin is not None
    assert producer.stdout is not None
    first = list(range(128))
    second = list(range(1000, 1128))
    for prompt, blocks in ((first, 8), (second, 12)):
        print(",".join(map(str, prompt)), file=producer.stdin, flush=True)
        assert producer.stdout.readline() == f"{blocks} blocks are cached\n"

    with Client(node.grpc, tenant="producer", lookup_timeout=10) as client:
        assert client.lookup_route(MODEL, first).replicas[0].matched_tokens == 64
        assert client.lookup_route(MODEL, second).replicas[0].matched_tokens == 128
        producer.stdin.close()
        assert producer.wait() == 0
        assert client.get_cache_state(MODEL).registered["engine-0"].state == ReplicaState.LEAVING

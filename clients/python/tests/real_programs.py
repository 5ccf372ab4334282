"""The callback in the released LiteLLM proxy, and the SDKs, with a real node and real vLLM. check-real.sh runs this file."""

import asyncio
import json
import os
import random
import re
import shutil
import signal
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import anthropic
import grpc
import httpx
import httpx2
import openai
import pytest
from google.protobuf.message import Message

import prefixd
from prefixd._proto import gateway_pb2 as pb
from prefixd._proto import inferencecache_pb2 as index_pb
from tests.conftest import BINARY, ROOT, Node, is_ready, reserve_address, start_node, wait_until, wait_until_choosable
from tests.fake_node import FakeNode
from tests.test_choose import choices, progress, until

pytestmark = pytest.mark.timeout(600)

WORKERS = int(os.environ.get("LITELLM_WORKERS", "4"))
PROVIDERS = ("hosted_vllm", "openai", "anthropic")
APIS = ("messages", "responses", "chat/completions", "completions")
BLOCK_TOKENS = 32
VLLM_MODEL = "tiny"
RUN_VLLM = """
import fleet, pathlib, sys
# Without an end token, every answer has the requested length.
flags = ["--enable-auto-tool-choice", "--tool-call-parser=hermes", '--hf-overrides={"eos_token_id": null}']
with fleet.engines(pathlib.Path(sys.argv[1]), [fleet.Settings(flags)]) as (engine,):
    print(engine.url, flush=True)
    sys.stdin.read()
"""
CALLS = {
    pb.ChooseRequest: ("/prefixd.gateway.v1.Gateway/Choose", pb.ChooseResponse),
    pb.ReportProgressRequest: ("/prefixd.gateway.v1.Gateway/ReportProgress", pb.ReportProgressResponse),
    index_pb.GetCacheStateRequest: ("/inferencecache.v1alpha1.InferenceCache/GetCacheState", index_pb.GetCacheStateResponse),
}
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"], "additionalProperties": False}
TOOL = {"name": "read", "description": "Reads a file."}


@dataclass
class Received:
    engine: str
    path: str
    headers: dict[str, str]
    body: bytes


class Recorder(BaseHTTPRequestHandler):
    """An engine that records its requests, and passes them to a simulated engine."""

    server: Any

    def do_POST(self) -> None:
        site: Site = self.server.site
        body, headers = self.rfile.read(int(self.headers["content-length"])), {name.lower(): value for name, value in self.headers.items()}
        if self.path.removeprefix("/v1/") not in APIS:
            # The node asks for tokens.
            self._send(404, "application/json", b"{}")
            return
        site.received.append(Received(self.server.name, self.path, headers, body))
        answer = site.http.post(site.backend + self.path, json=json.loads(body) | {"model": "backend"})
        self._send(answer.status_code, answer.headers["content-type"], answer.content)

    def do_GET(self) -> None:
        if self.path.startswith("/v1/responses/"):
            self.server.site.received.append(Received(self.server.name, self.path, {}, b""))
        self._send(200 if self.path == "/health" else 404, "application/json", b"{}")

    def _send(self, status: int, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@dataclass
class Site:
    stack: ExitStack
    node: Node
    http: httpx.Client
    relay: FakeNode = field(init=False)
    """Records the calls of LiteLLM, and passes them to the node."""
    predictions: dict[int, int] = field(default_factory=dict)
    """Cached tokens by request id."""
    received: list[Received] = field(default_factory=list)
    backend: str = ""
    vllm: str = ""
    url: str = ""

    def start_relay(self) -> None:
        channel = self.stack.enter_context(grpc.insecure_channel(self.node.grpc))

        def answer(call: Any, context: grpc.ServicerContext) -> Message:
            path, kind = CALLS[type(call)]
            metadata = tuple(item for item in context.invocation_metadata() if item[0].startswith("x-prefixd"))
            stub: Any = channel.unary_unary(path)
            response: Any = kind.FromString(stub(call.SerializeToString(), metadata=metadata))  # type: ignore[attr-defined]
            if isinstance(response, pb.ChooseResponse) and response.HasField("engine"):
                self.predictions[call.request_id] = response.cached_tokens
                if response.engine.replica_id == "ranked":
                    response.engine.headers["x-data-parallel-rank"] = "1"
            return response  # type: ignore[no-any-return]

        self.relay = FakeNode(answer=answer)
        self.stack.callback(self.relay.stop)

    def simulate(self, model: str, *flags: str) -> tuple[str, subprocess.Popen[bytes]]:
        address = self.stack.enter_context(reserve_address())
        command = [BINARY, "simulated-engine", f"--addr={address}", f"--server={self.node.grpc}", f"--model={model}", *flags]
        engine = self.stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        self.stack.callback(engine.kill)
        return f"http://{address}", engine

    def record(self, name: str, model: str = "", tenant: str = "default", address: tuple[str, int] = ("127.0.0.1", 0)) -> str:
        """Starts a `Recorder`, and registers it if it has a model. Returns its URL."""
        server: Any = self.stack.enter_context(ThreadingHTTPServer(address, Recorder))
        server.name, server.site = name, self
        threading.Thread(target=server.serve_forever).start()
        self.stack.callback(server.shutdown)
        url = f"http://{address[0]}:{server.server_port}"
        if model:
            client = self.stack.enter_context(prefixd.Client(self.node.grpc, tenant=tenant))
            self.stack.enter_context(client.report_engine(name, model, block_tokens=BLOCK_TOKENS, address=url)).flush()
            wait_until_choosable(self.node, tenant, model, [name])
        return url

    def post(self, path: str, body: dict[str, Any]) -> httpx.Response:
        response = self.http.post(self.url + path, json=body)
        assert response.status_code == 200, response.text
        assert '"error":{' not in response.text.replace(" ", "")
        return response

    def load(self) -> tuple[float, ...]:
        """Returns the open tokens of all engines according to the node, and the running requests of vLLM."""
        metrics = {f"http://{self.node.addresses['http']}": "prefixd_replica_open_tokens", self.vllm: "vllm:num_requests_running"}
        pages = [(self.http.get(f"{url}/metrics").text, name) for url, name in metrics.items()]
        return tuple(sum(map(float, re.findall(rf"^{name}{{.*}} (\S+)$", page, re.MULTILINE))) for page, name in pages)

    def chats(self, model: str, count: int) -> list[Received]:
        """Sends unrelated chats, and returns what the recorders have received."""
        self.received.clear()
        for _ in range(count):
            self.post("/v1/chat/completions", {"model": model, "max_tokens": 1, "messages": [{"role": "user", "content": text(40)}]})
        return self.received


def text(words: int) -> str:
    return " ".join(f"w{random.randrange(100, 900)}" for _ in range(words))


def deployment(name: str, model: str, url: str, key: str | None = "none", **settings: str) -> dict[str, Any]:
    parameters = {"model": model, "api_base": url if model.startswith("anthropic/") else f"{url}/v1", "api_key": key}
    return {"model_name": name, "litellm_params": parameters, "model_info": {"prefixd": settings} if settings else {}}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("litellm")
    with ExitStack() as stack:
        launch = [os.environ["VLLM_PYTHON"], "-c", RUN_VLLM, str(folder)]
        vllm = stack.enter_context(subprocess.Popen(launch, cwd=ROOT / "benches/vllm", stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        wait_until("the model is written", (folder / "engine-0.log").exists)
        shutil.copytree(folder / "model", folder / "tokenizers" / VLLM_MODEL)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("PREFIXD_TOKENIZER_MODELS_DIR", str(folder / "tokenizers"))
        node = start_node(folder)
        stack.callback(stack.enter_context(node.process).kill)
        # New connections reach all workers.
        site = Site(stack, node, stack.enter_context(httpx.Client(timeout=120, limits=httpx.Limits(max_keepalive_connections=0))))
        site.start_relay()
        site.backend, _ = site.simulate("backend", "--no-sidecar")
        ranked, nowhere = site.record("ranked", "ranked"), f"http://{stack.enter_context(reserve_address())}"
        port = int(site.record("pod-2", "pods", address=("127.0.0.2", 0)).rpartition(":")[2])
        site.record("pod-3", "pods", address=("127.0.0.3", port))
        site.record("unlisted", "listed")
        site.record("of-team", "listed", tenant="team")
        (folder / "team.token").write_text("team-token\n")
        models = [
            *(deployment(f"ranked-{provider}", f"{provider}/ranked", ranked) for provider in PROVIDERS),
            *(deployment(f"agent-{provider}", f"{provider}/{VLLM_MODEL}", nowhere, engines="all") for provider in PROVIDERS),
            *(deployment("listed", "openai/listed", site.record(name, "listed").replace("127.0.0.1", "localhost"), name) for name in "ab"),
            deployment("listed", "openai/listed", site.record("provider"), "provider"),
            deployment("keyless", "openai/keyless", site.record("keyless", "keyless"), None),
            deployment("keyless", "openai/keyless", site.record("provider"), None),
            deployment("team", "openai/listed", nowhere, None, engines="all", tenant="team", token_file=str(folder / "team.token")),
            deployment("pods", "hosted_vllm/pods", f"http://pods.test:{port}"),
            deployment("scaled", "hosted_vllm/scaled", nowhere, engines="all"),
            deployment("unknown", "openai/unknown", site.record("unregistered"), engines="all"),
        ]
        # Without retries, LiteLLM hides no failure.
        config = {"model_list": models, "litellm_settings": {"callbacks": "prefixd.litellm.router"}, "router_settings": {"num_retries": 0}}
        (folder / "config.yaml").write_text(json.dumps(config))
        address = stack.enter_context(reserve_address())
        command = [os.environ["LITELLM"], "--config", str(folder / "config.yaml"), "--host=127.0.0.1", f"--port={address.split(':')[1]}"]
        variables = {"PREFIXD_SERVER": site.relay.address, "OPENAI_API_KEY": "provider", "LITELLM_MASTER_KEY": f"sk-{os.urandom(24).hex()}"}
        variables |= {"PYTHONPATH": str(ROOT / "clients/python/src"), "LITELLM_LOCAL_MODEL_COST_MAP": "True"}
        log = stack.enter_context((folder / "litellm.txt").open("wb"))
        command.append(f"--num_workers={WORKERS}")
        proxy = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log, start_new_session=True)
        stack.callback(os.killpg, stack.enter_context(proxy).pid, signal.SIGKILL)

        def has_started() -> bool:
            output = (folder / "litellm.txt").read_text()
            assert proxy.poll() is None, output
            return output.count("Application startup complete") >= WORKERS and is_ready(address, "/health/liveliness")

        wait_until("LiteLLM has started", has_started, timeout_s=400)
        site.url, site.http.headers["authorization"] = f"http://{address}", f"Bearer {variables['LITELLM_MASTER_KEY']}"
        assert vllm.stdout is not None
        site.vllm = vllm.stdout.readline().decode().strip()
        flags = [f"--server={node.grpc}", f"--engine={site.vllm}", f"--state-dir={folder / 'sidecar'}"]
        stack.callback(stack.enter_context(subprocess.Popen([BINARY, "sidecar", *flags])).kill)
        with prefixd.Client(node.grpc) as client:
            wait_until("vLLM is registered", lambda: client.list_engines(VLLM_MODEL))
            wait_until_choosable(node, "default", VLLM_MODEL, [client.list_engines(VLLM_MODEL)[0].replica_id])
        yield site


def turns(api: str, model: str) -> Iterator[dict[str, Any]]:
    """Yields four turns in the style of Claude Code, of Codex or of a chat with tools. Each has the result of another tool call."""
    system, history = text(300), list[dict[str, Any]]([{"role": "user", "content": text(50)}])
    for number in range(4):
        call, result, arguments = f"call_{number}", text(100), {"path": f"{number}.py"}
        if api == "messages":
            blocks = [{"type": "text", "text": system, "cache_control": {"type": "ephemeral"}}]
            fields = {"system": blocks, "messages": history, "tools": [TOOL | {"input_schema": SCHEMA}], "max_tokens": 4}
            more = [
                {"role": "assistant", "content": [{"type": "tool_use", "id": call, "name": "read", "input": arguments}]},
                {"role": "user", "content": [{"type": "tool_result", "tool_use_id": call, "content": result}]},
            ]
        elif api == "responses":
            tools = [TOOL | {"type": "function", "parameters": SCHEMA, "strict": False}]
            fields = {"instructions": system, "input": history, "tools": tools, "max_output_tokens": 16, "store": False}
            more = [
                {"type": "function_call", "call_id": call, "name": "read", "arguments": json.dumps(arguments)},
                {"type": "function_call_output", "call_id": call, "output": result},
            ]
        else:
            tools = [{"type": "function", "function": TOOL | {"parameters": SCHEMA}}]
            fields = {"messages": [{"role": "system", "content": system}, *history], "tools": tools, "max_tokens": 4}
            function = {"name": "read", "arguments": json.dumps(arguments)}
            more = [
                {"role": "assistant", "tool_calls": [{"id": call, "type": "function", "function": function}]},
                {"role": "tool", "tool_call_id": call, "content": result},
            ]
        yield {"model": model, **fields}
        history = [*history, *more]


def ending(site: Site) -> Callable[[], pb.Progress | None]:
    """Returns a function that finds the last report of the latest choice."""
    request_id = [call for call in choices(site.relay) if call.body][-1].request_id
    return lambda: next((one for one in progress(site.relay) if one.request_id == request_id and one.event >= pb.Progress.COMPLETED), None)


@pytest.mark.parametrize("provider", PROVIDERS)
@pytest.mark.parametrize("api", APIS)
def test_the_node_sees_the_bytes_that_the_chosen_rank_receives(site: Site, provider: str, api: str) -> None:
    model = f"ranked-{provider}"
    body = {"model": model, "prompt": text(20), "max_tokens": 2} if api == "completions" else list(turns(api, model))[-1]
    for stream in (False, True):
        site.received.clear()
        site.post(f"/v1/{api}", body | {"stream": stream})
        (request,), call = site.received, [call for call in choices(site.relay) if call.body][-1]
        assert (call.path, call.body, request.headers["x-data-parallel-rank"]) == (request.path, request.body, "1")
        wait_until("the end is reported", end := ending(site), timeout_s=10)
        assert getattr(end(), "event", None) == pb.Progress.COMPLETED


@pytest.mark.parametrize("provider", PROVIDERS)
@pytest.mark.parametrize("api", APIS[:3])
def test_the_turns_of_agents_are_predicted_within_one_block(site: Site, provider: str, api: str) -> None:
    seen = []
    with prefixd.Client(site.node.grpc) as client:
        for body in turns(api, f"agent-{provider}"):
            prefixes = client.get_cache_state(VLLM_MODEL).total_prefixes
            site.post(f"/v1/{api}", body | {"stream": True})
            wait_until("the end is reported", end := ending(site), timeout_s=10)
            report = end()
            assert report is not None
            seen.append((site.predictions[report.request_id], report.cached_tokens, report.prompt_tokens))
            wait_until("the blocks are reported", lambda before=prefixes: client.get_cache_state(VLLM_MODEL).total_prefixes > before, 10)  # type: ignore[misc]
    print("predicted, cached and prompt tokens:", seen)
    assert all(abs(predicted - cached) <= BLOCK_TOKENS for predicted, cached, _ in seen), seen
    assert seen[-1][1] >= seen[-2][2] - 2 * BLOCK_TOKENS > 0, seen


def test_a_list_limits_the_choice_and_each_key_reaches_only_its_deployment(site: Site) -> None:
    received = site.chats("listed", 40)
    assert {(one.engine, one.headers["authorization"]) for one in received} == {(name, f"Bearer {name}") for name in ("a", "b", "provider")}
    asked = {call.body for call in choices(site.relay)}
    assert all((one.body in asked) == (one.engine != "provider") for one in received)


def test_a_provider_keeps_the_key_of_the_environment_beside_an_engine_without_a_key(site: Site) -> None:
    received = {(one.engine, one.headers.get("authorization")) for one in site.chats("keyless", 30)}
    assert received == {("keyless", None), ("provider", "Bearer provider")}


def test_a_deployment_has_its_own_tenant_and_token_and_no_key_of_a_provider(site: Site) -> None:
    (request,) = site.chats("team", 1)
    assert (request.engine, request.headers.get("authorization")) == ("of-team", None)
    calls = zip(site.relay.requests, site.relay.headers, strict=False)
    assert {(call.tenant_id, headers.get("authorization")) for call, headers in calls} == {("default", None), ("team", "Bearer team-token")}


def test_the_chosen_pod_of_a_headless_service_gets_the_request(site: Site) -> None:
    pairs = []
    for _ in range(12):
        body = {"model": "pods", "max_tokens": 1, "messages": [{"role": "user", "content": text(40)}]}
        pairs.append((site.post("/v1/chat/completions", body).headers["llm_provider-x-prefixd-engine"], site.received[-1].engine))
    assert set(pairs) == {("pod-2", "pod-2"), ("pod-3", "pod-3")}


def test_the_api_base_serves_while_prefixd_has_no_engine(site: Site) -> None:
    assert [request.engine for request in site.chats("unknown", 1)] == ["unregistered"]


def test_a_stored_response_stays_with_its_engine(site: Site) -> None:
    engines = Counter[str]()
    while min(engines["a"], engines["b"]) < 4:
        stored = site.post("/v1/responses", {"model": "listed", "input": text(40), "max_output_tokens": 16}).json()["id"]
        engines[owner := site.received[-1].engine] += 1
        if owner != "provider":
            wait_until("the id is reported", ending(site), timeout_s=10)
            site.received.clear()
            site.http.get(f"{site.url}/v1/responses/{stored}")
            assert [request.engine for request in site.received] == [owner]


@pytest.mark.parametrize("provider", PROVIDERS)
def test_an_aborted_stream_leaves_no_load(site: Site, provider: str) -> None:
    body = next(turns("messages", f"agent-{provider}")) | {"stream": True, "max_tokens": 20_000}
    with site.http.stream("POST", f"{site.url}/v1/messages", json=body) as response:
        lines = response.iter_lines()
        next(line for line in lines if "text_delta" in line)
        wait_until("the request is load", lambda: all(site.load()), timeout_s=10)
    wait_until("no load is left", lambda: not any(site.load()), timeout_s=4)
    assert getattr(ending(site)(), "event", None) == pb.Progress.CANCELLED


@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_the_sdks_stream_retry_and_abort(site: Site, api: str, unused_address: str) -> None:
    transport = prefixd.Transport(site.relay.address, engines=[site.vllm, unused_address])
    with httpx2.Client(transport=transport) as http:
        of_openai = openai.OpenAI(base_url="http://prefixd/v1", api_key="none", http_client=http, max_retries=0)
        of_anthropic = anthropic.Anthropic(base_url="http://prefixd", api_key="none", http_client=http, max_retries=0)

        def stream(tokens: int) -> Any:
            messages: Any = [{"role": "user", "content": text(40)}]
            if api == "responses":
                return of_openai.responses.create(model=VLLM_MODEL, input=messages, max_output_tokens=tokens, stream=True)
            if api == "messages":
                return of_anthropic.messages.create(model=VLLM_MODEL, messages=messages, max_tokens=tokens, stream=True)
            options: Any = {"include_usage": True}
            return of_openai.chat.completions.create(
                model=VLLM_MODEL, messages=messages, max_tokens=tokens, stream=True, stream_options=options
            )

        def has_retried() -> bool:
            assert len(list(stream(16))) > 2
            return bool([call for call in choices(site.relay) if call.body][-1].failed_attempts)

        wait_until("the engine without a server was chosen", has_retried, timeout_s=20)
        wait_until("the end is reported", end := ending(site), timeout_s=10)
        report = end()
        assert report is not None
        assert (report.event, report.prompt_tokens >= 40, report.output_tokens) == (pb.Progress.COMPLETED, True, 16)
        assert report.response_id.startswith("resp_") == (api == "responses")
        with stream(20_000) as events:
            next(events)
            wait_until("the request is load", lambda: all(site.load()), timeout_s=10)
        wait_until("no load is left", lambda: not any(site.load()), timeout_s=4)


async def test_engines_come_and_go_under_load_without_a_failed_request(site: Site) -> None:
    answers: list[tuple[int, str]] = []

    async def user(http: httpx.AsyncClient) -> None:
        while True:
            body = {"model": "scaled", "max_tokens": 8, "messages": [{"role": "user", "content": text(40)}]}
            response = await http.post("/v1/chat/completions", json=body)
            answers.append((response.status_code, response.headers.get("llm_provider-x-prefixd-engine", response.text)))

    async def until_engines_serve(count: int) -> None:
        start = len(answers)
        await until(lambda: len(answers) >= start + 40)
        await until(lambda: len({engine for _, engine in answers[-30:]}) == count)

    engines = [site.simulate("scaled")[1]]
    async with prefixd.AsyncClient(site.node.grpc) as client:
        while not (known := await client.list_engines("scaled")):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    wait_until_choosable(site.node, "default", "scaled", [known[0].replica_id])
    async with httpx.AsyncClient(base_url=site.url, headers=site.http.headers, timeout=60) as http:
        users = asyncio.gather(*(user(http) for _ in range(8)))
        await until_engines_serve(1)
        engines += [site.simulate("scaled")[1] for _ in range(2)]
        await until_engines_serve(3)
        engines[0].terminate()
        await until_engines_serve(2)
        engines[1].kill()
        await until_engines_serve(1)
        users.cancel()
        with suppress(asyncio.CancelledError):
            await users
    print(Counter(answers))
    assert {status for status, _ in answers} == {200}

"""`choose` of both clients, against nodes that the tests script."""

import asyncio
import signal
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

import prefixd
from prefixd import _choices, _failures, _progress
from prefixd._proto import gateway_pb2 as pb
from tests.conftest import Node, result, wait_until_choosable
from tests.fake_node import FakeNode

CHAT = "/v1/chat/completions"
BODY = b'{"messages": [{"role": "user", "content": "Hi"}], "model": "m"}'
ENGINES = [pb.Engine(replica_id=name, url=f"http://{name}:8000", headers={"x-rank": name}) for name in "abc"]


def first_engine(request: Any, _: object) -> Message:
    """Chooses the first engine that isn't excluded."""
    if not isinstance(request, pb.ChooseRequest):
        return pb.ReportProgressResponse()
    engine = next((engine for engine in ENGINES if engine.replica_id not in request.excluded_engines), None)
    engines = [] if request.known_engines_version == 7 else ENGINES
    return pb.ChooseResponse(engine=engine, reason="r", prompt_tokens=9, cached_tokens=8, is_exact=True, engines_version=7, engines=engines)


def choices(node: FakeNode) -> list[pb.ChooseRequest]:
    return [request for request in node.requests if isinstance(request, pb.ChooseRequest)]


def progress(node: FakeNode) -> list[pb.Progress]:
    return [event for request in node.requests if isinstance(request, pb.ReportProgressRequest) for event in request.progress]


def events(node: FakeNode) -> list[str]:
    return [pb.Progress.Event.Name(report.event) for report in progress(node)]


async def until(condition: Callable[[], object]) -> None:
    for _ in range(3000):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("the condition never held")


@asynccontextmanager
async def choose(client: Any, *arguments: Any, **keywords: Any) -> AsyncIterator[Any]:
    """The `with` statement of either client."""
    if isinstance(client, prefixd.AsyncClient):
        async with client.choose(*arguments, **keywords) as request:
            yield request
    else:
        with client.choose(*arguments, **keywords) as chosen:
            yield chosen


@pytest.fixture
def scripted(fake_node: Callable[..., FakeNode]) -> FakeNode:
    return fake_node(answer=first_engine)


@pytest.fixture
def client(connect: Callable[..., Any], scripted: FakeNode) -> Any:
    return connect(scripted.address, lookup_timeout=10)


async def test_a_request_is_sent_unchanged_and_its_progress_is_reported(client: Any, scripted: FakeNode) -> None:
    async with choose(client, BODY, CHAT, pool="p", tenant="t") as request:
        assert (request.engine, request.url, request.headers) == ("a", "http://a:8000", {"x-rank": "a"})
        assert (request.prompt_tokens, request.cached_tokens, request.is_exact, request.reason) == (9, 8, True, "r")
        request.first_token()
        request.first_token()
        await until(lambda: events(scripted))
        request.response_id = "resp_1"
    await until(lambda: len(events(scripted)) == 2)
    (call,) = choices(scripted)
    assert (call.body, call.path, call.pool, call.tenant_id) == (BODY, CHAT, "p", "t")
    assert progress(scripted) == [
        pb.Progress(request_id=call.request_id, event=pb.Progress.FIRST_TOKEN),
        pb.Progress(request_id=call.request_id, event=pb.Progress.COMPLETED, response_id="resp_1"),
    ]
    assert scripted.requests[-1].tenant_id == "t"


async def test_an_exception_and_a_closed_client_cancel_their_requests(client: Any, scripted: FakeNode) -> None:
    with pytest.raises(KeyError):
        async with choose(client, BODY, CHAT):
            raise KeyError
    request = await result(client.choose(BODY, CHAT))
    await result(client.close())
    request.complete()
    assert events(scripted) == ["CANCELLED", "CANCELLED"]


async def test_an_open_request_is_reported_until_it_is_dropped(client: Any, scripted: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_progress, "_RUNNING_INTERVAL_S", 0.02)
    request = await result(client.choose(BODY, CHAT))
    await until(lambda: events(scripted)[:2] == ["RUNNING", "RUNNING"])
    del request
    await until(lambda: "CANCELLED" in events(scripted))
    await until(lambda: not any(thread.name == "prefixd-progress" for thread in threading.enumerate()))


async def test_overlapping_attempts_share_an_id(connect: Callable[..., Any], fake_node: Callable[..., FakeNode]) -> None:
    silent, working = fake_node(answer=first_engine, hangs=True), fake_node(answer=first_engine)
    client = connect([silent.address, working.address], lookup_timeout=10)
    while not choices(silent):
        async with choose(client, BODY, CHAT) as request:
            assert request.reason == "r"
    await result(client.close())
    ids = [call.request_id for call in choices(working)]
    assert choices(silent)[0].request_id in ids
    assert {report.request_id for report in progress(working)} == set(ids)
    assert progress(silent) == []


async def test_a_failed_engine_is_avoided_for_a_while(client: Any, scripted: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [time.monotonic()]
    monkeypatch.setattr(_failures, "time", SimpleNamespace(monotonic=lambda: now[0]))
    async with choose(client, BODY, CHAT) as request:
        assert await result(request.retry(500))
        assert await result(request.retry(429))
        assert request.engine == "c"
    async with choose(client, BODY, CHAT) as request:
        assert request.engine == "b"
    now[0] += 11
    async with choose(client, BODY, CHAT) as request:
        assert request.engine == "a"
    await result(client.close())
    assert len({call.request_id for call in choices(scripted)}) == 5
    assert sorted(report.status for report in progress(scripted) if report.event == pb.Progress.FAILED) == [429, 500]


async def test_failed_engines_are_tried_again_if_no_other_is_left(client: Any) -> None:
    async with choose(client, BODY, CHAT) as request:
        assert [await result(request.retry()) for _ in range(4)] == [True, True, False, False]
        assert request.engine is None
    async with choose(client, BODY, CHAT) as request:
        assert (request.engine, request.reason) == ("a", "r")


def refuse(node: FakeNode, reason: str) -> None:
    """Lets a node answer without an engine."""
    node.answer = lambda request, context: (
        pb.ChooseResponse(reason=reason) if isinstance(request, pb.ChooseRequest) else first_engine(request, context)
    )


async def engine_of(client: Any, **keywords: Any) -> Any:
    async with choose(client, BODY, CHAT, **keywords) as request:
        return request.engine


async def test_a_response_id_ends_the_delay_of_its_batch(client: Any, scripted: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_progress, "_BATCH_INTERVAL_S", 400)
    async with choose(client, BODY, CHAT) as request:
        request.first_token()
        await until(lambda: len(events(scripted)) == 1)
        await engine_of(client)
        await engine_of(client)
        assert len(events(scripted)) == 1, "only the first report is sent at once"
        request.response_id = "resp_1"
    await until(lambda: "resp_1" in [report.response_id for report in progress(scripted)])


def test_an_interrupted_choice_is_cancelled(fake_node: Callable[..., FakeNode]) -> None:
    def interrupt(request: Any, context: object) -> Message:
        if isinstance(request, pb.ChooseRequest):
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            node.released.wait()
        return first_engine(request, context)

    node = fake_node(answer=interrupt)
    # A background job of a shell ignores the signal.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with prefixd.Client(node.address, lookup_timeout=30, timeout=30) as client, pytest.raises(KeyboardInterrupt):
            client.choose(BODY, CHAT)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert progress(node) == [pb.Progress(request_id=choices(node)[0].request_id, event=pb.Progress.CANCELLED)]


async def test_the_fallback_keeps_few_choosers(client: Any, scripted: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_choices, "_MAX_MODELS", 2)
    await engine_of(client)
    scripted.code = grpc.StatusCode.UNIMPLEMENTED
    for model in "uvwxyz":
        await engine_of(client, model=model, engines=["x:1"])
    assert len(client._choices._choosers) == 2
    assert await engine_of(client) is not None


async def test_an_empty_list_of_endpoints_allows_none(unused_address: str) -> None:
    async with prefixd.AsyncRouteClient(f"http://{unused_address}") as router:
        for endpoints in ([], [""], iter(())):
            assert await router.choose_engine({"model": "m"}, endpoints=endpoints) == prefixd.EngineChoice(reason="none_allowed")


async def test_a_stored_response_stays_with_its_engine(client: Any, scripted: FakeNode) -> None:
    assert await engine_of(client) == "a"

    def only_b(request: Any, context: object) -> Message:
        if not isinstance(request, pb.ChooseRequest):
            return first_engine(request, context)
        if "b" in request.excluded_engines:
            return pb.ChooseResponse(reason="none_allowed", engines_version=7)
        return pb.ChooseResponse(engine=ENGINES[1], reason="stored_response", engines_version=7)

    scripted.answer = only_b
    # The second request gets the engine although the client avoids it.
    for _ in range(2):
        async with choose(client, BODY, CHAT) as request:
            assert (request.engine, request.reason) == ("b", "stored_response")
            assert not await result(request.retry(503))


async def test_engines_that_the_nodes_rule_out_get_no_request(client: Any, scripted: FakeNode) -> None:
    assert await engine_of(client) == "a"
    for reason in ("no_engine", "starting", "busy", "unknown_body"):
        refuse(scripted, reason)
        assert await engine_of(client) is not None, reason
    for reason in ("unknown_pool", "none_allowed", "unknown_model"):
        refuse(scripted, reason)
        async with choose(client, BODY, CHAT, engines=["a"]) as request:
            assert (request.engine, request.reason) == (None, reason)
    refuse(scripted, "starting")
    assert await engine_of(client) is None, "the client no longer knows the engines"


async def test_an_empty_cluster_leaves_the_engines_for_a_minute(client: Any, scripted: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [time.monotonic()]
    monkeypatch.setattr(_choices, "time", SimpleNamespace(monotonic=lambda: now[0]))
    await engine_of(client)
    now[0] += 3600
    # This answer has only the version of the list.
    await engine_of(client)
    refuse(scripted, "no_engine")
    now[0] += 59
    assert await engine_of(client) is not None
    now[0] += 2
    assert await engine_of(client) is None
    # A removed engine is still registered.
    client._choices.learn_registered("default", "m", [prefixd.Engine("a", "http://a:8000")])
    assert await engine_of(client) is None
    assert await engine_of(client, engines=["x:1"]) == "x:1"


@pytest.mark.parametrize("code", [grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.OUT_OF_RANGE, grpc.StatusCode.PERMISSION_DENIED])
async def test_the_fallback_uses_the_last_known_engines_of_the_model(
    client: Any, scripted: FakeNode, code: grpc.StatusCode, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        (await result(client.choose(BODY, CHAT))).complete()
    assert [call.known_engines_version for call in choices(scripted)] == [0, 7]
    scripted.code = code

    async with choose(client, BODY, CHAT, exclude=["a:8000", "http://b:8000/"]) as request:
        assert (request.engine, request.url, request.headers) == ("c", "http://c:8000", {"x-rank": "c"})
        assert (request.reason, request.is_exact, type(request.error)) == ("fallback", False, prefixd.RefusedError)
    async with choose(client, token_ids=[1, 2], model="m", engines=["b"]) as request:
        assert request.url == "http://b:8000"
    async with choose(client, {"model": "other"}, CHAT) as request:
        assert request.engine is None
    async with choose(client, {"model": "other"}, CHAT, engines=["http://x:1"]) as request:
        assert request.url == "http://x:1"
    assert len(caplog.records) == 1


async def test_a_nested_model_does_not_change_the_engines_of_that_model(client: Any, scripted: FakeNode) -> None:
    (await result(client.choose({"metadata": {"model": "other"}, "model": "m"}, CHAT))).complete()
    scripted.code = grpc.StatusCode.UNIMPLEMENTED
    assert (await result(client.choose({"model": "other"}, CHAT))).engine is None
    assert (await result(client.choose({"model": "m"}, CHAT))).engine is not None


async def test_the_fallback_keeps_conversations_together_and_spreads_load(client: Any, scripted: FakeNode) -> None:
    scripted.code = grpc.StatusCode.UNIMPLEMENTED

    async def start(*texts: str) -> Any:
        messages = [{"role": "system", "content": "Be brief."}, *({"role": "user", "content": text} for text in texts)]
        return await result(client.choose({"model": "m", "messages": messages}, CHAT, engines=["a", "b", "c"]))

    used = set()
    for number in range(20):
        first = await start(f"question {number}")
        first.complete()
        second = await start(f"question {number}", "Why?")
        second.complete()
        assert first.engine == second.engine
        used.add(first.engine)
    assert used == {"a", "b", "c"}
    counts = Counter([(await start("same")).engine for _ in range(30)])
    assert min(counts[engine] for engine in used) >= 5, counts


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xff{",
        b"[" * 100_000,
        "\ud800",
        b"[]",
        *(f'{{"model": [], "messages": {value}}}' for value in ("1", '{"a": 1}', "[1]", "[{}]")),
    ],
    ids=range(9),
)
async def test_no_prompt_raises_an_exception(client: Any, scripted: FakeNode, body: object) -> None:
    for scripted.code in (None, grpc.StatusCode.INTERNAL):
        assert (await result(client.choose(body, "/\ud800", engines=["a"]))).engine == "a"
        assert (await result(client.choose(token_ids=[-1, "x"], model="m", engines=["a"]))).engine == "a"


async def test_requests_do_not_wait_during_an_outage(
    connect: Callable[..., Any], scripted: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [time.monotonic()]
    monkeypatch.setattr(_choices, "time", SimpleNamespace(monotonic=lambda: now[0]))
    client = connect(scripted.address, lookup_timeout=0.1)
    scripted.code = grpc.StatusCode.UNAVAILABLE
    assert (await result(client.choose(BODY, CHAT, engines=["x:1"]))).url == "http://x:1"
    scripted.code = None
    object.__setattr__(client._config, "lookup_timeout", 10)
    assert isinstance((await result(client.choose(BODY, CHAT, engines=["x:1"]))).error, prefixd.UnavailableError)
    now[0] += 2
    assert [(await result(client.choose(BODY, CHAT, engines=["x:1"]))).reason for _ in range(2)] == ["r", "r"]


async def test_an_outage_ends_when_a_request_is_told_to_wait(connect: Callable[..., Any], scripted: FakeNode) -> None:
    client = connect(scripted.address, lookup_timeout=0.1)
    scripted.code = grpc.StatusCode.UNAVAILABLE
    for _ in range(2):
        await result(client.choose(BODY, CHAT))
    scripted.code = None
    object.__setattr__(client._config, "lookup_timeout", 10)

    def wait_once(request: Any, context: object) -> Message:
        if isinstance(request, pb.ChooseRequest) and not request.waiting_request_id:
            return pb.ChooseResponse(retry_after_ms=1, reason="backlog")
        return first_engine(request, context)

    scripted.answer = wait_once
    outages = []
    await result(client.choose(BODY, CHAT, on_wait=lambda *_: outages.append(client._choices.outage(10))))
    assert outages == [None]


async def test_a_first_body_that_is_too_large_gets_an_engine(connect: Callable[..., Any], node: Node) -> None:
    with prefixd.Client(node.grpc, tenant="large") as producer:
        producer.report_blocks("a", "m", prefixd.block_hashes(range(16), 16), 16)
    wait_until_choosable(node, "large", "m", ["a"])
    client = connect(node.grpc, tenant="large", lookup_timeout=10)
    async with choose(client, {"model": "m", "prompt": "x" * (9 << 20)}, "/v1/completions") as request:
        assert request.engine == "a"

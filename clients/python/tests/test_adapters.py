"""The cases that the adapters of all languages pass, with a scripted node and engines that have the habits of real ones."""

import asyncio
import gzip
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass, field
from typing import Any

import grpc
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from google.protobuf.message import Message

from prefixd._proto import gateway_pb2 as pb
from tests.adapters import ERRORS, NAMES, NO_RESPONSE, Reply, Send, open_adapter
from tests.fake_node import FakeNode
from tests.test_choose import BODY, CHAT, choices, events, progress, until

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
EVENTS = {"content-type": "text/event-stream; charset=utf-8"}
BREAK = object()
"""A part of a stream at which the engine's connection breaks."""


def data(**fields: object) -> bytes:
    return b"data: " + json.dumps(fields).encode() + b"\n\n"


def streaming(*parts: object, headers: dict[str, str] = EVENTS) -> Handler:
    """Returns an engine that sends the headers, and then each of the bytes. It waits at each `asyncio.Event`."""

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)
        for part in parts:
            if isinstance(part, bytes):
                await response.write(part)
            elif isinstance(part, asyncio.Event):
                await part.wait()
            elif request.transport is not None:
                request.transport.close()
        return response

    return answer


def whole(status: int = 200, **fields: object) -> Handler:
    async def answer(_: web.BaseRequest) -> web.StreamResponse:
        response = web.json_response(fields, status=status, headers={"retry-after": "7"})
        response.enable_compression()
        return response

    return answer


@dataclass
class Site:
    """An adapter, a node that chooses the first engine that isn't excluded, and the engines."""

    send: Send
    node: FakeNode
    stack: AsyncExitStack
    engines: list[pb.Engine] = field(default_factory=list)
    received: list[tuple[web.BaseRequest, bytes]] = field(default_factory=list)
    running: int = 0

    async def add(self, *engines: Handler | str) -> None:
        """Adds engines with the ids a, b and so on. A text is the URL of an engine."""
        for engine in engines:
            url = engine if isinstance(engine, str) else await self._start(engine)
            name = "abcdefgh"[len(self.engines)]
            self.engines.append(pb.Engine(replica_id=name, url=url, headers={f"x-of-{name}": "1", "x-data-parallel-rank": name}))

    async def _start(self, handler: Handler) -> str:
        async def answer(request: web.BaseRequest) -> web.StreamResponse:
            self.received.append((request, await request.content.read()))
            self.running += 1
            try:
                return await handler(request)
            finally:
                self.running -= 1

        return f"http://127.0.0.1:{(await self.stack.enter_async_context(RawTestServer(answer))).port}"

    def answer(self, call: Any, _: object) -> Message:
        if not isinstance(call, pb.ChooseRequest):
            return pb.ReportProgressResponse()
        engine = next((engine for engine in self.engines if engine.replica_id not in call.excluded_engines), None)
        return pb.ChooseResponse(engine=engine, reason="load" if engine else "none_allowed", engines=self.engines, engines_version=1)

    def post(self, path: str = CHAT, body: bytes = BODY, headers: dict[str, str] | None = None) -> AbstractAsyncContextManager[Reply]:
        return self.send("POST", path, body, {"content-type": "application/json", "accept-encoding": "gzip", **(headers or {})})

    async def reports(self, *expected: str) -> list[pb.Progress]:
        await until(lambda: len(events(self.node)) >= len(expected))
        assert events(self.node) == list(expected)
        return progress(self.node)


def usage(report: pb.Progress) -> tuple[int | None, ...]:
    return report.prompt_tokens, *(getattr(report, name) if report.HasField(name) else None for name in ("cached_tokens", "output_tokens"))


@pytest.fixture(params=NAMES)
async def site(request: pytest.FixtureRequest, fake_node: Callable[..., FakeNode]) -> AsyncIterator[Site]:
    node = fake_node()
    async with AsyncExitStack() as stack:
        site = Site(await stack.enter_async_context(open_adapter(request.param, node.address)), node, stack)
        node.answer = site.answer
        yield site


CHAT_USAGE = {"prompt_tokens": 90, "prompt_tokens_details": {"cached_tokens": 64}, "completion_tokens": 3}
TOKEN = data(choices=[{"delta": {"content": 'a "usage": {"prompt_tokens": 1} [DONE]'}}], usage=None)
# Some engines repeat the tools before and after the usage.
TOOLS = [{"parameters": {"usage": {"type": "string"}, "error": {"type": "string"}}, "description": "x" * 40_000}]
RESPONSES_USAGE = {"input_tokens": 90, "input_tokens_details": {"cached_tokens": 64}, "output_tokens": 3}
MESSAGES_USAGE = {"input_tokens": 20, "cache_read_input_tokens": 64, "cache_creation_input_tokens": 6, "output_tokens": 1}
STREAMS = {
    CHAT: (
        b": keep-alive\n\n" + data(choices=[{"delta": {"role": "assistant", "content": ""}}]),
        TOKEN,
        data(choices=[], usage=CHAT_USAGE) + b"data: [DONE]\n\n",
    ),
    "/v1/responses": (
        b"event: response.created\n"
        + data(response={"id": "resp_1", "tools": TOOLS, "usage": None}, type="response.created")
        + data(type="response.in_progress"),
        data(type="response.output_text.delta", delta="a"),
        data(type="response.completed", response={"id": "resp_1", "error": None, "usage": RESPONSES_USAGE, "tools": TOOLS}),
    ),
    "/v1/messages": (
        data(type="message_start", message={"usage": MESSAGES_USAGE}) + b"event: ping\r\n" + data(type="ping"),
        data(type="content_block_delta", delta={"text": "a"}) * 600,
        data(type="message_delta", usage={"output_tokens": 3}) + data(type="message_stop"),
    ),
}


async def test_the_chosen_engine_gets_the_request_that_the_node_has_seen(site: Site) -> None:
    await site.add(whole(usage=CHAT_USAGE))
    site.engines[0].url += "/root"
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    headers = {"authorization": "Bearer k", "x-request-id": "id", "traceparent": trace, "x-data-parallel-rank": "9"}
    async with site.post(f"{CHAT}?a=b%20c", headers=headers) as reply:
        assert (reply.status, reply.engine, json.loads(await reply.read())) == (200, "a", {"usage": CHAT_USAGE})
    (call,), ((request, body),) = choices(site.node), site.received
    assert (call.tenant_id, call.path, call.body, call.log_id, call.traceparent) == ("default", CHAT, BODY, "id", trace)
    assert (request.url.origin().human_repr().rstrip("/") + "/root", request.query["a"]) == (site.engines[0].url, "b c")
    assert (request.path, body, request.headers["authorization"]) == (f"/root{CHAT}", BODY, "Bearer k")
    assert request.headers.getall("x-data-parallel-rank") == ["a"]
    assert usage((await site.reports("COMPLETED"))[0]) == (90, 64, 3)


@pytest.mark.parametrize("path", STREAMS)
async def test_a_stream_passes_unchanged_while_its_progress_is_reported(site: Site, path: str) -> None:
    preamble, tokens, ending = STREAMS[path]
    prefill, decoding = asyncio.Event(), asyncio.Event()
    cut = ending.index(b"tokens")
    await site.add(streaming(preamble, prefill, tokens[:9], tokens[9:], decoding, ending[:cut], ending[cut:], asyncio.Event()))
    async with site.post(path) as reply:
        assert await reply.read(len(preamble)) == preamble
        # Reports keep their order, so the end of a later request shows that the preamble was no first token.
        site.engines.clear()
        await site.add(whole())
        async with site.post() as other:
            await other.read()
        await site.reports("COMPLETED")
        prefill.set()
        assert await reply.read(len(tokens)) == tokens
        await site.reports("COMPLETED", "FIRST_TOKEN")
        decoding.set()
        # Like the SDKs, the client doesn't wait for the end of the body.
        assert await reply.read(len(ending)) == ending
    last = (await site.reports("COMPLETED", "FIRST_TOKEN", "COMPLETED"))[-1]
    assert (usage(last), last.response_id) == ((90, 64, 3), "resp_1" if "responses" in path else "")


async def test_an_aborted_stream_ends_on_the_engine_and_on_the_node(site: Site) -> None:
    preamble, tokens, _ = STREAMS["/v1/messages"]
    await site.add(streaming(preamble + tokens, asyncio.Event()))
    async with site.post("/v1/messages") as reply:
        await reply.read(len(preamble + tokens))
    assert usage((await site.reports("FIRST_TOKEN", "CANCELLED"))[1]) == (90, 64, None)
    await until(lambda: site.running == 0)


@pytest.mark.parametrize("site", [name for name in NAMES if not name.endswith("-sync")], indirect=True)
async def test_a_request_that_is_given_up_during_the_prefill_is_cancelled(site: Site) -> None:
    await site.add(streaming(asyncio.Event()), whole())
    request = asyncio.create_task(site.post().__aenter__())
    await until(lambda: site.running == 1)
    request.cancel()
    await site.reports("CANCELLED")
    await until(lambda: site.running == 0)
    assert len(site.received) == 1


@pytest.mark.parametrize(
    ("first", "second", "statuses"),
    [(whole(500), whole(429), [500, 429]), ("refuses", streaming(BREAK), [0, 0]), ("", whole(503), [0, 503])],
    ids=["statuses", "connections", "no_address"],
)
async def test_other_engines_take_over_until_the_body_begins(
    site: Site, unused_address: str, first: Handler | str, second: Handler, statuses: list[int]
) -> None:
    await site.add(f"http://{unused_address}" if first == "refuses" else first, second, whole(ok=True))
    async with site.post() as reply:
        assert (reply.status, reply.engine, await reply.read()) == (200, "c", b'{"ok": true}')
    reports = await site.reports("FAILED", "FAILED", "COMPLETED")
    assert [(report.status, report.is_retried) for report in reports[:2]] == [(status, True) for status in statuses]
    request, body = site.received[-1]
    assert (body, [name.lower() for name in request.headers if name.lower().startswith("x-of-")]) == (BODY, ["x-of-c"])


@pytest.mark.parametrize(("status", "engines", "attempts"), [(503, 4, 3), (429, 2, 2), (400, 2, 1)])
async def test_the_caller_gets_the_last_failure(site: Site, status: int, engines: int, attempts: int) -> None:
    await site.add(*(whole(status, number=number + 1) for number in range(engines)))
    async with site.post() as reply:
        assert (reply.status, reply.headers["retry-after"], json.loads(await reply.read())) == (status, "7", {"number": attempts})
        assert reply.engine == site.engines[attempts - 1].replica_id
    assert {report.status for report in await site.reports(*["FAILED"] * attempts)} == {status}


async def test_a_response_may_lack_a_body(site: Site) -> None:
    async def no_content(_: web.BaseRequest) -> web.StreamResponse:
        return web.Response(status=204)

    await site.add(no_content)
    async with site.send("DELETE", "/v1/responses/resp_1", b"", {}) as reply:
        assert (reply.status, reply.engine, await reply.read()) == (204, "a", b"")
    await site.reports("COMPLETED")


async def test_a_request_for_a_stored_response_is_not_retried(site: Site, unused_address: str) -> None:
    await site.add(f"http://{unused_address}")
    site.node.answer = lambda *_: pb.ChooseResponse(engine=site.engines[0], reason="stored_response")
    async with site.send("GET", "/v1/responses/resp_1", b"", {}) as reply:
        assert reply.status == NO_RESPONSE
    await site.reports("FAILED")
    assert [call.path for call in choices(site.node)] == ["/v1/responses/resp_1"]


async def test_a_stream_that_breaks_or_has_an_error_is_a_failure(site: Site) -> None:
    has_begun, error = asyncio.Event(), data(error={"message": "too long", "code": 400}) + b"data: [DONE]\n\n"
    await site.add(streaming(error))
    async with site.post() as reply:
        assert await reply.read() == error
    site.engines.clear()
    await site.add(streaming(TOKEN, has_begun, BREAK), whole())
    async with site.post() as reply:
        assert await reply.read(len(TOKEN)) == TOKEN
        has_begun.set()
        with pytest.raises(ERRORS):
            await reply.read()
    assert [report.status for report in await site.reports("FAILED", "FIRST_TOKEN", "FAILED")] == [400, 0, 0]


async def test_a_stream_that_is_compressed_unasked_passes_unchanged(site: Site) -> None:
    body = gzip.compress(TOKEN)
    await site.add(streaming(body, headers=EVENTS | {"content-encoding": "gzip"}))
    async with site.post() as reply:
        assert (await reply.read(), reply.headers["content-encoding"]) == (body, "gzip")
    await site.reports("FIRST_TOKEN", "COMPLETED")


async def test_a_request_waits_in_the_queue(site: Site) -> None:
    await site.add(whole())
    waits = [pb.ChooseResponse(retry_after_ms=1, reason="backlog")] * 2
    site.node.answer = lambda *call: waits.pop() if waits else site.answer(*call)
    async with site.post() as reply:
        assert reply.status == 200
    first, *polls = choices(site.node)
    assert (first.max_wait_ms >= 15_000, [poll.waiting_request_id for poll in polls]) == (True, [first.request_id] * 2)


async def test_requests_without_json_reach_an_engine(site: Site) -> None:
    await site.add(whole(data=[]))
    form = b'--b\r\nContent-Disposition: form-data; name="model"\r\n\r\nwhisper\r\n--b--\r\n'
    async with site.post("/v1/audio/transcriptions", form, {"content-type": "multipart/form-data; boundary=b"}) as reply:
        assert (reply.status, site.received[0][1]) == (200, form)
    async with site.send("GET", "/v1/models", b"", {}) as reply:
        assert await reply.read() == b'{"data": []}'
    assert [(call.model, call.body) for call in choices(site.node)] == [("whisper", b""), ("", b"")]


@pytest.mark.parametrize("head", [b'name="model"\r\nContent-Type: text/plain\r\nContent-Length: 7', b"name=model"])
async def test_the_model_of_a_form_may_have_further_headers_or_no_quotes(site: Site, head: bytes) -> None:
    await site.add(whole())
    parts = [b"name=model_kind\r\n\r\nsmall", head + b"\r\n\r\nwhisper"]
    form = b"".join(b"--b\r\nContent-Disposition: form-data; " + part + b"\r\n" for part in parts) + b"--b--\r\n"
    async with site.post("/v1/audio/transcriptions", form, {"content-type": "multipart/form-data; boundary=b"}):
        assert [call.model for call in choices(site.node)] == ["whisper"]


async def test_the_last_known_engines_serve_without_the_nodes(site: Site) -> None:
    await site.add(whole())
    for site.node.code in (None, grpc.StatusCode.UNIMPLEMENTED):
        async with site.post() as reply:
            assert (reply.status, reply.engine) == (200, "a")


async def test_a_request_without_an_engine_gets_the_reason(site: Site) -> None:
    for reason, status, body in [("unknown_model", 404, BODY), ("no_engine", 503, BODY), ("body_too_large", 413, bytes((64 << 20) + 1))]:
        site.node.answer = lambda *_, reason=reason: pb.ChooseResponse(reason=reason)
        async with site.post(body=body) as reply:
            assert (reply.status, reply.headers["x-prefixd-reason"]) == (status, reason)

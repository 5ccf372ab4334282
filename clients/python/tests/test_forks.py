"""Clients in the child of a fork. Each parent is a process of its own, because the tests' process has gRPC servers."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable

import grpc
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from google.protobuf.message import Message

from prefixd._proto import gateway_pb2 as pb
from tests.fake_node import FakeNode
from tests.test_choose import choices, events, first_engine

PROGRAM = """
import asyncio, os, sys
from prefixd import AsyncClient, Client, Transport

settings = dict(servers=sys.argv[1], lookup_timeout=10, timeout=10)

def choose(client):
    with client.choose(token_ids=[1], model="m") as request:
        print(request.reason, flush=True)

async def choose_async(client):
    async with await client.choose(token_ids=[1], model="m") as request:
        print(request.reason, flush=True)

async def choose_and_close(client):
    async with client:
        await choose_async(client)

{before}
if os.fork() == 0:
    try:
        {child}
    except RuntimeError as error:
        print(error, flush=True)
    os._exit(0)
assert os.wait()[1] == 0
{after}
"""


def run(node: FakeNode, before: str, child: str, after: str = "", **environment: str) -> list[str]:
    """Returns the output of a program that forks."""
    command = [sys.executable, "-c", PROGRAM.format(before=before, child=child, after=after), node.address]
    result = subprocess.run(command, capture_output=True, text=True, env=os.environ | environment, timeout=50, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


@pytest.fixture
def scripted(fake_node: Callable[..., FakeNode]) -> FakeNode:
    return fake_node(answer=first_engine)


def test_parent_and_child_each_end_their_own_requests(scripted: FakeNode) -> None:
    before = "client = Client(**settings); request = client.choose(token_ids=[1], model='m')"
    assert run(scripted, before, "choose(client); client.close()", "request.complete(); choose(client); client.close()") == ["r", "r"]
    assert [event for event in events(scripted) if event != "RUNNING"] == ["COMPLETED"] * 3
    assert [call.known_engines_version for call in choices(scripted)] == [0, 7, 7]


def test_a_child_falls_back_to_the_engines_that_its_parent_knew(scripted: FakeNode) -> None:
    def answer_once(request: object, context: grpc.ServicerContext) -> Message:
        if isinstance(request, pb.ChooseRequest) and len(choices(scripted)) > 1:
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "")
        return first_engine(request, context)

    scripted.answer = answer_once
    child = "print(bool(client.choose(token_ids=[1], model='m').url), flush=True)"
    assert run(scripted, "client = Client(**settings); choose(client)", child) == ["r", "True"]


@pytest.mark.parametrize("before", ["", "asyncio.run(choose_and_close(AsyncClient(**settings)))"])
def test_asyncio_works_unless_the_parent_has_a_used_client(scripted: FakeNode, before: str) -> None:
    assert run(scripted, f"client = AsyncClient(**settings); {before}", "asyncio.run(choose_and_close(client))")[-1] == "r"


@pytest.mark.parametrize("client", ["client", "AsyncClient(**settings)"])
def test_asyncio_raises_an_error_if_the_parent_has_a_used_client(scripted: FakeNode, client: str) -> None:
    before = "client = AsyncClient(**settings); loop = asyncio.new_event_loop(); loop.run_until_complete(choose_async(client))"
    _, error = run(scripted, before, f"asyncio.run(choose_async({client}))", "loop.run_until_complete(client.close())")
    assert "make the first call after the fork" in error


def test_a_closed_client_does_not_block_a_fork(scripted: FakeNode) -> None:
    before = "client = AsyncClient(**settings); asyncio.run(choose_and_close(client))"
    _, error = run(scripted, before, "asyncio.run(choose_async(client))")
    assert "make the first call after the fork" in error


def test_a_client_raises_an_error_without_the_fork_support_of_grpc(scripted: FakeNode) -> None:
    _, error = run(scripted, "client = Client(**settings); choose(client)", "choose(client)", GRPC_ENABLE_FORK_SUPPORT="0")
    assert "GRPC_ENABLE_FORK_SUPPORT" in error


def test_an_inherited_reporter_raises_an_error(scripted: FakeNode) -> None:
    scripted.code = grpc.StatusCode.UNIMPLEMENTED
    before = "reporter = Client(**settings).report_engine('r', 'm', block_tokens=16)"
    (error,) = run(scripted, before, "reporter.close(); reporter.clear()", "reporter.clear()")
    assert "call report_engine after the fork" in error


async def test_a_child_does_not_read_from_the_connections_of_its_parents_transport(scripted: FakeNode) -> None:
    async def name_connection(request: web.BaseRequest) -> web.Response:
        return web.Response(text=str(request.get_extra_info("peername")))

    async with RawTestServer(name_connection) as engine:
        scripted.answer = lambda *_: pb.ChooseResponse(engine=pb.Engine(replica_id="a", url=f"http://127.0.0.1:{engine.port}"))
        ask = "print(http.get('http://prefixd/v1/models').text, flush=True)"
        before = f"import httpx2; http = httpx2.Client(transport=Transport(Client(**settings))); {ask}"
        of_parent, of_child, _ = await asyncio.to_thread(run, scripted, before, ask, ask)
    assert of_child != of_parent

"""Calls to real nodes."""

import json
import subprocess
import sys
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import prefixd
from tests.conftest import Node, following, result

Connect = Callable[..., Any]
TOKENS = list(range(330))
"""Prompt of 20 blocks and a part of one. Nodes ignore matches of less than 64 tokens."""


@pytest.fixture
def tenant() -> str:
    return str(uuid.uuid4())


async def test_a_reported_prompt_is_found_by_tokens_and_hashes(connect: Connect, node: Node, tenant: str) -> None:
    client = connect(node.grpc, tenant=tenant, lookup_timeout=5)
    reporter = client.report_engine("r1", "m", block_tokens=16, address="http://r1:8000", role=prefixd.Role.PREFILL)
    hashes = reporter.add_tokens(TOKENS)
    reporter.add_tokens(TOKENS[:80], adapter="lora", tier=prefixd.CacheTier.T2)
    reporter.add_tokens(TOKENS[:160], cache_salt="secret")
    reporter.set_stats(prefixd.ReplicaStats(hit_rate=0.5, waiting_requests=3))
    await result(reporter.flush())

    by_tokens = await result(client.lookup_route("m", TOKENS))
    by_hashes = await result(client.lookup_route("m", block_hashes=hashes, block_tokens=16))
    for route in (by_tokens, by_hashes):
        assert (route.best, route.reason, route.replicas[0].matched_tokens) == ("r1", "PREFIX_MATCH", 320)
        assert route.replicas[0].tier is prefixd.CacheTier.T1
    adapted = await result(client.lookup_route("m", TOKENS, adapter="lora"))
    assert (adapted.replicas[0].matched_tokens, adapted.replicas[0].tier) == (80, prefixd.CacheTier.T2)
    assert (await result(client.lookup_route("m", TOKENS, cache_salt="secret"))).replicas[0].matched_tokens == 160
    assert (await result(client.lookup_route("m", prompt_text="Hello"))).error is None

    state = await result(client.get_cache_state("m"))
    assert (state.total_prefixes, state.stats["r1"].waiting_requests, state.stats["r1"].kv_usage) == (20 + 5 + 10, 3, None)
    registered = state.registered["r1"]
    assert (registered.state, registered.role) == (prefixd.ReplicaState.ACTIVE, prefixd.Role.PREFILL)

    reporter.remove(hashes[4:])
    await result(reporter.flush())
    assert (await result(client.lookup_route("m", TOKENS))).replicas[0].matched_tokens == 64
    reporter.clear()
    await result(reporter.flush())
    assert (await result(client.lookup_route("m", TOKENS))).reason != "PREFIX_MATCH"

    await result(reporter.close())
    assert (await result(client.get_cache_state("m"))).registered["r1"].state is prefixd.ReplicaState.LEAVING


async def test_blocks_can_be_reported_without_registration(connect: Connect, node: Node, tenant: str) -> None:
    client = connect(node.grpc, tenant=tenant, lookup_timeout=5)
    hashes = prefixd.block_hashes(TOKENS, 16)
    await result(client.report_blocks("r2", "m", hashes, 16))
    assert (await result(client.lookup_route("m", TOKENS))).best == "r2"
    await result(client.publish_event(prefixd.EventType.PREFIX_EVICTED, "r2", "m", prefix_hash=hashes[0]))
    assert (await result(client.lookup_route("m", TOKENS))).reason != "PREFIX_MATCH"
    with pytest.raises(ValueError, match="PREFIX_ADDED can't be published"):
        await result(client.publish_event(prefixd.EventType.PREFIX_ADDED, "r2", "m"))


async def test_streams_have_events_and_metrics(connect: Connect, node: Node, tenant: str) -> None:
    client = connect(node.grpc, tenant=tenant, timeout=10)
    # An event before the stream, which begins with the next one.
    await result(client.report_blocks("r", "m", [b"a"], 64))
    events = client.stream_cache_events()
    await result(events.__enter__() if isinstance(client, prefixd.Client) else events.__aenter__())
    await result(client.report_blocks("r", "m", [b"b"], 64))
    await result(client.publish_event(prefixd.EventType.PREFIX_EVICTED, "r", "m", prefix_hash=b"b"))
    added, evicted = await following(events), await following(events)
    assert (added.type, added.replica_id, added.model, added.tenant) == (prefixd.EventType.PREFIX_ADDED, "r", "m", tenant)
    assert (added.prefix_hash, added.hash_scheme) == (b"b", "vllm")
    assert (evicted.type, evicted.prefix_hash) == (prefixd.EventType.PREFIX_EVICTED, b"b")
    assert evicted.position > added.position
    events.close()

    metrics = client.stream_metrics(["prefixd_build_info"], interval=1)
    metric = await following(metrics)
    assert (metric.name, metric.value, metric.node) == ("prefixd_build_info", 1, node.grpc)
    metrics.close()


async def test_the_older_of_two_reporters_stops(connect: Connect, node: Node, tenant: str) -> None:
    client = connect(node.grpc, tenant=tenant)
    old = client.report_engine("r", "m", block_tokens=16)
    await result(old.flush())
    new = client.report_engine("r", "m", block_tokens=16)
    await result(new.flush())
    old.add_tokens(TOKENS)
    with pytest.raises(prefixd.ReplacedError, match="give each engine its own replica id"):
        await result(old.flush())
    for reporter in (old, new):
        await result(reporter.close())


async def test_an_invalid_registration_is_refused(connect: Connect, node: Node) -> None:
    reporter = connect(node.grpc).report_engine("", "m", block_tokens=16)
    with pytest.raises(prefixd.RefusedError, match="replica_id is empty"):
        await result(reporter.flush())
    await result(reporter.close())


async def test_an_engine_is_chosen_for_messages(node: Node, tenant: str) -> None:
    request = {"model": "m", "messages": [{"role": "user", "content": "Hello \ud800"}]}
    url = f"http://{node.addresses['route']}"
    with (
        prefixd.Client(node.grpc, tenant=tenant) as client,
        client.report_engine("r", "m", block_tokens=16, address="http://127.0.0.1:1") as engine,
    ):
        engine.flush()
        with prefixd.RouteClient(["http://127.0.0.1:1", url], tenant=tenant, timeout=10) as router:
            choice = router.choose_engine(request)
        async with prefixd.AsyncRouteClient(url, tenant=tenant, timeout=10) as other:
            assert (await other.choose_engine(request, endpoints=["127.0.0.1:1"])).replica_id == "r"
            assert (await other.choose_engine({"model": object()})).error is not None
    assert (choice.url, choice.endpoint, choice.replica_id, choice.error) == ("http://127.0.0.1:1", "127.0.0.1:1", "r", None)
    assert choice.headers


def test_no_change_is_lost_while_the_node_is_away(own_node: Callable[..., Node]) -> None:
    node = own_node()
    with prefixd.Client(node.grpc, lookup_timeout=10) as client, client.report_engine("r", "m", block_tokens=16) as engine:
        hashes = engine.add_tokens(TOKENS)
        engine.flush()
        node.process.terminate()
        assert node.process.wait(30) == 0
        engine.remove(hashes[5:])
        with pytest.raises(prefixd.UnavailableError, match="not accepted all changes"):
            engine.flush(timeout=0.1)
        own_node()
        engine.flush()
        assert client.lookup_route("m", TOKENS).replicas[0].matched_tokens == 80


def test_a_process_ends_that_closes_nothing(node: Node) -> None:
    code = f"""
import asyncio, prefixd
client = prefixd.Client({node.grpc!r}, tenant="exit", lookup_timeout=10)
client.lookup_route("m", [1]).raise_for_error()
engine = client.report_engine("r", "m", block_tokens=16)
engine.flush()
stream = client.stream_cache_events().__enter__()
asynchronous = prefixd.AsyncClient({node.grpc!r}, lookup_timeout=10)
asyncio.run(asynchronous.lookup_route("m", [1])).raise_for_error()
"""
    ended = subprocess.run([sys.executable, "-c", code], check=True, timeout=30, capture_output=True, text=True)
    assert ended.stderr == ""
    with prefixd.Client(node.grpc, tenant="exit") as client:
        assert client.get_cache_state("m").registered["r"].state is prefixd.ReplicaState.LEAVING


def test_the_driver_answers_each_line(node: Node, tenant: str) -> None:
    command = [sys.executable, str(Path(__file__).with_name("driver.py"))]
    settings = {"servers": [node.grpc], "tenant": tenant, "model": "m", "hash_scheme": "s", "block_tokens": 16}
    rows: list[tuple[dict[str, Any], dict[str, Any]]] = [
        (settings, {"ok": True}),
        ({"op": "hashes", "tokens": list(range(1, 18)), "adapter": ""}, {"hashes": ["ea06fc71a5ee6e88"]}),
        ({"op": "report", "replica": "r1", "tokens": TOKENS}, {"ok": True}),
        ({"op": "lookup", "tokens": TOKENS}, {"replicas": [["r1", 320]], "reason": "PREFIX_MATCH"}),
        ({"op": "state"}, {"replicas": ["r1"]}),
        ({"op": "evict", "replica": "r1", "tokens": TOKENS}, {"ok": True}),
        ({"op": "hashes", "tokens": [-1] * 16}, {"error": "token ids must be integers from 0 to 4294967295"}),
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as driver:
        assert driver.stdin is not None
        assert driver.stdout is not None
        for line, answer in rows:
            driver.stdin.write(json.dumps(line) + "\n")
            assert json.loads(driver.stdout.readline()) == answer
        driver.stdin.close()
        assert driver.wait(30) == 0


async def test_gpu_tokens_end_at_the_first_offloaded_block(connect: Connect, node: Node, tenant: str) -> None:
    client = connect(node.grpc, tenant=tenant, lookup_timeout=5)
    hashes = prefixd.block_hashes(TOKENS, 16)
    for replica, blocks, offloaded in (("hole", 20, 3), ("cold", 10, 0), ("warm", 5, 19)):
        await result(client.report_blocks(replica, "m", hashes[:blocks], 16))
        await result(client.report_blocks(replica, "m", [hashes[offloaded]], 16, tier=prefixd.CacheTier.T2))

    route = await result(client.lookup_route("m", TOKENS, count_gpu_tokens=True))
    tokens = {replica.replica_id: (replica.matched_tokens, replica.gpu_tokens) for replica in route.replicas}
    assert tokens == {"hole": (320, 48), "cold": (160, 0), "warm": (80, 80)}
    assert (await result(client.lookup_route("m", TOKENS))).replicas[0].gpu_tokens is None


async def test_only_the_same_image_matches(connect: Connect, node: Node, tenant: str) -> None:
    client = connect(node.grpc, tenant=tenant, lookup_timeout=5)
    tokens = list(range(1, 101))
    cat = prefixd.Media("cat", 2, 6)
    # The test vector of the API reference.
    hashes = [bytes.fromhex(text) for text in ("68e44f55e8f7428f", "dd638c63e168cb65", "6af4fece1b8e0cb6")]
    hashes += prefixd.block_hashes(tokens[12:], 4, parent=hashes[-1])
    await result(client.report_blocks("r1", "m", hashes, 4))

    for media, matched in (([cat], 100), ([prefixd.Media("dog", 81, 4), cat], 80), ([prefixd.Media("dog", 2, 6)], 0), ([], 0)):
        route = await result(client.lookup_route("m", tokens, media=media))
        assert route.replicas[0].matched_tokens == matched, media
    for invalid in (("", 90, 1), ("x" * 257, 90, 1), ("dog", 90, 0), ("dog", 90, 11), ("dog", 2**32 - 1, 2**32 - 1)):
        route = await result(client.lookup_route("m", tokens, media=[cat, prefixd.Media(*invalid)]))
        assert (route.reason, route.error) == ("NO_HINT", None), invalid

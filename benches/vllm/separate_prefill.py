"""Checks separate prefill and decode on real vLLM with NIXL: two prefill engines and one decode engine."""

import argparse
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import random
import re
import signal
import threading
import time

import fleet
import model
from apis import CHAT, MESSAGES, RESPONSES, response

COMPLETIONS = "/v1/completions"
CONNECTOR = dict(kv_connector="NixlConnector", kv_role="kv_both", kv_buffer_device="cpu")
# The lease outlasts the test, so only the proxy and the decode engine can free blocks.
CONNECTOR["kv_connector_extra_config"] = dict(num_threads=0, kv_lease_duration=3600)
PROMPT_TOKENS = 1500
rng = random.Random()


def nixl_settings(has_events):
    side_channel = dict(VLLM_NIXL_SIDE_CHANNEL_HOST="127.0.0.1", VLLM_NIXL_SIDE_CHANNEL_PORT=str(fleet.free_port()))
    return fleet.Settings(["--kv-transfer-config", json.dumps(CONNECTOR)], fleet.NIXL_ENVIRONMENT | side_channel, has_events)


def message(role, tokens):
    return dict(role=role, content=model.text(rng, tokens))


def new_request(path, is_stream=False, answer_tokens=8):
    body = dict(model=fleet.MODEL, temperature=0, stream=is_stream)
    if is_stream and path in (CHAT, COMPLETIONS):
        body["stream_options"] = dict(include_usage=True)
    if path == COMPLETIONS:
        return body | dict(prompt=model.text(rng, PROMPT_TOKENS), max_tokens=answer_tokens)
    if path == RESPONSES:
        return body | dict(input=model.text(rng, PROMPT_TOKENS), max_output_tokens=answer_tokens)
    return body | dict(messages=[message("user", PROMPT_TOKENS)], max_tokens=answer_tokens)


@contextlib.contextmanager
def computed_tokens(pool):
    """Gives a list that is filled in the end with the prompt tokens that each engine has computed."""
    before = [engine.prompt_tokens_by_source()["local_compute"] for engine in pool]
    computed = []
    yield computed
    computed += [engine.prompt_tokens_by_source()["local_compute"] - old for engine, old in zip(pool, before)]


def wait_for_free_blocks(pool):
    pattern = re.compile(r"^vllm:kv_cache_usage_perc{.*} 0\.0$", re.MULTILINE)

    def is_free(engine):
        # An idle engine neither reads notifications nor updates its metrics.
        fleet.call(engine.url + COMPLETIONS, dict(model=fleet.MODEL, prompt=[5], max_tokens=1))
        return pattern.search(fleet.call(engine.url + "/metrics")[1])

    fleet.wait_until("free blocks", lambda: all([is_free(engine) for engine in pool]), seconds=30)


def responses_equal_those_of_one_engine(pool, node):
    for path, is_stream in itertools.product([COMPLETIONS, CHAT, MESSAGES, RESPONSES], [False, True]):
        # The events of a longer stream depend on timing.
        body = new_request(path, is_stream, answer_tokens=1 if is_stream else 8)
        with computed_tokens(pool) as computed:
            proxied = response([], node["proxy"] + path, body)
        assert computed[2] <= 1 and sum(computed) >= PROMPT_TOKENS, (path, computed)
        unused = pool[computed.index(0)]
        direct = response([], unused.url + path, body)
        assert proxied[0] == 200 and proxied == direct, (proxied, direct)


def later_turns_find_their_prefix(pool, node):
    def turn(body, tokens):
        body["messages"] += [message("assistant", 8), message("user", tokens)]
        with computed_tokens(pool) as computed:
            status, text = fleet.call(node["proxy"] + CHAT, body)
        assert status == 200, text
        return computed

    for _ in range(4):
        body = new_request(CHAT)
        first = turn(body, 10)
        home = first.index(max(first))
        second = turn(body, 1000)
        assert second[home] >= 1000 and sum(second) < 1100, (first, second)
        third = turn(body, 50)
        assert third[2] < 150 and third[:2] == [0, 0], third


def refused_and_abandoned_requests_free_their_blocks(pool, node):
    for invalid in (dict(max_tokens="many"), dict(min_tokens=99)):
        status, text = fleet.call(node["proxy"] + CHAT, new_request(CHAT) | invalid)
        assert status == 400 and "remote_" not in text, text
    wait_for_free_blocks(pool)
    for is_stream in (False, True):
        connection = http.client.HTTPConnection(node["proxy"].removeprefix("http://"))
        before = [engine.prompt_tokens_by_source() for engine in pool[:2]]
        with signalled(pool[2], signal.SIGSTOP):
            body = json.dumps(new_request(CHAT, is_stream))
            connection.request("POST", CHAT, body, {"content-type": "application/json"})
            fleet.wait_until("the prefill", lambda: [engine.prompt_tokens_by_source() for engine in pool[:2]] != before)
            connection.close()
        wait_for_free_blocks(pool)


@contextlib.contextmanager
def signalled(engine, number):
    os.killpg(engine.process.pid, number)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(engine.process.pid, signal.SIGCONT)


def no_request_fails_with_a_prefill_engine(node, victim, number):
    waits = []
    is_over = threading.Event()

    def client(path, is_stream):
        while not is_over.is_set():
            start = time.monotonic()
            status, text = fleet.call(node["proxy"] + path, new_request(path, is_stream))
            waits.append(time.monotonic() - start)
            assert status == 200 and not re.search(r'"error": ?{|remote_', text), text

    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        kinds = itertools.product([COMPLETIONS, CHAT, MESSAGES, RESPONSES], [False, True])
        clients = [threads.submit(client, *kind) for kind in kinds]
        try:
            fleet.wait_until("answers", lambda: len(waits) >= 30)
            with signalled(victim, number):
                fleet.wait_until("further answers", lambda: len(waits) >= 90)
                is_over.set()
                for finished in clients:
                    finished.result()
        finally:
            is_over.set()
    print(f"ok {number.name}: {len(waits)} requests, the longest took {max(waits):.1f} s", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    parser.add_argument("--no-events", action="store_true", help="start the engines without KV cache events")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="of the prompts")
    options = parser.parse_args()
    print("seed", options.seed)
    rng.seed(options.seed)
    folder = fleet.new_folder()
    with fleet.engines(folder, [nixl_settings(not options.no_events) for _ in range(3)]) as pool:
        listed = [fleet.Engine(f"{role}={engine.url}") for engine, role in zip(pool, ["prefill", "prefill", "decode"])]
        with fleet.prefixd(folder / "prefixd.log", options.prefixd, listed, ["--access-log", folder / "access.log"]) as node:
            for check in (
                responses_equal_those_of_one_engine,
                later_turns_find_their_prefix,
                refused_and_abandoned_requests_free_their_blocks,
            ):
                check(pool, node)
                print("ok", check.__name__.replace("_", " "), flush=True)
            no_request_fails_with_a_prefill_engine(node, pool[0], signal.SIGKILL)
            no_request_fails_with_a_prefill_engine(node, pool[1], signal.SIGSTOP)


if __name__ == "__main__":
    main()

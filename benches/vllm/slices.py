"""Checks on real vLLM without KV events that slices leave responses and their usage unchanged, and compute no block twice.

A plain model gets all APIs. A LoRA adapter and a hybrid model get one request of each form.
"""

import argparse
import itertools
import re

import fleet
import model
from apis import CHAT, MESSAGES, RESPONSES, new_request, response, rng

COMPLETIONS = "/v1/completions"
ADAPTER = "adapter"
# Paths, and whether the response is streamed.
ALL_CASES = list(itertools.product([COMPLETIONS, CHAT, MESSAGES, RESPONSES], [False, True]))
FEW_CASES = [(COMPLETIONS, False), (CHAT, True)]
SETUPS = ["plain", "adapter", "hybrid"]


def long_request(path, is_stream):
    text = model.text(rng, 11_000)
    body = dict(model=fleet.MODEL, temperature=0, stream=is_stream, cache_salt="salt")
    if is_stream and path in (CHAT, COMPLETIONS):
        body["stream_options"] = dict(include_usage=True)
    if path == COMPLETIONS:
        return body | dict(prompt=text, max_tokens=1 if is_stream else 4)
    if path == RESPONSES:
        return body | dict(input=text, max_output_tokens=1)
    return body | dict(messages=[dict(role="user", content=text)], max_tokens=1)


def slices(node):
    metrics = fleet.call(node["http"] + "/metrics")[1]
    return sum(map(int, re.findall(r'^prefixd_proxy_slices_total{outcome="ok"} (\d+)', metrics, re.MULTILINE)))


def measured_response(pool, url, body):
    """A response from an empty cache, and the number of prompt tokens that were computed for it."""
    before = pool[0].prompt_tokens_by_source()["local_compute"]
    answer = response(pool, url, body)
    return answer, pool[0].prompt_tokens_by_source()["local_compute"] - before


def engine_flags(folder, setup):
    """Writes the files of a setup, and returns the flags that load them."""
    if setup == "adapter":
        model.write_adapter(folder / ADAPTER)
        return ["--enable-lora", "--lora-modules", f"{ADAPTER}={folder / ADAPTER}"]
    if setup == "hybrid":
        model.write_hybrid(folder / "hybrid")
        return ["--model", folder / "hybrid", "--dtype", "bfloat16"]
    return []


def check(binary, setup):
    folder = fleet.new_folder()
    name = dict(model=ADAPTER if setup == "adapter" else fleet.MODEL)
    with (
        fleet.engines(folder, [fleet.Settings(engine_flags(folder, setup), has_events=False)]) as pool,
        fleet.prefixd(folder / "prefixd.log", binary, pool, ["--shortest-first", "*"]) as node,
    ):
        for path, is_stream in ALL_CASES if setup == "plain" else FEW_CASES:
            # Prompts are only sliced while short ones arrive.
            for _ in range(8):
                fleet.call(node["proxy"] + CHAT, new_request(CHAT) | name)
            body = long_request(path, is_stream) | name
            before = slices(node)
            proxied, with_slices = measured_response(pool, node["proxy"] + path, body)
            direct, without_slices = measured_response(pool, pool[0].url + path, body)
            count = slices(node) - before
            assert proxied[0] == 200 and proxied == direct, (proxied, direct)
            assert count > 0, f"{path} wasn't sliced"
            # Each slice ends one token after a block, and only that token is computed again.
            summary = f"{with_slices} tokens computed with {count} slices, {without_slices} without"
            assert 0 < with_slices <= without_slices + count, summary
            print("ok", setup, path, "streamed:" if is_stream else "whole:", summary, flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=SETUPS)
    options = parser.parse_args()
    for setup in options.setups:
        check(options.prefixd, setup)


if __name__ == "__main__":
    main()

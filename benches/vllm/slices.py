"""Checks on real vLLM without KV events that slices leave the responses of all APIs unchanged, including their usage."""

import argparse
import itertools
import re

import fleet
import model
from token_ids import CHAT, MESSAGES, RESPONSES, new_request, response, rng

COMPLETIONS = "/v1/completions"


def long_request(path, is_stream):
    text = model.text(rng, 11_000)
    body = dict(model=fleet.MODEL, temperature=0, stream=is_stream, cache_salt="salt")
    if is_stream and path in (CHAT, COMPLETIONS):
        body["stream_options"] = dict(include_usage=True)
    if path == COMPLETIONS:
        return body | dict(prompt=text, max_tokens=1)
    if path == RESPONSES:
        return body | dict(input=text, max_output_tokens=1)
    return body | dict(messages=[dict(role="user", content=text)], max_tokens=1)


def slices(node):
    metrics = fleet.call(node["http"] + "/metrics")[1]
    return sum(map(int, re.findall(r'^prefixd_proxy_slices_total{outcome="ok"} (\d+)', metrics, re.MULTILINE)))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    options = parser.parse_args()
    folder = fleet.new_folder()
    with (
        fleet.engines(folder, [fleet.Settings(has_events=False)]) as pool,
        fleet.prefixd(folder / "prefixd.log", options.prefixd, pool, ["--shortest-first", "*"]) as node,
    ):
        for path, is_stream in itertools.product([COMPLETIONS, CHAT, MESSAGES, RESPONSES], [False, True]):
            # Prompts are only sliced while short ones arrive.
            for _ in range(8):
                fleet.call(node["proxy"] + CHAT, new_request(CHAT))
            body = long_request(path, is_stream)
            before = slices(node)
            proxied = response(pool, node["proxy"] + path, body)
            direct = response(pool, pool[0].url + path, body)
            assert proxied[0] == 200 and proxied == direct, (proxied, direct)
            assert slices(node) > before, f"{path} wasn't sliced"
            print("ok", path, "streamed" if is_stream else "whole", flush=True)


if __name__ == "__main__":
    main()

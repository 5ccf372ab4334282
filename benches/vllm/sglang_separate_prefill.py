"""Checks separate prefill and decode on real SGLang with Mooncake: two prefill engines and one decode engine."""

import argparse
import contextlib
import itertools
import signal

import fleet
import separate_prefill
from apis import CHAT, MESSAGES, RESPONSES, response
from separate_prefill import COMPLETIONS, new_request, no_request_fails_with_a_prefill_engine

FLAGS = ["--served-model-name", fleet.MODEL, "--skip-server-warmup", "--enable-metrics"]
ENVIRONMENT = dict(MOONCAKE_PROTOCOL="tcp", MC_FORCE_TCP="1")
# The default calls CUDA.
DECODE_FLAGS = ["--disaggregation-decode-retraction-backup", "cpu_tensor"]


def start(stack, folder, mode):
    port = fleet.free_port()
    command = [fleet.TARGET.parent / "tests/engines/start.sh", "sglang", port, folder / "data", *FLAGS]
    command += ["--disaggregation-mode", mode, "--disaggregation-bootstrap-port", fleet.free_port()]
    if mode == "decode":
        command += DECODE_FLAGS
    child = stack.enter_context(fleet.process(folder / f"{mode}-{port}.log", command, ENVIRONMENT))
    return fleet.Engine(f"http://127.0.0.1:{port}", child)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    options = parser.parse_args()
    separate_prefill.rng.seed(1)
    # This model has several tokens for each word.
    separate_prefill.PROMPT_TOKENS = 200
    folder = fleet.new_folder()
    with contextlib.ExitStack() as stack:
        single, *pool = [start(stack, folder, mode) for mode in ("null", "prefill", "prefill", "decode")]
        for engine in (single, *pool):
            fleet.wait_until(engine.url, engine.is_healthy, engine.process)
        node = stack.enter_context(fleet.prefixd(folder / "prefixd.log", options.prefixd, pool))
        for number, (path, is_stream) in enumerate(itertools.product([COMPLETIONS, CHAT, MESSAGES, RESPONSES], [False, True])):
            # The salt keeps the chat template from being a cache hit on only one side.
            body = new_request(path, is_stream, answer_tokens=1 if is_stream else 8) | dict(cache_salt=f"salt-{number}")
            proxied = response([], node["proxy"] + path, body)
            direct = response([], single.url + path, body)
            assert proxied[0] == 200 and proxied == direct, (proxied, direct)
            print("ok", path, "streamed" if is_stream else "whole", flush=True)
        status, text = fleet.call(node["proxy"] + CHAT, dict(model=fleet.MODEL))
        assert status == 400 and "bootstrap" not in text, text
        no_request_fails_with_a_prefill_engine(node, pool[0], signal.SIGKILL)


if __name__ == "__main__":
    main()

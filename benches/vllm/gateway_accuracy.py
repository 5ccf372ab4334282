"""Compares the lookups of examples/gateway.py with the `cached_tokens` of real vLLM, and prints a table.

The sidecar starts after the engine has cached the system prompt and one conversation, and can't replay these events.
From each conversation's second turn through the gateway, lookups must predict 98% of the cached tokens. No lookup may
predict more than the engine finds. Needs the Python client.
"""

import argparse
import base64
import contextlib
import dataclasses
import io
import json
import random
import sys
import time
import urllib.request

from PIL import Image

import architectures
import fleet
import model

CONVERSATIONS = 3
TURNS = 4
MIN_PREDICTED_SHARE = 0.98
# The time that a user takes to reply. The index has to catch up within it.
REPLY_SECONDS = 2
rng = random.Random(1)


@dataclasses.dataclass
class Case:
    """A row of the table."""

    title: str
    architecture: str
    has_reasoning: bool = False
    has_images: bool = False
    question_tokens: int = 100


CASES = dict(
    dense=Case("Dense model", "llama"),
    window=Case("Sliding window", "gemma"),
    # The blocks of this model have 160 tokens, and each turn must fill a block.
    linear=Case("Linear attention", "qwen", question_tokens=400),
    reasoning=Case("Reasoning chat with tools", "llama", has_reasoning=True),
    images=Case("Chat with images", "llava", has_images=True),
)


def random_image():
    file = io.BytesIO()
    Image.frombytes("L", (16, 16), rng.randbytes(256)).save(file, "PNG")
    url = "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()
    return dict(type="image_url", image_url=dict(url=url))


def take_turn(url, case, messages):
    """Extends a conversation. Returns the tokens that the gateway has predicted, and the engine's cached tokens."""
    question = [dict(type="text", text=model.text(rng, case.question_tokens))]
    if case.has_images:
        question.append(random_image())
    messages.append(dict(role="user", content=question))
    body = dict(model=fleet.MODEL, messages=messages, max_tokens=1)
    answer = dict(role="assistant", content=model.text(rng, 20))
    if case.has_reasoning:
        tool = dict(type="function", function=dict(name="search", description="w7 w8 w9"))
        body |= dict(reasoning_effort="low", tools=[tool])
        answer["reasoning_content"] = model.text(rng, 100)

    headers = {"content-type": "application/json"}
    request = urllib.request.Request(url + "/v1/chat/completions", json.dumps(body).encode(), headers)
    with fleet.OPENER.open(request, timeout=120) as response:
        predicted = int(response.headers.get("x-matched-tokens", 0))
        details = json.load(response)["usage"]["prompt_tokens_details"] or {}
    messages.append(answer)
    return predicted, details.get("cached_tokens", 0)


@contextlib.contextmanager
def gateway(folder, binary, engine):
    """Starts a node without the router, a sidecar and the gateway. Yields the gateway's URL."""
    addresses = {name: f"127.0.0.1:{fleet.free_port()}" for name in ("grpc", "http", "internal", "node")}
    listeners = [f"--{name}-addr={address}" for name, address in addresses.items()]
    server = f"--server={addresses['grpc']}"
    port = fleet.free_port()
    script = fleet.TARGET.parent / "examples/gateway.py"
    commands = dict(
        node=[binary, "serve", "--data-dir", folder / "data", *listeners],
        sidecar=[binary, "sidecar", server, "--engine", engine.url, f"--http=127.0.0.1:{fleet.free_port()}"],
        gateway=[sys.executable, script, server, "--model", fleet.MODEL, "--port", port, "--lookup-timeout=5"],
    )
    with contextlib.ExitStack() as stack:
        for name, command in commands.items():
            stack.enter_context(fleet.process(folder / f"{name}.log", command))
        url = f"http://127.0.0.1:{port}"
        fleet.wait_until("the gateway", lambda: fleet.call(url + "/health")[0] == 200, seconds=60)
        yield url


def measure(folder, binary, engine, case):
    """Prints the row of a case, and returns whether it has passed."""
    folder.mkdir()
    system = dict(role="system", content=model.text(rng, 620))
    conversations = [[system] for _ in range(CONVERSATIONS)]
    take_turn(engine.url, case, [system])
    take_turn(engine.url, case, conversations[0])
    turns = []
    with gateway(folder, binary, engine) as url:
        for _ in range(TURNS):
            time.sleep(REPLY_SECONDS)
            turns += [take_turn(url, case, messages) for messages in conversations]
    (folder / "turns.json").write_text(json.dumps(turns))

    later_turns = turns[CONVERSATIONS:]
    all_predicted = sum(predicted for predicted, _ in later_turns)
    all_cached = sum(cached for _, cached in later_turns)
    too_high = sum(predicted > cached for predicted, cached in turns)
    print(f"| {case.title} | {all_cached:,} | {all_predicted:,} | {too_high} of {len(turns)} |", flush=True)
    return all_cached > 0 and all_predicted >= MIN_PREDICTED_SHARE * all_cached and too_high == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    options = parser.parse_args()
    folder = fleet.new_folder()
    print("| Case | Cached tokens | Predicted tokens | Lookups that were too high |\n|---|---|---|---|")
    failed = []
    for architecture in architectures.CONFIGS:
        names = [name for name in options.cases if CASES[name].architecture == architecture]
        if not names:
            continue
        flags = architectures.write(folder / architecture, architecture)
        without_replay = dict(enable_kv_cache_events=True, endpoint=f"tcp://*:{fleet.free_port()}")
        flags += ["--kv-events-config", json.dumps(without_replay)]
        with fleet.engines(folder / architecture, [fleet.Settings(flags, has_events=False)]) as [engine]:
            for name in names:
                if not measure(folder / name, options.prefixd, engine, CASES[name]):
                    failed.append(name)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()

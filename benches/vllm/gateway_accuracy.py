"""Compares the predictions of examples/gateway.py with the `cached_tokens` of real engines with full caches.

A round is a burst of concurrent requests, some of which are aborted, and then single requests, which are measured. Each
case has three phases: without an accident, after a new sidecar has started beside the warm engine, and after a lost
message. No engine can replay its events. Prints a table, and fails outside the limits below. Needs the Python client.
"""

import argparse
import base64
import concurrent.futures
import contextlib
import dataclasses
import io
import json
import random
import sys
import threading
import time
import urllib.request

import msgspec
import zmq
from PIL import Image

import architectures
import fleet
import model

MIN_RECALL = 0.98
# Without an accident, no lookup may be too high.
MAX_EXCESS_AFTER_ACCIDENT = 0.02
# The evicted blocks, as a multiple of the blocks in the cache.
MIN_TURNOVERS = 3

SYSTEM_PROMPTS = 2
CONVERSATIONS = 12
MAX_TURNS = 5
# The first rounds of a phase fill the cache, or let the index recover.
UNMEASURED_ROUNDS = 2
MEASURED_ROUNDS = 4
CONCURRENT_REQUESTS = 8
ABORTED_REQUESTS = 2
SINGLE_REQUESTS = 9
# The time that a user takes to reply. The index has to catch up within it.
REPLY_SECONDS = 0.5
rng = random.Random(1)


@dataclasses.dataclass
class Case:
    """A row of the table."""

    title: str
    # A name of `architectures.CONFIGS`, or None for SGLang.
    architecture: str
    cache_blocks: int
    has_reasoning: bool = False
    has_images: bool = False
    has_usual_flags: bool = True
    system_words: int = 620
    question_words: int = 100


CASES = dict(
    dense=Case("Dense model", "llama", 160),
    defaults=Case("Dense model, default flags", "llama", 40, has_usual_flags=False),
    reasoning=Case("Reasoning chat with tools", "llama", 200, has_reasoning=True),
    images=Case("Chat with images", "llava", 200, has_images=True),
    window=Case("Sliding window", "gemma", 500, system_words=1500),
    # The blocks of this model have 160 tokens.
    linear=Case("Linear attention", "qwen", 100, question_words=250),
    # This model has several tokens for each word.
    sglang=Case("SGLang, dense model", None, 320, system_words=150, question_words=25),
)


class Relay:
    """Passes an engine's messages on, and counts their blocks. It can lose one message."""

    def __init__(self):
        self.engine_port = fleet.free_port()
        self.address = f"tcp://127.0.0.1:{fleet.free_port()}"
        self.loses_next = False
        self.blocks = dict(BlockStored=0, BlockRemoved=0)
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        source = zmq.Context.instance().socket(zmq.SUB)
        source.subscribe(b"")
        source.connect(f"tcp://127.0.0.1:{self.engine_port}")
        sink = zmq.Context.instance().socket(zmq.PUB)
        sink.bind(self.address)
        while True:
            frames = source.recv_multipart()
            for event in msgspec.msgpack.decode(frames[-1])[1]:
                if event["type"] in self.blocks:
                    self.blocks[event["type"]] += len(event["block_hashes"])
            if self.loses_next:
                self.loses_next = False
            else:
                sink.send_multipart(frames)

    def turnovers(self):
        evicted = self.blocks["BlockRemoved"]
        return evicted / (self.blocks["BlockStored"] - evicted)


def random_image():
    file = io.BytesIO()
    Image.frombytes("L", (16, 16), rng.randbytes(256)).save(file, "PNG")
    url = "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()
    return dict(type="image_url", image_url=dict(url=url))


class Users:
    """Conversations through a gateway."""

    def __init__(self, url, case):
        self.url = url
        self.case = case
        self.conversations = []

    def change_system_prompts(self):
        """Starts new conversations. A hybrid model computes a new system prompt twice, and keeps both copies."""
        prompts = [dict(role="system", content=model.text(rng, self.case.system_words)) for _ in range(SYSTEM_PROMPTS)]
        self.conversations = [[prompts[number % SYSTEM_PROMPTS]] for number in range(CONVERSATIONS)]
        for messages in self.conversations[: 2 * SYSTEM_PROMPTS]:
            self.send(self.next_turn(messages, max_tokens=1))
        time.sleep(REPLY_SECONDS)

    def next_turn(self, messages, **fields):
        """Extends a conversation, or starts it again. Returns the body of the request."""
        if len(messages) > 2 * MAX_TURNS:
            del messages[1:]
        words = rng.randint(self.case.question_words // 2, self.case.question_words * 2)
        question = model.text(rng, words)
        if self.case.has_images:
            question = [dict(type="text", text=question), random_image()]
        messages.append(dict(role="user", content=question))
        body = dict(fields, model=fleet.MODEL, messages=list(messages), ignore_eos=True)
        answer = dict(role="assistant", content=model.text(rng, words // 5))
        if self.case.has_reasoning:
            tool = dict(type="function", function=dict(name="search", description="w7 w8 w9"))
            body |= dict(reasoning_effort="low", tools=[tool])
            answer["reasoning_content"] = model.text(rng, 100)
        messages.append(answer)
        return body

    def send(self, body):
        """Returns the predicted and the cached tokens. A stream is aborted after its first line."""
        headers = {"content-type": "application/json"}
        request = urllib.request.Request(self.url + "/v1/chat/completions", json.dumps(body).encode(), headers)
        with fleet.OPENER.open(request, timeout=120) as response:
            if body.get("stream"):
                response.readline()
                return None
            details = json.load(response)["usage"]["prompt_tokens_details"] or {}
            return int(response.headers["x-matched-tokens"]), details.get("cached_tokens", 0)

    def play_round(self):
        """Returns the results of the single requests."""
        active = rng.sample(self.conversations, CONCURRENT_REQUESTS)
        burst = [self.next_turn(messages, max_tokens=200, stream=True) for messages in active[:ABORTED_REQUESTS]]
        burst += [self.next_turn(messages, max_tokens=rng.randint(1, 40)) for messages in active[ABORTED_REQUESTS:]]
        with concurrent.futures.ThreadPoolExecutor(len(burst)) as pool:
            list(pool.map(self.send, burst))
        results = []
        for messages in rng.choices(self.conversations, k=SINGLE_REQUESTS):
            time.sleep(REPLY_SECONDS)
            results.append(self.send(self.next_turn(messages, max_tokens=1)))
        return results

    def play_phase(self):
        for _ in range(UNMEASURED_ROUNDS):
            self.play_round()
        return [result for _ in range(MEASURED_ROUNDS) for result in self.play_round()]


def start_engine(stack, folder, case, events_port):
    endpoint = f"tcp://*:{events_port}"
    if case.architecture:
        flags = architectures.write(folder / "architecture", case.architecture)
        flags += ["--num-gpu-blocks-override", case.cache_blocks]
        flags += ["--kv-events-config", json.dumps(dict(enable_kv_cache_events=True, endpoint=endpoint))]
        environment = dict(VLLM_SERVER_DEV_MODE="0")
        settings = fleet.Settings(flags, environment, has_events=False, has_usual_flags=case.has_usual_flags)
        return stack.enter_context(fleet.engines(folder, [settings]))[0]

    port = fleet.free_port()
    command = [fleet.TARGET.parent / "tests/engines/start.sh", "sglang", port, folder / "sglang"]
    command += ["--served-model-name", fleet.MODEL, "--skip-server-warmup", "--enable-metrics", "--enable-cache-report"]
    command += ["--page-size", 16, "--max-total-tokens", 16 * case.cache_blocks]
    command += ["--kv-events-config", json.dumps(dict(publisher="zmq", endpoint=endpoint))]
    engine = fleet.Engine(f"http://127.0.0.1:{port}", stack.enter_context(fleet.process(folder / "engine.log", command)))
    fleet.wait_until(engine.url, engine.is_healthy, engine.process)
    return engine


def play(folder, binary, case, relay):
    """Runs an engine, a node that asks it for tokens, a sidecar and the gateway. Returns the results of each phase."""
    addresses = {name: f"127.0.0.1:{fleet.free_port()}" for name in ("grpc", "http", "internal", "node")}
    listeners = [f"--{name}-addr={address}" for name, address in addresses.items()]
    server = f"--server={addresses['grpc']}"
    port = fleet.free_port()
    script = fleet.TARGET.parent / "examples/gateway.py"
    commands = dict(
        node=[binary, "serve", "--data-dir", folder / "data", "--engine-networks=127.0.0.1/32", *listeners],
        gateway=[sys.executable, script, server, "--model", fleet.MODEL, "--port", port, "--lookup-timeout=5"],
    )
    users = Users(f"http://127.0.0.1:{port}", case)

    @contextlib.contextmanager
    def sidecar(name, engine):
        http = f"127.0.0.1:{fleet.free_port()}"
        command = [binary, "sidecar", server, "--engine", engine.url, "--events", relay.address, "--http", http]
        with fleet.process(folder / f"{name}.log", [*command, "--state-dir", folder / name]) as child:
            fleet.wait_until(name, lambda: fleet.call(f"http://{http}/healthz")[0] == 200, child)
            fleet.wait_until("the gateway", lambda: fleet.call(users.url + "/health")[0] == 200, seconds=60)
            yield

    with contextlib.ExitStack() as stack:
        engine = start_engine(stack, folder, case, relay.engine_port)
        for name, command in commands.items():
            stack.enter_context(fleet.process(folder / f"{name}.log", command))
        with sidecar("first-sidecar", engine):
            users.change_system_prompts()
            complete = users.play_phase()
            users.change_system_prompts()
        with sidecar("second-sidecar", engine):
            after_warm_start = users.play_phase()
            users.change_system_prompts()
            relay.loses_next = True
            return complete, after_warm_start, users.play_phase()


def measure(folder, binary, case):
    """Prints the row of a case, and returns whether it has passed."""
    folder.mkdir()
    rng.seed(1)
    relay = Relay()
    phases = play(folder, binary, case, relay)
    (folder / "phases.json").write_text(json.dumps(phases))

    cells = [case.title, f"{relay.turnovers():.0f}"]
    has_passed = relay.turnovers() >= MIN_TURNOVERS
    for results, max_excess in zip(phases, [0, MAX_EXCESS_AFTER_ACCIDENT, MAX_EXCESS_AFTER_ACCIDENT]):
        correct = sum(min(predicted, cached) for predicted, cached in results)
        all_predicted = sum(predicted for predicted, _ in results)
        recall = correct / max(1, sum(cached for _, cached in results))
        excess = (all_predicted - correct) / max(1, all_predicted)
        cells.append(f"{recall:.1%} / {excess:.1%}")
        has_passed &= recall >= MIN_RECALL and excess <= max_excess
    print(f"| {' | '.join(cells)} |", flush=True)
    return has_passed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    options = parser.parse_args()
    folder = fleet.new_folder()
    print("| Case | Cache turnovers | No accident | After a warm start | After a lost message |\n|---|---|---|---|---|")
    failed = [name for name in options.cases if not measure(folder / name, options.prefixd, CASES[name])]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()

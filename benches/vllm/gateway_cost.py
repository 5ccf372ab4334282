"""Measures the CPU time for routing a later turn on three nodes: with `Choose`, and with POST /v1/route and a ticket.

Each turn goes to a random one of three gateways, of which each has its own node for /v1/route, and the addresses of all
nodes for gRPC. The nodes have a real tokenizer.
Four imitated engines answer without computing, and pass calls for tokens on to real vLLM. The engine's figure is
therefore what routing adds. The CPU time of idle processes is subtracted. Needs the Python client.
"""

import argparse
import asyncio
import json
import random
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp
from aiohttp import web
from prefixd import Client

import chat_model
import fleet

LENGTHS = (1_000, 32_000, 131_000)
# The length at which the gateway of --baseline-checkout is measured.
BASELINE_LENGTH = 32_000
NODES = 3
ENGINES = 4
CONVERSATIONS = 16
ROUNDS = 3
# By the number of concurrent conversations, the turns of each conversation in a round.
TURNS = {1: 2, CONVERSATIONS: 6}
IDLE_SECONDS = 2
# Both the first token and the end take this long, so a gateway can't report them together.
ENGINE_SECONDS = 0.04
JSON = {"content-type": "application/json"}
ROLES = ("nodes", "gateways", "engine")
Messages = list[dict[str, str]]


def imitated_engine(vllm: str, http: aiohttp.ClientSession) -> web.Application:
    async def generate(request: web.Request) -> web.StreamResponse:
        await request.read()
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(request)
        for event in (b'{"choices":[{"index":0,"delta":{"content":"Yes."}}]}', b"[DONE]"):
            await asyncio.sleep(ENGINE_SECONDS)
            await response.write(b"data: " + event + b"\n\n")
        return response

    async def tokenize(request: web.Request) -> web.Response:
        async with http.post(vllm + request.path, data=await request.read(), headers=JSON) as answer:
            return web.Response(status=answer.status, body=await answer.read(), headers=JSON)

    async def models(_: web.Request) -> web.Response:
        return web.json_response({"data": [{"id": fleet.MODEL, "owned_by": "vllm", "max_model_len": 2 * max(LENGTHS)}]})

    app = web.Application(client_max_size=32 << 20)
    app.add_routes([web.post("/v1/chat/completions", generate), web.post("/v1/completions", generate)])
    app.add_routes([web.post("/tokenize", tokenize), web.post("/v1/{api:.*}/render", tokenize)])
    app.add_routes([web.get("/v1/models", models), web.get("/health", models)])
    return app


class Arm:
    """Three nodes and their gateways."""

    def __init__(self, name: str, folder: Path, stack: ExitStack, engine_pid: int) -> None:
        self.name, self.folder, self.stack = name, folder, stack
        self.pids: dict[str, list[int]] = {"nodes": [], "gateways": [], "engine": [engine_pid]}
        listeners = ("grpc", "http", "internal", "node", *(["route"] if name == "route" else []))
        self.nodes = [{listener: f"127.0.0.1:{fleet.free_port()}" for listener in listeners} for _ in range(NODES)]
        self.servers = ",".join(node["grpc"] for node in self.nodes)
        self.gateways: list[str] = []

    def start(self, role: str, command: list[Any]) -> None:
        log = self.folder / f"{self.name}-{role}-{len(self.pids[role])}.log"
        self.pids[role].append(self.stack.enter_context(fleet.process(log, command)).pid)

    def start_nodes(self, binary: Path, flags: list[str], engines: list[str]) -> None:
        peers = ",".join(f"n{number}={node['node']}" for number, node in enumerate(self.nodes))
        for number, node in enumerate(self.nodes):
            command = [binary, "serve", f"--node-name=n{number}", f"--data-dir={self.folder}/{self.name}-{number}", f"--peers={peers}"]
            self.start("nodes", [*command, *flags, *(f"--{name}-addr={address}" for name, address in node.items())])
        fleet.wait_until("the nodes", lambda: all(fleet.call(f"http://{node['http']}/readyz")[0] == 200 for node in self.nodes))
        client = self.stack.enter_context(Client(self.servers))
        reporters = [client.report_engine(url.removeprefix("http://"), fleet.MODEL, block_tokens=16, address=url) for url in engines]
        self.reporters = [self.stack.enter_context(reporter) for reporter in reporters]

    def start_gateway(self, command: list[Any]) -> None:
        port = fleet.free_port()
        self.start("gateways", [*command, "--port", port])
        self.gateways.append(f"http://127.0.0.1:{port}")
        fleet.wait_until("a gateway", lambda: fleet.call(f"{self.gateways[-1]}/health")[0] == 200)

    def report(self, prompts: list[list[int]]) -> None:
        for number, token_ids in enumerate(prompts):
            self.reporters[number % ENGINES].add_tokens(token_ids)
            self.reporters[number % ENGINES].flush()

    def cpu_seconds(self) -> list[float]:
        """Returns the CPU time so far of each role."""
        return [sum(time.clock_gettime((~pid << 3) | 2) for pid in self.pids[role]) for role in ROLES]


def start_arms(stack: ExitStack, folder: Path, options: argparse.Namespace, engine_pid: int, engines: list[str]) -> list[Arm]:
    checkout, baseline = fleet.TARGET.parent, options.baseline or options.prefixd
    tokenizer = [f"--tokenizer-models-dir={folder / 'models'}"]
    choose, route, lookup = (Arm(name, folder, stack, engine_pid) for name in ("choose", "route", "baseline-gateway"))
    choose.start_nodes(options.prefixd, tokenizer, engines)
    for _ in range(NODES):
        choose.start_gateway(chat_model.example_gateway(checkout, choose.servers))
    route.start_nodes(baseline, tokenizer, engines)
    for node in route.nodes:
        route.start_gateway([sys.executable, checkout / "benches/race/route_gateway.py", "--node", f"http://{node['route']}"])
    if not options.baseline_checkout:
        return [choose, route]
    lookup.start_nodes(baseline, [], engines)
    for _ in range(NODES):
        lookup.start_gateway(chat_model.example_gateway(options.baseline_checkout, lookup.servers))
    return [choose, route, lookup]


def new_conversations(tokenizer: Any, length: int) -> tuple[list[Messages], list[list[int]]]:
    """Returns conversations of about `length` tokens, and their token ids."""
    rng = random.Random(length)
    conversations = []
    for _ in range(CONVERSATIONS):
        messages: Messages = []
        tokens = 0
        while tokens < 0.95 * length:
            for role in ("user", "assistant"):
                messages.append({"role": role, "content": chat_model.passage(rng, min(length // 40, 400))})
                tokens += len(tokenizer.encode(messages[-1]["content"])) + 5  # With the template's tokens.
        conversations.append(messages)
    return conversations, [tokenizer.apply_chat_template(messages, return_dict=False) for messages in conversations]


async def send(http: aiohttp.ClientSession, gateway: str, messages: Messages) -> int:
    """Adds a turn to a conversation. Returns the predicted tokens."""
    messages.append({"role": "user", "content": chat_model.passage(random.Random(), 5)})
    body = json.dumps({"model": fleet.MODEL, "messages": messages, "stream": True})
    messages.append({"role": "assistant", "content": "Yes."})
    async with http.post(f"{gateway}/v1/chat/completions", data=body, headers=JSON, raise_for_status=True) as response:
        await response.read()
        return int(response.headers["x-matched-tokens"])


async def measure(http: aiohttp.ClientSession, arm: Arm, conversations: list[Messages], length: int, at_once: int) -> list[float]:
    """Returns the CPU milliseconds of each role for a turn."""
    pending = iter(conversations)
    predictions: list[int] = []

    async def user() -> None:
        for history in pending:
            messages = list(history)
            for _ in range(TURNS[at_once]):
                predictions.append(await send(http, random.choice(arm.gateways), messages))

    before_idle = arm.cpu_seconds()
    await asyncio.sleep(IDLE_SECONDS)
    before, began = arm.cpu_seconds(), time.monotonic()
    await asyncio.gather(*(user() for _ in range(at_once)))
    await asyncio.sleep(0.1)  # For the last reports.
    if max(predictions) < 0.9 * length:
        raise RuntimeError(f"{arm.name} has found at most {max(predictions)} of {length} tokens")
    idle_periods = (time.monotonic() - began) / IDLE_SECONDS
    seconds = [c - b - (b - a) * idle_periods for a, b, c in zip(before_idle, before, arm.cpu_seconds(), strict=True)]
    return [1000 * max(value, 0) / (CONVERSATIONS * TURNS[at_once]) for value in seconds]


async def compare(http: aiohttp.ClientSession, arms: list[Arm], tokenizer: Any, length: int) -> None:
    """Prints the medians of the rounds, in which the arms take turns."""
    conversations, prompts = await asyncio.to_thread(new_conversations, tokenizer, length)
    for arm in arms:
        await asyncio.to_thread(arm.report, prompts)
        for gateway in arm.gateways:
            for messages in conversations:
                await send(http, gateway, list(messages))
    for at_once in TURNS:
        rounds = defaultdict(list)
        # A gateway that asks vLLM for the tokens of many long prompts at once runs into its timeout.
        for arm in (arms if at_once == 1 else arms[:2]) * ROUNDS:
            rounds[arm.name].append(await measure(http, arm, conversations, length, at_once))
        for name, results in rounds.items():
            cells = [f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})" for values in zip(*results, strict=True)]
            print(f"| {length:,} | {at_once} | {name} | {' | '.join(cells)} |", flush=True)


async def run(stack: ExitStack, options: argparse.Namespace) -> None:
    folder = fleet.new_folder()
    tokenizer = chat_model.export_tokenizer(folder / "models")
    vllm = chat_model.start_engine(stack, folder, BASELINE_LENGTH + 4096)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(keepalive_timeout=2)) as http:
        runner = web.AppRunner(imitated_engine(vllm.url, http))
        await runner.setup()
        for _ in range(ENGINES):
            await web.TCPSite(runner, "127.0.0.1", 0).start()
        engines = [f"http://{host}:{port}" for host, port in runner.addresses]
        arms = start_arms(stack, folder, options, vllm.process.pid, engines)
        await asyncio.sleep(10)  # The nodes for /v1/route probe the engines first.
        print("| tokens | conversations at once | arm | nodes, ms | gateways, ms | engine, ms |\n|---|---|---|---|---|---|")
        for length in options.lengths:
            await compare(http, arms if length == BASELINE_LENGTH else arms[:2], tokenizer, length)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", type=Path, default=fleet.TARGET / "release/prefixd")
    parser.add_argument("--baseline", type=Path, help="another build, for the nodes that don't get Choose")
    parser.add_argument("--baseline-checkout", type=Path, help="another checkout, whose example gateway is measured too")
    parser.add_argument("--lengths", type=int, nargs="+", choices=LENGTHS, default=LENGTHS)
    with ExitStack() as stack:
        asyncio.run(run(stack, parser.parse_args()))


if __name__ == "__main__":
    main()

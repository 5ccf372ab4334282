"""Compares several gateway processes on `Choose` with round-robin and sticky sessions, on two real vLLM engines.

People ask about documents behind one system prompt. All conversations together fit into the fleet's caches, but not into
one engine's. Each arm starts with empty caches, and gets the same turns in the same order. Needs the packages of the
Python client.
"""

import argparse
import asyncio
import json
import random
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import chat_model
import fleet

ENGINES = 2
GATEWAYS = 4
CONVERSATIONS = 12
SYSTEM_WORDS = 180
DOCUMENT_WORDS = 400
ENGINE_FLAGS = ["--dtype", "bfloat16", "--max-model-len", "4096", "--kv-cache-memory-bytes", "200000000"]
QUESTIONS = ["Summarize it in one sentence.", "Which term is the most important?", "Is there an exception?", "Give an example."]

Pick = Callable[[int, int], str]
"""Returns the URL for the number of a request and that of its conversation."""


@dataclass(frozen=True)
class Case:
    """A workload."""

    documents: int
    turns: int


CASES = {"own documents": Case(documents=CONVERSATIONS, turns=4), "shared documents": Case(documents=4, turns=2)}


@dataclass(frozen=True)
class Result:
    """The figures of one request."""

    computed_tokens: int
    first_token_s: float


async def ask(http: aiohttp.ClientSession, url: str, messages: list[dict[str, str]]) -> Result:
    """Streams an answer. The conversation continues with a fixed text, so that all arms get the same prompts."""
    body = {"model": fleet.MODEL, "messages": messages, "max_tokens": 2, "stream": True, "stream_options": {"include_usage": True}}
    began = time.perf_counter()
    async with http.post(url + "/v1/chat/completions", json=body, raise_for_status=True) as response:
        chunks = [(time.perf_counter(), json.loads(line[6:])) async for line in response.content if line.startswith(b"data: {")]
    messages.append({"role": "assistant", "content": "It depends on the context."})
    usage = chunks[-1][1]["usage"]
    cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
    return Result(usage["prompt_tokens"] - cached_tokens, chunks[0][0] - began)


async def play(case: Case, seed: int, pick: Pick) -> list[Result]:
    """Sends all turns, with as many at once as there are engines."""
    rng = random.Random(seed)
    system = {"role": "system", "content": chat_model.passage(rng, SYSTEM_WORDS)}
    documents = [f"Document {number}: {chat_model.passage(rng, DOCUMENT_WORDS)}\n" for number in range(case.documents)]
    subjects = rng.sample(documents * (CONVERSATIONS // case.documents), CONVERSATIONS)
    histories = [[system] for _ in range(CONVERSATIONS)]
    locks = [asyncio.Lock() for _ in range(CONVERSATIONS)]
    order = enumerate([number for _ in range(case.turns) for number in rng.sample(range(CONVERSATIONS), CONVERSATIONS)])
    results = []

    async def user(http: aiohttp.ClientSession) -> None:
        for request, conversation in order:
            async with locks[conversation]:
                history = histories[conversation]
                turn = len(history) // 2
                document = subjects[conversation] if turn == 0 else ""
                history.append({"role": "user", "content": f"{document}Reader {conversation} asks: {QUESTIONS[turn]}"})
                results.append(await ask(http, pick(request, conversation), history))

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http:
        await asyncio.gather(*(user(http) for _ in range(ENGINES)))
    return results


def empty_caches(engines: list[fleet.Engine]) -> None:
    """Resets the caches, and waits until the index knows that."""
    for engine in engines:
        engine.reset_cache()
        # vLLM announces a reset only with its next step.
        fleet.call(engine.url + "/v1/completions", {"model": fleet.MODEL, "prompt": "Hi", "max_tokens": 1})
    time.sleep(1)


def start_gateways(stack: ExitStack, folder: Path, binary: Path, engines: list[fleet.Engine]) -> list[str]:
    """Starts a node with the model's tokenizer, a sidecar and the gateways. Returns the gateways' URLs."""
    chat_model.export_tokenizer(folder / "models")
    addresses = {name: f"127.0.0.1:{fleet.free_port()}" for name in ("grpc", "http", "internal", "node")}
    listeners = [f"--{name}-addr={address}" for name, address in addresses.items()]
    node = [binary, "serve", "--data-dir", folder / "data", "--tokenizer-models-dir", folder / "models", *listeners]
    sidecar = [binary, "sidecar", "--server", addresses["grpc"], "--state-dir", folder / "state"]
    stack.enter_context(fleet.process(folder / "node.log", node))
    stack.enter_context(fleet.process(folder / "sidecar.log", [*sidecar, *(f"--engine={engine.url}" for engine in engines)]))
    ports = [fleet.free_port() for _ in range(GATEWAYS)]
    for port in ports:
        command = [*chat_model.example_gateway(fleet.TARGET.parent, addresses["grpc"]), "--port", port]
        stack.enter_context(fleet.process(folder / f"gateway-{port}.log", command))
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    fleet.wait_until("the gateways", lambda: all(fleet.call(url + "/health")[1].count("http://") == ENGINES for url in urls))
    return urls


def main() -> None:
    """Prints a table with the means of the seeds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", type=Path, default=fleet.TARGET / "release/prefixd")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = fleet.new_folder()
        settings = [fleet.Settings(["--model", chat_model.download(), *ENGINE_FLAGS]) for _ in range(ENGINES)]
        engines = stack.enter_context(fleet.engines(folder, settings))
        gateways = start_gateways(stack, folder, options.prefixd, engines)
        arms: dict[str, Pick] = {
            "`Choose`": lambda request, _: gateways[request % GATEWAYS],
            "sticky sessions": lambda _, conversation: engines[conversation % ENGINES].url,
            "round-robin": lambda request, _: engines[request % ENGINES].url,
        }
        print("| case | choice | computed tokens | by seed | mean TTFT, s |\n|---|---|---|---|---|")
        for title, case in CASES.items():
            runs: dict[str, list[list[Result]]] = {name: [] for name in arms}
            for seed in options.seeds:
                for name, pick in arms.items():
                    empty_caches(engines)
                    runs[name].append(asyncio.run(play(case, seed, pick)))
            for name, by_seed in runs.items():
                computed = [sum(result.computed_tokens for result in results) for results in by_seed]
                first_token_s = statistics.mean(result.first_token_s for results in by_seed for result in results)
                listed = "; ".join(f"{tokens:,}" for tokens in computed)
                print(f"| {title} | {name} | {statistics.mean(computed):,.0f} | {listed} | {first_token_s:.2f} |", flush=True)


if __name__ == "__main__":
    main()

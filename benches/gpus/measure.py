"""Measures single vLLM engines on one GPU. Stop engines.py first, because this script starts its own engines.

An engine with the layers of Llama 3.1 8B gives the times of prefills and of decoding, and the rate of stored blocks.
Three smaller engines show how well `Choose` predicts cached tokens beside offloading, preemption and speculation.
"""

import argparse
import asyncio
import json
import random
import shutil
import time
from contextlib import ExitStack
from dataclasses import asdict
from statistics import median
from typing import NamedTuple

import aiohttp
import engines
import report
import routers
import streams
from processes import Processes, call
from traffic import Words

BLOCK_TOKENS = 16
DECODED_TOKENS = 128
SATURATION_S = 10
ACCURACY_S = 25
RANDOM = random.Random(1)


class Variant(NamedTuple):
    """An engine's settings, and the chats that make it use them."""

    cache_gb: float
    flags: list[str]
    people: int
    answer_tokens: int
    mean_pause_s: float


SPECULATION = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3}
VARIANTS = {
    "offloading": Variant(5, ["--kv-offloading-size", "16"], people=24, answer_tokens=24, mean_pause_s=1.5),
    "preemption": Variant(5, [], people=16, answer_tokens=400, mean_pause_s=0.2),
    "speculation": Variant(8, ["--speculative-config", json.dumps(SPECULATION)], people=12, answer_tokens=32, mean_pause_s=0.2),
}


class Timing(NamedTuple):
    first_token_ms: float
    further_token_ms: float


def new_prompt(tokens: int) -> list[int]:
    return RANDOM.choices(range(100, 49_000), k=tokens)


async def timed(http: aiohttp.ClientSession, url: str, prompt: list[int], answer_tokens: int = 1) -> Timing:
    record = await streams.ask(http, url, prompt, answer_tokens, streams.Record())
    if record.error or record.first_token_s is None or record.end_s is None:
        raise RuntimeError(f"{url} failed: {record.error}")
    return Timing(1000 * record.first_token_s, 1000 * (record.end_s - record.first_token_s) / max(1, answer_tokens - 1))


async def step_times(url: str) -> None:
    """Prints the medians of three prefills of each length, and of the answers that are decoded at once."""
    async with streams.session() as http:
        await asyncio.gather(*(timed(http, url, new_prompt(tokens), 8) for tokens in [9000] + [64] * 40))
        rows = []
        for tokens in (64, 1024, 4096, 16_384, 65_536):
            prompts = [new_prompt(tokens) for _ in range(3)]
            cold = [(await timed(http, url, prompt)).first_token_ms for prompt in prompts]
            warm = [(await timed(http, url, prompt + new_prompt(512))).first_token_ms for prompt in prompts]
            rows.append([f"{tokens:,}", f"{median(cold):,.0f}", f"{median(warm):,.0f}"])
        report.print_table(["prompt tokens", "TTFT, ms", "cached, with 512 new tokens"], rows)
        rows = []
        for answers, tokens in ((1, 1024), (16, 1024), (64, 1024), (16, 8192), (4, 32_768)):
            prompts = [new_prompt(tokens) for _ in range(answers)]
            await asyncio.gather(*(timed(http, url, prompt) for prompt in prompts))
            timings = await asyncio.gather(*(timed(http, url, prompt, DECODED_TOKENS) for prompt in prompts))
            rows.append([str(answers), f"{tokens:,}", f"{median(timing.further_token_ms for timing in timings):.1f}"])
        report.print_table(["answers at once", "prompt tokens", "ms per token"], rows)


async def block_rate(processes: Processes, url: str) -> None:
    """Keeps an engine busy with new prompts. Prints the blocks that it stores, and the CPU time of the index for them."""
    tokens, before, began = 4096, processes.cpu_seconds(), time.perf_counter()

    async def user(http: aiohttp.ClientSession) -> int:
        prompts = 0
        while time.perf_counter() < began + SATURATION_S:
            await timed(http, url, new_prompt(tokens))
            prompts += 1
        return prompts

    async with streams.session() as http:
        blocks = sum(await asyncio.gather(*(user(http) for _ in range(8)))) * tokens // BLOCK_TOKENS
    seconds = time.perf_counter() - began
    cores = {name: (after - before[name]) / seconds for name, after in processes.cpu_seconds().items()}
    nodes = sum(used for name, used in cores.items() if name.startswith("node"))
    row = [f"{blocks / seconds:,.0f}", f"{cores['sidecar0']:.3f}", f"{nodes:.3f}"]
    report.print_table(["blocks/s", "cores of the sidecar", "cores of all nodes"], [row])


async def converse(url: str, variant: Variant, words: Words) -> list[streams.Record]:
    """Plays chats of six turns about a document each."""
    began, records = time.perf_counter(), list[streams.Record]()

    async def person(http: aiohttp.ClientSession, rng: random.Random) -> None:
        chat: streams.Messages = []
        while (now_s := time.perf_counter() - began) < ACCURACY_S:
            if not 0 < len(chat) < 12:
                chat = [{"role": "system", "content": words.text("system", 500)}]
            tokens = rng.randint(1500, 3000) if len(chat) == 1 else rng.randint(20, 400)
            chat.append({"role": "user", "content": words.text(rng.random(), tokens)})
            records.append(await streams.ask(http, url, chat, variant.answer_tokens, streams.Record(now_s)))
            chat.append({"role": "assistant", "content": "It depends."})
            await asyncio.sleep(rng.uniform(0, 2 * variant.mean_pause_s))

    async with streams.session() as http:
        await asyncio.gather(*(person(http, random.Random(number)) for number in range(variant.people)))
    return records


async def predictions(clusters: dict[str, routers.Cluster], words: Words) -> None:
    """Runs the variants at the same time, and prints their accuracy."""
    urls = {name: cluster.start_gateways(1)[0] for name, cluster in clusters.items()}
    results = await asyncio.gather(*(converse(url, VARIANTS[name], words) for name, url in urls.items()))
    rows = []
    for (name, cluster), records in zip(clusters.items(), results, strict=True):
        page = call(cluster.engines[0].url + "/metrics")
        (cluster.processes.folder / "engine.metrics").write_text(page)
        (cluster.processes.folder / "records.json").write_text(json.dumps([asdict(record) for record in records]))
        cluster.save_state()
        answered = [record for record in records if not record.error]
        preemptions = engines.counters(page).get("preemptions", 0)
        rows.append([name, *report.accuracy(answered), f"{preemptions:.0f}", str(len(records) - len(answered))])
    report.print_table(["engine with", *report.ACCURACY_COLUMNS, "preemptions", "failed"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--variants", nargs="*", choices=VARIANTS, default=list(VARIANTS))
    parser.add_argument("--cache-gb", type=float, default=30, help="size of the large engine's KV cache; the prompts need 27")
    parser.add_argument("--tokenizer", default=engines.TOKENIZER, help="folder with a copy of SmolLM2's tokenizer, to download nothing")
    routers.add_options(parser)
    options = parser.parse_args()
    shutil.rmtree(options.folder / "measure", ignore_errors=True)
    engines.write_models(options.folder, options.tokenizer)
    with ExitStack() as stack:
        groups = {name: stack.enter_context(Processes(options.folder / "measure" / name)) for name in ["large", *options.variants]}
        started = {"large": engines.start_vllm(groups["large"], "engine", options.folder / "models/8b", options.cache_gb, [])}
        for name in options.variants:
            flags = ["--max-model-len", 16_384, *VARIANTS[name].flags]
            started[name] = engines.start_vllm(groups[name], "engine", options.folder / "models/3b", VARIANTS[name].cache_gb, flags)
        clusters = {}
        for name, engine in started.items():
            try:
                groups[name].wait_until(f"the engine `{name}`", engine.is_healthy, engines.START_SECONDS)
            except RuntimeError as error:
                if name == "large":
                    raise
                print(f"Leaving out {name}: {error}", flush=True)
            else:
                clusters[name] = routers.Cluster(groups[name], options, [engine])
        large = clusters.pop("large")
        asyncio.run(step_times(started["large"].url))
        asyncio.run(block_rate(large.processes, started["large"].url))
        large.save_state()
        asyncio.run(predictions(clusters, Words(engines.tokenizer_folder(options.folder))))


if __name__ == "__main__":
    main()

"""Compares `prefixd replay` with published measurements of vLLM on H100s.

    compare.py PREFIXD

The sources are on GitHub:

- Llama 8B: inference-sim/sim-to-real-accuracy-validation at 378810d6, experiments 16, 18, 19 and 46 of iteration 29
- Llama 70B: llm-d/llm-d-kv-cache at 7be76e1, benchmark 37-capacity, five of nine stages
- Qwen3 32B: llm-d/llm-d at 7e1d5783, results of the guide to precise prefix cache routing, three of 16 stages
"""

import itertools
import json
import random
import subprocess
import sys
import tempfile
from typing import NamedTuple

ANSWER_TOKENS = 1000
# A stage of a fleet runs several times with pauses, because `replay` leaves out the first fifth of the requests.
REPETITIONS = 5
PERIOD_S = 900
FLEET_BLOCK_TOKENS = 200


class Prompts(NamedTuple):
    groups: int
    per_group: int
    shared_tokens: int
    tokens: int


class Fleet(NamedTuple):
    name: str
    flags: str
    prompts: Prompts
    statistic: str
    # Requests/s, seconds, and the measured output tokens/s and first token in s, without cache-aware routing.
    stages: list


# Requests/s, prompt tokens, answer tokens, and the measured ms per token and to the first token.
SINGLE_ENGINE = [
    (5, 566, 247, 7.59, 24.5),
    (6, 750, 251, 7.77, 26.0),
    (8, 547, 248, 7.90, 25.2),
    (10, 566, 247, 8.08, 25.7),
    (20, 547, 248, 9.49, 29.9),
    (4, 1034, 1448, 16.36, 50.1),
]
# The speeds are the ratios of parameters per GPU.
FLEETS = [
    Fleet(
        "Llama 70B",
        "--engines 4 --speed 0.5 --cache-tokens 461376",
        Prompts(83, 3, 8000, 9000),
        "mean_s",
        [
            (3, 210, 2518, 0.852),
            (4, 180, 2734, 9.475),
            (6, 120, 2947, 30.39),
            (10, 70, 3120, 41.48),
            (20, 50, 3099, 94.95),
        ],
    ),
    Fleet(
        "Qwen3 32B",
        "--engines 8 --speed 0.538 --cache-tokens 340000",
        Prompts(150, 5, 6000, 7200),
        "p90_s",
        [
            (20, 38, 6339, 34.94),
            (35, 21, 5981, 43.77),
            (60, 25, 6589, 135.55),
        ],
    ),
]


def block_ids(prompts, block_tokens):
    """Returns the blocks of all prompts in a random order that repeats."""
    ids = itertools.count()
    result = []
    for _ in range(prompts.groups):
        shared = list(itertools.islice(ids, prompts.shared_tokens // block_tokens))
        own_blocks = -(-prompts.tokens // block_tokens) - len(shared)
        result += [shared + list(itertools.islice(ids, own_blocks)) for _ in range(prompts.per_group)]
    random.Random(1).shuffle(result)
    return itertools.cycle(result)


def replay(times, prompts, answer_tokens, block_tokens, flags):
    with tempfile.NamedTemporaryFile("w", suffix=".jsonl") as trace:
        for at, blocks in zip(times, block_ids(prompts, block_tokens)):
            lengths = dict(input_length=prompts.tokens, output_length=answer_tokens)
            print(json.dumps(dict(timestamp=round(1000 * at), hash_ids=blocks, **lengths)), file=trace)
        trace.flush()
        rate = len(times) / (times[-1] - times[0])
        flags += f" --json --block-tokens {block_tokens} --rate {rate} --step-tokens 8192"
        return json.loads(subprocess.check_output([sys.argv[1], "replay", "--trace", trace.name, *flags.split()]))


def cell(simulated, measured):
    return f"{measured:,g} ({simulated / measured - 1:+.0%})"


def print_row(*cells):
    print("| " + " | ".join(cells) + " |", flush=True)


def print_header(*cells):
    print()
    print_row(*cells)
    print("|" + "---|" * len(cells))


def compare_single_engine(rate, prompt_tokens, answer_tokens, token_ms, first_ms):
    rng = random.Random(1)
    times = list(itertools.accumulate(rng.expovariate(rate) for _ in range(1200)))
    flags = "--engine-model 8b --target-ttft 60s --target-tpot 1s --target-percentile 50"
    cells = []
    for per_group in 5, 120:
        trial = replay(times, Prompts(10, per_group, 100, prompt_tokens), answer_tokens, 16, flags)["sizing"]["trials"][0]
        cells += [cell(1000 * trial["tpot_s"], token_ms), cell(1000 * trial["ttft_s"], first_ms)]
    print_row(f"{rate}, {prompt_tokens}, {answer_tokens}", *cells)


def compare_stage(fleet, rate, seconds, tokens_per_s, first_s):
    rng = random.Random(1)
    times = sorted(PERIOD_S * run + rng.uniform(0, seconds) for run in range(REPETITIONS) for _ in range(rate * seconds))
    result = replay(times, fleet.prompts, ANSWER_TOKENS, FLEET_BLOCK_TOKENS, f"{fleet.flags} --load 1 --copies 1")
    simulated = next(policy for policy in result["loads"][0]["policies"] if policy["name"] == "round robin")
    last_run_s = times[0] + len(times) / simulated["requests_per_s"] - (REPETITIONS - 1) * PERIOD_S
    throughput = cell(ANSWER_TOKENS * rate * seconds / last_run_s, tokens_per_s)
    print_row(f"{fleet.name}, {rate}", throughput, cell(simulated[fleet.statistic], first_s))


def main():
    print_header("requests/s, prompt, answer", "cached: ms per token", "TTFT, ms", "uncached: ms per token", "TTFT, ms")
    for run in SINGLE_ENGINE:
        compare_single_engine(*run)
    print_header("model, requests/s", "tokens/s", "TTFT, s")
    for fleet in FLEETS:
        for stage in fleet.stages:
            compare_stage(fleet, *stage)


if __name__ == "__main__":
    main()

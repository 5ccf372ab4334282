"""Compares prefixd's defaults with a plain proxy on real vLLM: beside a direct client, and after a rush of agents."""

import argparse
import asyncio
import contextlib
import random
import re
import sys
import time

import aiohttp
import fleet
import model
import numpy
from prefill_order import Request, message, send

ARMS = {
    "defaults": [],
    "plain": ["--routing=round-robin", "--queue=false"],
}
SLOTS = 8
CACHE_TOKENS = 20_000
# A key and a value in each layer, as 32-bit numbers.
BYTES_PER_TOKEN = model.LAYERS * 2 * model.HEAD_WIDTH * 4
ENGINE_FLAGS = f"""--scheduling-policy priority --max-num-seqs {SLOTS} --max-model-len 8192
    --kv-cache-memory-bytes {CACHE_TOKENS * BYTES_PER_TOKEN}""".split()

JOB_REQUESTS = 3 * SLOTS
QUESTIONS = 6
QUESTION_TIMEOUT_SECONDS = 15

PEOPLE = 16
AGENTS = 20
# Either group alone exceeds the two caches.
FIRST_TURN_TOKENS = (2000, 3500)
# The protection of the caches may outlast a rush by 30 s, so the last phase begins later than that.
PHASE_SECONDS = {"before": 15, "rush": 50, "recovery": 35, "calm": 30}
# In the last phase, the p90 of the first token may exceed the plain proxy's by this much.
TOLERANCE_SECONDS = 1


@contextlib.asynccontextmanager
async def in_background(coroutines):
    """Runs endless clients until the block ends. An error in a client fails the block."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(coroutine) for coroutine in coroutines]
        yield
        for task in tasks:
            task.cancel()


def new_session():
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, force_close=True))


async def ask(http, url, messages, output_tokens):
    return await send(http, url, Request("turn", messages), time.monotonic(), output_tokens)


async def beside_a_job(job_url, question_url):
    """The seconds to the first token of each question that is answered while a job keeps the engine full."""
    rng = random.Random(1)

    async def work():
        while True:
            await ask(http, job_url, [message(rng, "user", 200)], rng.randint(40, 80))

    async def question(delay):
        await asyncio.sleep(delay)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(QUESTION_TIMEOUT_SECONDS):
                return await ask(http, question_url, [message(rng, "user", 200)], 4)

    async with new_session() as http, in_background(work() for _ in range(JOB_REQUESTS)):
        results = await asyncio.gather(*(question(3 + number) for number in range(QUESTIONS)))
    return [result["ttft"] for result in results if result]


def check_priorities(options, folder, engine):
    """Returns true if neither the proxy's clients nor the direct clients starve."""
    is_ok = True
    for arm in options.arms:
        with fleet.prefixd(folder / f"priorities-{arm}.log", options.prefixd, [engine], ARMS[arm]) as node:
            cases = {
                "proxied questions beside a direct job": (engine.url, node["proxy"]),
                "direct questions beside a proxied job": (node["proxy"], engine.url),
            }
            for case, urls in cases.items():
                waits = asyncio.run(beside_a_job(*urls))
                median = f", median first token {numpy.median(waits):.2f} s" if waits else ""
                print(f"{arm}, {case}: {len(waits)} of {QUESTIONS} answered{median}")
                is_ok &= len(waits) == QUESTIONS
    return is_ok


async def converse(http, url, rng, pauses, turns):
    """Holds one conversation after another, and appends each turn to `turns` when it is sent."""
    await asyncio.sleep(rng.uniform(0, pauses[1]))
    while True:
        messages = [message(rng, "user", rng.randint(*FIRST_TURN_TOKENS))]
        for _ in range(rng.randint(8, 16)):
            turn = dict(sent=time.monotonic())
            turns.append(turn)
            turn |= await ask(http, url, messages, 4)
            messages += [message(rng, "assistant", 50), message(rng, "user", 20)]
            await asyncio.sleep(rng.uniform(*pauses))


async def most_held(http, node, seconds):
    """The largest number of requests in the node's queue, sampled once a second."""
    most = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        async with http.get(node["http"] + "/metrics") as response:
            sample = re.search(r"^prefixd_admission_waiting_requests (\S+)$", await response.text(), re.MULTILINE)
        most = max(most, int(float(sample[1])))
        await asyncio.sleep(1)
    return most


async def rush(arm, node):
    """Prints the people's waits in each phase. Returns the p90 of the last phase, in seconds."""
    turns = []
    phases = []

    def users(name, count, pauses, log):
        return [converse(http, node["proxy"], random.Random(f"{name} {n}"), pauses, log) for n in range(count)]

    async with new_session() as http, in_background(users("person", PEOPLE, (10, 30), turns)):
        for phase, seconds in PHASE_SECONDS.items():
            first = len(turns)
            async with in_background(users("agent", AGENTS if phase == "rush" else 0, (0.2, 1), [])):
                held = await most_held(http, node, seconds)
            phases.append((phase, held, turns[first:]))
    for phase, held, sent in phases:
        # An unanswered turn counts with its wait so far.
        waits = [turn.get("ttft", time.monotonic() - turn["sent"]) for turn in sent]
        p50, p90 = numpy.percentile(waits, [50, 90])
        print(f"{arm}, {phase}: {len(sent)} turns, first token p50 {p50:.2f} s, p90 {p90:.2f} s, at most {held} held")
    return p90


def check_rush(options, folder, pool):
    """Returns true if the people wait about as long as with the plain proxy once the rush is over."""
    p90s = {}
    for arm in options.arms:
        for engine in pool:
            fleet.wait_until("an idle engine", lambda: "true" in fleet.call(engine.url + "/reset_prefix_cache", {})[1])
        with fleet.prefixd(folder / f"rush-{arm}.log", options.prefixd, pool, ARMS[arm]) as node:
            p90s[arm] = asyncio.run(rush(arm, node))
    return p90s.get("defaults", 0) <= p90s.get("plain", 0) + TOLERANCE_SECONDS


def main():
    sys.stdout.reconfigure(line_buffering=True)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS), help="the configurations to run")
    options = parser.parse_args()
    folder = fleet.new_folder()
    failures = []
    with fleet.engines(folder, [fleet.Settings(ENGINE_FLAGS)] * 2) as pool:
        if not check_priorities(options, folder, pool[0]):
            failures.append("a client starved beside a job")
        if not check_rush(options, folder, pool):
            failures.append("people still waited after the rush")
    return "; ".join(failures) or 0


if __name__ == "__main__":
    sys.exit(main())

"""Measures the order of prefills on two real vLLM, with a mix of long documents, short chats and cached conversations."""

import argparse
import asyncio
import collections
import contextlib
import dataclasses
import json
import random
import shlex
import signal
import sys
import time

import aiohttp
import fleet
import model
import numpy

ARMS = {
    "off": ["--queue=false"],
    "on": [],
}
CONVERSATIONS = 6
HISTORY_TOKENS = 1500
SHORT_TOKENS = (50, 300)


@dataclasses.dataclass
class Request:
    kind: str
    messages: list
    # Seconds from the start of the arm.
    arrival: float = 0.0


def message(rng, role, tokens):
    return dict(role=role, content=model.text(rng, tokens))


def workload(options, seed):
    """The first turns of the conversations, and the measured requests. Each seed has the same mix and the same rate."""
    rng = random.Random(seed)
    histories = [[message(rng, "user", HISTORY_TOKENS)] for _ in range(CONVERSATIONS)]
    first_turns = [Request("first", list(history)) for history in histories]
    count = round(options.rate * options.seconds)
    kinds = ["long"] * round(count * options.long_share)
    kinds += [("short", "cached")[number % 2] for number in range(count - len(kinds))]
    rng.shuffle(kinds)
    arrivals = sorted(rng.uniform(0, options.seconds) for _ in kinds)
    requests = []
    for kind, arrival in zip(kinds, arrivals):
        tokens = rng.randint(*(options.long_tokens if kind == "long" else SHORT_TOKENS))
        messages = [message(rng, "user", tokens)]
        if kind == "cached":
            messages = [*histories.pop(0), message(rng, "assistant", options.output_tokens), *messages]
            histories.append(messages)
        requests.append(Request(kind, messages, arrival))
    return first_turns, requests


async def send(http, url, request, start, output_tokens):
    body = dict(model=fleet.MODEL, messages=request.messages, temperature=0, max_tokens=output_tokens, ignore_eos=True)
    body |= dict(stream=True, stream_options=dict(include_usage=True))
    due = start + request.arrival
    await asyncio.sleep(due - time.monotonic())
    result = dict(kind=request.kind, arrival=request.arrival, text="", usage=None)
    times = []
    async with http.post(url + "/v1/chat/completions", json=body) as response:
        if response.status != 200:
            raise RuntimeError(f"status {response.status}: {await response.text()}")
        result["headers"] = {name: value for name, value in response.headers.items() if name.startswith("x-prefixd")}
        async for line in response.content:
            if not line.startswith(b"data: {"):
                continue
            event = json.loads(line.removeprefix(b"data: "))
            if "error" in event:
                raise RuntimeError(event)
            result["usage"] = event.get("usage") or result["usage"]
            for choice in event["choices"]:
                result["text"] += choice["delta"].get("content") or ""
                times.append(time.monotonic())
    between_tokens = (times[-1] - times[0]) / max(output_tokens - 1, 1)
    return result | dict(ttft=times[0] - due, between_tokens=between_tokens, end=times[-1] - start)


def play(deliveries, output_tokens):
    """Sends each request to its URL at its time, whether or not the earlier ones have ended."""

    async def send_all():
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, force_close=True)) as http:
            start = time.monotonic()
            return await asyncio.gather(*(send(http, url, request, start, output_tokens) for url, request in deliveries))

    return asyncio.run(send_all())


def highest_rate(options, pool):
    """Requests per second at which the engines do nothing but prefill. All engines work at once, as in an arm."""
    rng = random.Random()

    def prefill_seconds(token_range, rounds):
        results = []
        for _ in range(rounds):
            request = Request("calibration", [message(rng, "user", sum(token_range) // 2)])
            results += play([(engine.url, request) for engine in pool], 1)
        return numpy.median([result["ttft"] for result in results])

    short = prefill_seconds(SHORT_TOKENS, 7)
    long = prefill_seconds(options.long_tokens, 3)
    print(f"alone, a short prompt takes {short * 1000:.0f} ms and a long one {long * 1000:.0f} ms")
    return len(pool) / (options.long_share * long + (1 - options.long_share) * short)


def prompt_tokens(pool):
    return sum((collections.Counter(engine.prompt_tokens_by_source()) for engine in pool), collections.Counter())


def run_arm(options, pool, log, arm, seed):
    first_turns, requests = workload(options, seed)
    for engine in pool:
        engine.reset_cache()
    with fleet.prefixd(log, options.prefixd, pool, ARMS[arm] + options.prefixd_flags) as node:
        # The node subscribes to the events in the meantime.
        time.sleep(2)
        play([(node["proxy"], request) for request in first_turns], options.output_tokens)
        before = prompt_tokens(pool)
        results = play([(node["proxy"], request) for request in requests], options.output_tokens)
        log.with_suffix(".json").write_text(json.dumps(results, indent=1))
        return results, dict(prompt_tokens(pool) - before)


def milliseconds(results, name, kind=None):
    return numpy.array([1000 * result[name] for result in results if kind in (None, result["kind"])])


def report(title, results, tokens):
    ttft = milliseconds(results, "ttft")
    p50, p99 = numpy.percentile(ttft, [50, 99])
    print(f"{title}: first token mean {ttft.mean():.0f}, p50 {p50:.0f}, p99 {p99:.0f}, max {ttft.max():.0f} ms")
    for kind in sorted({result["kind"] for result in results}):
        of_kind = milliseconds(results, "ttft", kind)
        print(f"  {len(of_kind)} {kind}: mean {of_kind.mean():.0f} ms")
    throughput = len(results) / max(result["end"] for result in results)
    print(f"  {throughput:.2f} requests/s, {milliseconds(results, 'between_tokens').mean():.1f} ms between tokens")
    print(f"  prompt tokens by source: {tokens}")


def compare(results, baseline):
    """Prints the differences from the arm `off`. Returns true if a client would notice only the time."""
    answers = 0
    usages = 0
    other_hits = 0
    for ours, theirs in zip(results, baseline):
        answers += ours["text"] != theirs["text"]
        if ours["usage"] == theirs["usage"]:
            continue
        # The cached tokens of a conversation depend on the engine that it goes to.
        without_hits = dict(prompt_tokens_details=None)
        if ours["kind"] == "cached" and ours["usage"] | without_hits == theirs["usage"] | without_hits:
            other_hits += 1
        else:
            usages += 1
    ratio = milliseconds(results, "ttft").mean() / milliseconds(baseline, "ttft").mean()
    print(f"  against off: mean {ratio - 1:+.0%}; different answers {answers}, usages {usages}, hits of turns {other_hits}")
    return answers == 0 and usages == 0


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    add("--prefixd-flags", type=shlex.split, default=[], help="further flags for all arms")
    add("--arms", nargs="+", choices=ARMS, default=list(ARMS), help="those after `off` are compared with it")
    add("--seeds", nargs="+", type=int, default=[1], help="one workload for each")
    add("--seconds", type=float, default=32, help="time in which the requests of an arm arrive")
    add("--load", type=float, default=0.8, help="share of the highest rate, which is measured first")
    add("--rate", type=float, help="requests per second, instead of --load")
    add("--long-share", type=float, default=0.15, help="share of the requests that are long")
    add("--long-tokens", nargs=2, type=int, default=[8192, 14336], help="least and most tokens of a long prompt")
    add("--output-tokens", type=int, default=4, help="tokens of each answer")
    add("--policy", choices=["priority", "fcfs"], default="priority", help="scheduling policy of the engines")
    add("--no-events", action="store_true", help="start the engines without KV cache events")
    add("--engine-flags", type=shlex.split, default=[], help="further flags for the engines")
    add("--serve", action="store_true", help="only start the engines, and keep them for other runs")
    add("--engines", nargs="+", type=fleet.Engine, help="URLs that --serve has printed")
    return parser.parse_args()


def main():
    sys.stdout.reconfigure(line_buffering=True)
    options = parse_options()
    folder = fleet.new_folder()
    flags = ["--scheduling-policy", options.policy, *options.engine_flags]
    settings = fleet.Settings(flags, has_events=not options.no_events)
    is_same = True
    with contextlib.ExitStack() as stack:
        pool = options.engines or stack.enter_context(fleet.engines(folder, [settings] * 2))
        if options.serve:
            print("--engines", *(engine.url for engine in pool))
            signal.pause()
        options.rate = options.rate or round(options.load * highest_rate(options, pool), 2)
        print("--rate", options.rate)
        for seed in options.seeds:
            baseline = None
            for arm in options.arms:
                results, tokens = run_arm(options, pool, folder / f"{arm}-{seed}.log", arm, seed)
                report(f"seed {seed}, {arm}", results, tokens)
                if baseline:
                    is_same &= compare(results, baseline)
                elif arm == "off":
                    baseline = results
    return 0 if is_same else "an answer or its usage differs"


if __name__ == "__main__":
    sys.exit(main())

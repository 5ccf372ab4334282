"""Races ways to choose an engine on the engines that engines.py runs.

A heat sends one workload and seed to one contestant, which is started for it in front of empty caches. Each heat is
saved in a folder of its own, and report.py prints the tables of all saved heats.
"""

import argparse
import asyncio
import itertools
import json
import shutil
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import aiohttp
import report
import routers
import streams
import traffic
from engines import Engine, counters, running_engines, tokenizer_folder
from processes import Processes

CONTESTANTS = ["choose", "choose-no-tokens", "proxy", "smg", "sticky-sessions", "round-robin"]
GATEWAYS = 4
DRAIN_S = 8

Pick = Callable[[str], str]
"""Returns the URL for the next request of a conversation."""


class Heat:
    """Sends the requests of a workload for some seconds, and then waits up to `DRAIN_S` for their answers."""

    def __init__(self, http: aiohttp.ClientSession, pick: Pick, seconds: int) -> None:
        self.http, self.pick, self.seconds = http, pick, seconds
        self.began = time.perf_counter()
        self.records: list[streams.Record] = []
        self.samples: list[dict[str, float]] = []
        self.lags_s: list[float] = []

    def now_s(self) -> float:
        return time.perf_counter() - self.began

    async def send(self, conversation: str, chat: streams.Messages, answer_tokens: int) -> None:
        if self.now_s() > self.seconds:
            raise asyncio.CancelledError
        self.records.append(streams.Record(self.now_s(), conversation))
        await streams.ask(self.http, self.pick(conversation), chat, answer_tokens, self.records[-1])

    async def sample(self, number: int, engine: Engine) -> None:
        """Records an engine's counters every second, and how late this process wakes up."""
        while True:
            async with self.http.get(engine.url + "/metrics") as response:
                self.samples.append({"at_s": self.now_s(), "engine": number} | counters(await response.text()))
            due_s = self.now_s() + 1
            await asyncio.sleep(1)
            self.lags_s.append(self.now_s() - due_s)

    async def run(self, users: list[traffic.User], engines: list[Engine]) -> dict[str, Any]:
        jobs = [asyncio.ensure_future(user(self.send)) for user in users]
        jobs += [asyncio.create_task(self.sample(number, engine)) for number, engine in enumerate(engines)]
        await asyncio.sleep(self.seconds)
        while any(record.end_s is None for record in self.records) and self.now_s() < self.seconds + DRAIN_S:
            await asyncio.sleep(0.1)
        ended_s = self.now_s()
        for job in jobs:
            job.cancel()
        failures = [repr(result) for result in await asyncio.gather(*jobs, return_exceptions=True) if isinstance(result, Exception)]
        records = [asdict(record) for record in self.records]
        return {"ended_s": ended_s, "failures": failures, "lags_s": self.lags_s, "samples": self.samples, "records": records}


async def play(users: list[traffic.User], engines: list[Engine], pick: Pick, seconds: int) -> dict[str, Any]:
    async with streams.session() as http:
        return await Heat(http, pick, seconds).run(users, engines)


async def warm_up(engines: list[Engine], words: traffic.Words) -> None:
    """Lets the engines load their chat template and compile their kernels before the first heat."""
    chats = [[{"role": "user", "content": words.text(("warm-up", number), 300 * number)}] for number in range(1, 9)]
    async with streams.session() as http:
        requests = [streams.ask(http, engine.url, chat, 8, streams.Record()) for engine in engines for chat in chats]
        for record in await asyncio.gather(*requests):
            if record.error:
                raise RuntimeError(f"{record.engine} failed: {record.error}")


def picker(urls: list[str], is_sticky: bool) -> Pick:
    """Takes the URLs in turn: for each request, or for each new conversation."""
    turns, homes = itertools.cycle(urls), dict[str, str]()

    def pick(conversation: str) -> str:
        if not is_sticky or conversation not in homes:
            homes[conversation] = next(turns)
        return homes[conversation]

    return pick


def run_heat(options: argparse.Namespace, engines: list[Engine], users: list[traffic.User], contestant: str, seed: int) -> Path:
    """Replaces an earlier heat with the same workload, load, contestant and seed. Returns the file with the results."""
    folder = options.folder / "heats" / f"{options.workload}-{options.load}-{contestant}-{seed}"
    shutil.rmtree(folder, ignore_errors=True)
    with Processes(folder) as processes:
        cluster, urls = None, [engine.url for engine in engines]
        if contestant in ("choose", "choose-no-tokens", "proxy"):
            cluster = routers.Cluster(processes, options, engines, contestant != "choose-no-tokens", contestant == "proxy")
            urls = cluster.proxies() if contestant == "proxy" else cluster.start_gateways(GATEWAYS)
        elif contestant == "smg":
            urls = [routers.start_smg(processes, engines)]
        processes.wait_until("empty caches", lambda: all(engine.is_idle() and engine.empty_cache() for engine in engines))
        before = processes.cpu_seconds()
        heat = asyncio.run(play(users, engines, picker(urls, contestant == "sticky-sessions"), options.seconds))
        processes.check()
        heat["cpu_s"] = {name: seconds - before[name] for name, seconds in processes.cpu_seconds().items()}
        heat |= {name: getattr(options, name) for name in ("workload", "load", "seconds", "warm_up_s")}
        (folder / "heat.json").write_text(json.dumps(heat | {"contestant": contestant, "seed": seed}))
        if cluster:
            cluster.save_state()
    return folder / "heat.json"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=traffic.WORKLOADS)
    parser.add_argument("load", type=int, help="agents for `coding`, and requests per second for `conversation`")
    parser.add_argument("--traces", type=Path, required=True, help="folder with the traces that README.md names")
    parser.add_argument("--contestants", nargs="+", choices=CONTESTANTS, default=["choose", "sticky-sessions", "round-robin"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--seconds", type=int, default=50, help="how long a heat sends requests, including the warm-up")
    parser.add_argument("--warm-up-s", type=int, default=15, help="seconds at the start of a heat that aren't measured")
    routers.add_options(parser)
    options = parser.parse_args()
    if options.load < 1 or not 0 <= options.warm_up_s < options.seconds:
        parser.error("the load must be positive, and a heat must be longer than its warm-up")
    engines = running_engines(options.folder)
    words = traffic.Words(tokenizer_folder(options.folder))
    asyncio.run(warm_up(engines, words))
    for seed in options.seeds:
        users = traffic.WORKLOADS[options.workload](options.traces, words, options.load, options.seconds, seed)
        for contestant in options.contestants:
            print(report.summary(run_heat(options, engines, users, contestant, seed)), flush=True)


if __name__ == "__main__":
    main()

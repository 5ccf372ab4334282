"""One heat of gateways.py: real gateway processes, three nodes and a sidecar, in virtual time.

The simulated engines and the clients run in this process.
"""

import argparse
import asyncio
import itertools
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections import Counter
from contextlib import redirect_stdout
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import aiohttp
import msgspec
from aiohttp import web

import engine
import lockstep
import model
from contestants import QUICK_CHECKS, SMALL_FLEET
from processes import end_with_parent
from scheduler import Scheduler
from settings import Settings, settings_for
from workloads import WORKLOADS

HOST = "127.0.0.1"
ROOT = Path(__file__).resolve().parents[2]
ENGINES = 8
NODES = 3
LISTENERS = ("grpc", "http", "internal", "node", "route", "proxy")
ENGINE_PORTS = 3
ATTEMPTS = 5
WARM_UP_SECONDS = 20
SECONDS = 80
LONGER_HEATS = {"slow-chats": (80, 200)}
ENGINE_RESTART_INTERVAL_SECONDS = 15
ENGINE_DOWNTIME_SECONDS = 5
NODE_RESTART_INTERVAL_SECONDS = 30
OUTAGE_START_SECONDS = 30
OUTAGE_SECONDS = 20

WITHOUT_NODES = ("sticky-sessions", "round-robin")
RIVALS = ("smg", "vllm-router-programs")
WITH_TOKENIZER = ("choose", "route", "proxy")
CONTESTANTS = (*WITH_TOKENIZER, "choose-no-tokens", "choose-engine-tokens", "choose-wrong-template", *RIVALS, *WITHOUT_NODES)
SCENARIOS = ("steady", "small-caches", "engine-restarts", "half-dies", "node-restarts", "other-way")


class Plan(NamedTuple):
    scenario: str
    workload: str
    contestant: str
    processes: int
    seed: int


class Measurement(NamedTuple):
    is_within_targets: bool
    ttft: float
    end_to_end: float
    cached_tokens: int
    prompt_tokens: int


def free_ports(count: int) -> int:
    """Returns the first of some consecutive free ports, below those that the kernel hands out."""
    while True:
        first = random.SystemRandom().randrange(10_000, 32_000 - count)
        try:
            for port in range(first, first + count):
                socket.create_server((HOST, port)).close()
        except OSError:
            continue
        return first


class Engine:
    """A simulated engine that can restart with an empty cache."""

    def __init__(self, port: int, settings: Settings, served: dict[int, dict[str, Any]]) -> None:
        self.port, self.settings, self.served = port, settings, served
        self.url = f"http://{HOST}:{port}"

    def log(self, number: int, **line: Any) -> None:
        if "tokenized" not in line:
            self.served[number] = line

    async def start(self) -> None:
        self.publisher = engine.Publisher(self.port)
        scheduler = Scheduler(self.settings, self.publisher.publish, self.log)
        app = engine.http_api(scheduler, self.publisher, self.port)
        self.runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=0.01)
        await self.runner.setup()
        await web.TCPSite(self.runner, HOST, self.port).start()
        self.tasks = [asyncio.create_task(scheduler.run()), asyncio.create_task(self.publisher.serve_replays())]

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await self.runner.cleanup()
        self.publisher.events.close(linger=0)
        self.publisher.replay.close(linger=0)


class Heat:
    def __init__(self, plan: Plan, options: argparse.Namespace, logs: Path, data: Path, loop: lockstep.Loop) -> None:
        self.plan, self.options, self.logs, self.data, self.loop = plan, options, logs, data, loop
        self.settings = settings_for(plan.workload)
        if plan.scenario == "small-caches":
            self.settings = self.settings._replace(cache_tokens=self.settings.cache_tokens // 4)
        self.rng = random.Random(plan.seed)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.served: dict[int, dict[str, Any]] = {}  # The engines' records, by the number of the request.
        self.measurements: list[Measurement] = []
        self.predictions: Counter[str] = Counter()
        self.waits_ms: list[int] = []  # In the queue, for the requests that gateways have held.

        ports = itertools.count(free_ports(ENGINES * ENGINE_PORTS + NODES * len(LISTENERS) + plan.processes))
        engine_ports = itertools.islice(ports, 0, ENGINES * ENGINE_PORTS, ENGINE_PORTS)
        self.engines = [Engine(port, self.settings, self.served) for port in engine_ports]
        self.in_turn = itertools.cycle(self.engines)
        self.nodes = [{name: f"{HOST}:{next(ports)}" for name in LISTENERS} for _ in range(NODES)]
        self.servers = ",".join(node["grpc"] for node in self.nodes)
        self.gateway_ports = list(itertools.islice(ports, plan.processes))

    async def run(self) -> dict[str, Any]:
        connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=2)
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=120)) as self.http:
            try:
                for one in self.engines:
                    await one.start()
                self.loop.watch(os.getpid())
                if self.plan.contestant in RIVALS:
                    await self.start_rival()
                elif self.plan.contestant not in WITHOUT_NODES:
                    await self.start_prefixd()
                await self.play()
            finally:
                for name in list(self.processes):
                    self.kill(name)
        good, ttft, end_to_end, cached, prompt = zip(*self.measurements, strict=True)
        figures = {"good": fmean(good), "ttft": fmean(ttft), "end_to_end": fmean(end_to_end), "cached": sum(cached) / sum(prompt)}
        figures |= {"longest_ttft": max(ttft), "waits": len(self.waits_ms), "longest_wait_ms": max(self.waits_ms, default=0)}
        return figures | {"requests": len(prompt), "lost": prompt.count(0), "predictions": self.predictions}

    async def play(self) -> None:
        # This process polls the others, so they must run first.
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        warm_up, seconds = LONGER_HEATS.get(self.plan.workload, (WARM_UP_SECONDS, SECONDS))
        self.measured_from = self.loop.time() + warm_up
        async with asyncio.TaskGroup() as group:
            if self.plan.scenario == "engine-restarts":
                group.create_task(self.restart_engines())
            if self.plan.scenario == "half-dies":
                group.create_task(self.stop_half_of_the_engines())
            if self.plan.scenario == "node-restarts" and "node-0" in self.processes:
                group.create_task(self.restart_nodes())
            workload: Any = WORKLOADS[self.plan.workload]
            await workload(self.ask, seconds, self.plan.seed, 1, self.options.traces)
        for name, process in self.processes.items():
            if process.poll() is not None:
                raise RuntimeError(f"{name} has ended: see the logs in {self.logs}")
        for number, node in enumerate(self.nodes if "node-0" in self.processes else []):
            (self.logs / f"node-{number}.metrics").write_text(await self.wait_for(f"http://{node['http']}/metrics"))

    def start(self, name: str, command: list[Any]) -> None:
        environment = os.environ | self.loop.clock.environment | {"PYTHONPATH": str(ROOT / "clients/python/src")}
        with open(self.logs / f"{name}.log", "a") as log:
            print("$", *command, file=log, flush=True)
            words = [str(word) for word in command]
            process = subprocess.Popen(words, stdout=log, stderr=log, env=environment, preexec_fn=end_with_parent)  # noqa: PLW1509
        self.processes[name] = process
        self.loop.watch(process.pid)

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    async def wait_for(self, url: str) -> str:
        for _ in range(120):
            try:
                async with self.http.get(url, raise_for_status=True) as response:
                    return await response.text()
            except aiohttp.ClientError:
                await asyncio.sleep(0.5)
        raise RuntimeError(f"{url} isn't ready: see the logs in {self.logs}")

    def start_nodes(self) -> None:
        contestant = self.plan.contestant
        flags = ["--peers=" + ",".join(f"n{number}={node['node']}" for number, node in enumerate(self.nodes))]
        if contestant in WITH_TOKENIZER:
            flags.append(f"--tokenizer-models-dir={self.options.out / 'models'}")
        if contestant == "choose-wrong-template":
            flags.append(f"--tokenizer-models-dir={self.options.out / 'wrong-models'}")
        if contestant == "choose-engine-tokens":
            flags.append(f"--engine-networks={HOST}/32")
        for number, node in enumerate(self.nodes):
            listeners = [f"--{name}-addr={node[name]}" for name in LISTENERS if name in ("grpc", "http", "internal", "node", contestant)]
            command = [self.options.prefixd, "serve", f"--node-name=n{number}", f"--data-dir={self.data / str(number)}"]
            self.start(f"node-{number}", command + listeners + flags + self.options.flags.split())

    async def start_prefixd(self) -> None:
        self.start_nodes()
        for node in self.nodes:
            await self.wait_for(f"http://{node['http']}/readyz")
        engines = [f"--engine={one.url}" for one in self.engines]
        self.start("sidecar", [self.options.prefixd, "sidecar", "--server", self.servers, "--state-dir", self.data / "sidecar", *engines])
        await asyncio.sleep(5)  # For the registrations.
        for number, port in enumerate(self.gateway_ports):
            program: list[Any] = [ROOT / "examples/gateway.py", "--server", self.servers, "--model", model.NAME]
            program += self.options.gateway_flags.split()
            if self.plan.contestant == "route":
                program = [Path(__file__).with_name("route_gateway.py"), "--node", f"http://{self.nodes[number % NODES]['route']}"]
            self.start(f"gateway-{number}", [sys.executable, *program, "--port", port])
        for port in self.gateway_ports:
            await self.wait_for(f"http://{HOST}:{port}/health")
        await asyncio.sleep(2)

    async def start_rival(self) -> None:
        """Starts one process of another project's router, at the addresses of the first node."""
        address = self.nodes[0]["proxy"]
        flags = f"--policy cache_aware --host {HOST} --prometheus-host {HOST} --log-level error {QUICK_CHECKS}".split()
        flags += ["--port", address.partition(":")[2], "--prometheus-port", self.nodes[0]["http"].partition(":")[2]]
        flags += ["--worker-urls", *(one.url for one in self.engines)]
        if self.plan.contestant == "smg":
            program = ["smg.launch_router", "--load-monitor-interval", "1"]
        else:
            config = json.dumps({"program_scheduling_enable_key": "auto", "token_capacity_per_dp_rank": self.settings.cache_tokens})
            program = ["vllm_router.launch_router", *SMALL_FLEET.split(), "--enable-program-scheduling"]
            program += ["--program-scheduling-config-json", config]
        self.start("router", [sys.executable, "-m", *program, *flags])
        await self.wait_for(f"http://{address}/readiness")
        await asyncio.sleep(5)  # For the other engines.

    async def restart_engines(self) -> None:
        await asyncio.sleep(WARM_UP_SECONDS)
        for one in self.engines[: (SECONDS - WARM_UP_SECONDS) // ENGINE_RESTART_INTERVAL_SECONDS]:
            await one.stop()
            await asyncio.sleep(ENGINE_DOWNTIME_SECONDS)
            await one.start()
            await asyncio.sleep(ENGINE_RESTART_INTERVAL_SECONDS - ENGINE_DOWNTIME_SECONDS)

    async def stop_half_of_the_engines(self) -> None:
        await asyncio.sleep(OUTAGE_START_SECONDS)
        for one in self.engines[::2]:
            await one.stop()
        await asyncio.sleep(OUTAGE_SECONDS)
        for one in self.engines[::2]:
            await one.start()

    async def restart_nodes(self) -> None:
        await asyncio.sleep(WARM_UP_SECONDS)
        for _ in range((SECONDS - WARM_UP_SECONDS) // NODE_RESTART_INTERVAL_SECONDS):
            for number in range(NODES):
                self.kill(f"node-{number}")
            self.start_nodes()
            await asyncio.sleep(NODE_RESTART_INTERVAL_SECONDS)

    def choose_url(self, conversation: int | str, attempt: int) -> str:
        takes_other_way = self.plan.scenario == "other-way" and self.rng.random() < 0.5
        if self.plan.contestant == "sticky-sessions" or takes_other_way:
            return self.engines[(zlib.crc32(str(conversation).encode()) + attempt) % ENGINES].url
        if self.plan.contestant == "round-robin":
            return next(self.in_turn).url
        if self.plan.contestant in RIVALS:
            return f"http://{self.nodes[0]['proxy']}"
        if self.plan.contestant == "proxy":
            return f"http://{self.rng.choice(self.nodes)['proxy']}"
        return f"http://{HOST}:{self.rng.choice(self.gateway_ports)}"

    async def ask(self, number: int, messages: list[dict[str, str]], answer_tokens: int, conversation: int | str) -> str:
        """Sends a request, and again after an error. Its times count from the first attempt."""
        body = msgspec.json.encode({"model": model.NAME, "messages": messages, "max_tokens": answer_tokens, "stream": True})
        headers = {"content-type": "application/json"}
        if self.plan.contestant == "vllm-router-programs":
            headers["x-session-id"] = str(conversation)
        sent = self.loop.time()
        for attempt in range(ATTEMPTS):
            answer, first_token_at = await self.attempt(self.choose_url(conversation, attempt), body, headers)
            if len(answer.split()) == answer_tokens:
                break
        if sent < self.measured_from:
            return answer

        ttft, end_to_end = first_token_at - sent, self.loop.time() - sent
        if len(answer.split()) < answer_tokens:
            self.measurements.append(Measurement(False, end_to_end, end_to_end, 0, 0))
            return answer
        line = self.served[number]
        starts_in_time = ttft <= 2 + 2 * self.settings.prefill_seconds(line["tokens"])
        continues_in_time = line["later_seconds"] <= 0.05 * line["later_tokens"]
        self.measurements.append(Measurement(starts_in_time and continues_in_time, ttft, end_to_end, line["cached"], line["tokens"]))
        return answer

    async def attempt(self, url: str, body: bytes, headers: dict[str, str]) -> tuple[str, float]:
        """Returns the answer, which is incomplete after an error, and the time of its first token."""
        answer, first_token_at = "", 0.0
        try:
            async with self.http.post(f"{url}/v1/chat/completions", data=body, headers=headers) as response:
                self.predictions[f"{response.status} exact={response.headers.get('x-exact')}"] += 1
                if waited_ms := int(response.headers.get("x-waited-ms", 0)):
                    self.waits_ms.append(waited_ms)
                async for line in response.content:
                    if line.startswith(b"data: {"):
                        first_token_at = first_token_at or self.loop.time()
                        answer += json.loads(line[6:])["choices"][0]["delta"]["content"]
        except (aiohttp.ClientError, TimeoutError) as error:
            self.predictions[type(error).__name__] += 1
        return answer, first_token_at


def run(plan: Plan, options: argparse.Namespace, logs: Path) -> None:
    """Plays a heat, and writes its result. Call it in a process of its own, because it replaces the process's clock."""
    # Linux shares the CPU among sessions, so a yield now passes the CPU to this heat's other processes.
    os.setsid()
    end_with_parent()
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="race-") as data, open(logs / "engines.log", "w") as log, redirect_stdout(log):
        loop = lockstep.Loop(Path(data))
        time.monotonic = loop.time
        result = loop.run_until_complete(Heat(plan, options, logs, Path(data), loop).run())
    (logs / "result.json").write_text(json.dumps(result))

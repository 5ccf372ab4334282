"""Engines that only report, in the form that the sidecar uses. They name no period."""

import asyncio
import collections
import json
import os
import random
import struct

import numpy as np
import xxhash

from wire import field, first_number

BLOCK, MODEL, TENANT = 16, "m", "default"
RANDOM = np.random.default_rng(1)


def fingerprints(tokens, parent=None):
    data, hashes, digest = np.asarray(tokens, "<u4").tobytes(), [], xxhash.xxh3_64_intdigest
    for at in range(0, len(data) - 4 * BLOCK + 1, 4 * BLOCK):
        content = digest(data[at:at + 4 * BLOCK], 1337)
        parent = content if parent is None else digest(struct.pack("<QQ", parent, content), 1337)
        hashes.append(parent)
    return np.array(hashes, "u8")


def random_hashes(count):
    return RANDOM.integers(1, 1 << 63, count, "u8")


def tagged(head, hashes, tail=0):
    rows = np.empty((len(hashes), len(head) + 8 + tail), "u1")
    rows[:, :len(head)] = list(head)
    rows[:, len(head):len(head) + 8] = hashes.astype(">u8").view("u1").reshape(-1, 8)
    return rows


def chain(hashes):
    """Blocks from the beginning of a prompt."""
    return field(6, tagged(b"\x1a\x08", hashes).tobytes() + field(4, bytes([BLOCK]) * len(hashes)) + field(5, 1))


def later_blocks(hashes, positions):
    """Blocks after a cached beginning. `positions` are their numbers in their prompts, or that of the first one of a run."""
    tokens = (np.arange(len(hashes)) + positions if isinstance(positions, int) else positions) * BLOCK + BLOCK
    rows = tagged(b"\x32\x10\x0a\x08", hashes, 6)
    rows[:, 12:] = [0x10, 0, 0, 0, 0x28, 1]
    rows[:, 13], rows[:, 14], rows[:, 15] = tokens & 127 | 128, tokens >> 7 & 127 | 128, tokens >> 14
    return rows.tobytes()


STATS = field(7, field(3, 0.5) + field(4, 0.1) + field(101, 8) + field(102, 0) + field(103, 0.3) + field(104, 1_000_000))


class Engine:
    def __init__(self, connection, number):
        self.connection, self.name = connection, f"vllm-llama-7d9c5b6f4-{number:05}:8000"
        self.url = f"http://127.1.{number >> 8}.{number & 255}:9"
        self.names = field(1, self.name) + field(2, MODEL) + field(3, TENANT) + field(4, "vllm")
        self.prompts, self.epoch = collections.deque(), None

    async def register(self):
        replica = field(1, self.name) + field(2, self.url) + field(3, "vllm") + field(4, "0.32.0") + field(8, BLOCK) + field(9, "vllm")
        request = field(1, TENANT) + field(2, MODEL) + field(3, replica) + field(4, 1) + b"\x29" + os.urandom(8)
        answer = await self.connection.call(b"/prefixd.engine.v1.EngineReports/Register", request)
        self.epoch, self.sequence = answer and first_number(answer), 0

    async def report(self, update=STATS, removed=None, leaving=False):
        self.sequence += 1
        request = field(1, self.epoch) + field(2, self.sequence) + field(5, self.names + update) + (b"\x30\x01" if leaving else b"")
        if removed is not None:
            request += field(4, tagged(b"\x12\x08", removed).tobytes())
        for _ in range(5):
            answer = await self.connection.call(b"/prefixd.engine.v1.EngineReports/Report", request)
            if answer and answer.startswith(field(1, 1)):
                return
        raise SystemExit(f"the cluster doesn't accept the reports of {self.name}")

    async def store(self, hashes, start=0):
        for at in range(0, len(hashes), 8192):
            part = hashes[at:at + 8192]
            await self.report((later_blocks(part, start + at) if start + at else chain(part)) + STATS)

    async def work(self, prompts, capacity, answer_blocks=32, prompt_blocks=128):
        """Reports so many finished requests, and evicts the oldest beyond `capacity`. The blocks of answers come one by one."""
        update, removed = [], []
        for _ in range(prompts):
            hashes = random_hashes(prompt_blocks + answer_blocks)
            update.append(later_blocks(hashes[:prompt_blocks], 128) + later_blocks(hashes[prompt_blocks:], RANDOM.integers(256, 4096, answer_blocks)))
            self.prompts.append(hashes)
            if len(self.prompts) * len(hashes) > capacity:
                removed.append(self.prompts.popleft()[::-1])
        await self.report(b"".join(update), np.concatenate(removed) if removed else None)

    async def fill(self, capacity, answer_blocks=32, prompt_blocks=128):
        left = capacity // (answer_blocks + prompt_blocks)
        while left > 0:
            await self.work(min(left, 50), capacity, answer_blocks, prompt_blocks)
            left -= 50


def random_tokens(count):
    return RANDOM.integers(100, 100_000, count).tolist()


def ids_body(tokens):
    return json.dumps({"model": MODEL, "prompt": tokens}, separators=(",", ":")).encode()


async def register(cluster, numbers, own_connections=False):
    """Registers engines, spread over the nodes."""
    shared = [await cluster.connect(n) for n in range(0 if own_connections else 6)]
    engines = [Engine(shared[n % 6] if shared else await cluster.connect(n), n) for n in numbers]
    await each(engines, Engine.register)
    return engines


async def each(items, work, at_once=64):
    items = iter(items)

    async def worker():
        for item in items:
            await work(item)
    await asyncio.gather(*(worker() for _ in range(at_once)))


async def paced(engines, period, seconds, work):
    """Each engine works once in each period, with one call at a time. Returns the number of calls."""
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds

    async def run(engine):
        due, calls = loop.time() + random.random() * period, 0
        while due < end:
            await asyncio.sleep(due - loop.time())
            due, calls = max(due + period, loop.time()), calls + 1
            await work(engine)
        return calls
    return sum(await asyncio.gather(*map(run, engines)))

"""The users of the index: gateways, a watcher, and a producer that remembers which reports were acknowledged."""

import asyncio
import collections
import dataclasses
import random
import time

from prefixd import EventType, UnavailableError

from engines import BLOCK_TOKENS, HASH_BYTES, MODEL, Segment

# The default TTL, less the time that a check may take.
GUARANTEED_SECONDS = 25 * 60
# The default of the client.
LOOKUP_TIMEOUT_SECONDS = 0.5
# The share of the conversations that call `Choose` instead of `LookupRoute`.
CHOOSE_SHARE = 1 / 3


@dataclasses.dataclass(slots=True)
class Lookup:
    """The blocks of one prompt that an engine had cached, and the blocks that the index found for that engine."""

    time: float
    producer: str
    cached: int
    found: int
    ends_at_lost_eviction: bool
    error: str | None
    seconds: float
    stalled_seconds: float

    def has_failed_in_stall(self):
        """Returns whether the lookup failed after this program itself had used up half of the timeout."""
        return self.error is not None and self.stalled_seconds >= LOOKUP_TIMEOUT_SECONDS / 2


class StallClock:
    """Adds up the delays of this program's event loop, during which a client can neither send nor receive."""

    TICK_SECONDS = 0.02

    def __init__(self):
        self.earlier_seconds = 0
        self.tick_due_at = time.monotonic()

    def seconds(self):
        return self.earlier_seconds + max(time.monotonic() - self.tick_due_at, 0)

    async def run(self):
        while True:
            self.earlier_seconds = self.seconds()
            self.tick_due_at = time.monotonic() + self.TICK_SECONDS
            await asyncio.sleep(self.TICK_SECONDS)


class Gateway:
    """Plays the conversations of one tenant. Each turn is looked up, and then computed by the conversation's engine."""

    def __init__(self, client, choose_client, engines, stall_clock, turn_blocks):
        self.client = client
        self.choose_client = choose_client
        self.engines = engines
        self.stall_clock = stall_clock
        self.turn_blocks = turn_blocks
        self.system_prompts = [Segment(8), Segment(24)]
        self.finished = collections.deque(maxlen=4000)
        # The lookups of all turns but the first of each conversation.
        self.turn_lookups = []
        # The lookups of finished conversations, many of which the engines have evicted.
        self.late_lookups = []

    async def play_conversations(self):
        while True:
            engine = random.choice(self.engines)
            prompt = [random.choice(self.system_prompts)]
            uses_choose = random.random() < CHOOSE_SHARE
            for turn in range(random.randint(2, 8)):
                await asyncio.sleep(random.uniform(5, 25))
                prompt.append(Segment(random.randint(2, 2 * self.turn_blocks), parent=prompt[-1]))
                lookup = await self.look_up(engine, prompt, uses_choose)
                if turn > 0:
                    self.turn_lookups.append(lookup)
                engine.compute(prompt)
            self.finished.append((engine, prompt))

    async def look_up_finished_conversations(self):
        while True:
            await asyncio.sleep(0.5)
            if self.finished:
                engine, prompt = random.choice(self.finished)
                self.late_lookups.append(await self.look_up(engine, prompt))

    async def look_up(self, engine, prompt, uses_choose=False):
        tokens = []
        for segment in prompt:
            tokens += segment.tokens()
        cached = engine.cached_blocks(prompt)
        start = time.monotonic()
        stalled_before = self.stall_clock.seconds()
        call = self.call_choose if uses_choose else self.call_lookup_route
        found_tokens, error = await call(engine, tokens)
        end = time.monotonic()
        stalled_seconds = self.stall_clock.seconds() - stalled_before

        found = found_tokens // BLOCK_TOKENS
        lost_ends = [segment.first_block + segment.blocks for segment in prompt if segment in engine.lost_evictions]
        group = f"{engine.producer} through Choose" if uses_choose else engine.producer
        return Lookup(end, group, cached, found, found in lost_ends, error, end - start, stalled_seconds)

    async def call_lookup_route(self, engine, tokens):
        """Returns the tokens that the index finds in the engine, and the error of the call."""
        route = await self.client.lookup_route(MODEL, tokens, timeout=LOOKUP_TIMEOUT_SECONDS)
        if route.error is not None:
            return 0, str(route.error)
        if route.reason == "TIMEOUT":
            return 0, f"{route.node} answered TIMEOUT"
        return sum(score.matched_tokens for score in route.replicas if score.replica_id == engine.name), None

    async def call_choose(self, engine, tokens):
        """Like `call_lookup_route`. The request may use only this engine, so that the caches fill in the same way."""
        async with self.choose_client.choose(token_ids=tokens, model=MODEL, engines=[engine.name]) as request:
            request.first_token()
            return request.cached_tokens, None if request.error is None else str(request.error)


class Watcher:
    """Keeps a copy of one tenant's entries from the event stream. An entry is a pair of a replica and a hash."""

    def __init__(self, client):
        self.client = client
        self.entries = set()
        # The entries that events have named since a check last cleared this set.
        self.changed = set()
        self.is_complete = False

    async def watch(self):
        async for event in self.client.stream_cache_events(initial_entries=True):
            entry = (event.replica_id, event.prefix_hash)
            match event.type:
                case EventType.LISTING_STARTED:
                    self.is_complete = False
                    self.remove(set(self.entries))
                case EventType.LISTING_FINISHED:
                    self.is_complete = True
                case EventType.PREFIX_ADDED:
                    self.entries.add(entry)
                    self.changed.add(entry)
                case EventType.PREFIX_EVICTED:
                    self.remove({entry})
                case EventType.ALL_CLEARED:
                    self.remove({(replica, block) for replica, block in self.entries if replica == event.replica_id})

    def remove(self, entries):
        self.entries -= entries
        self.changed |= entries


class DurableReports:
    """Reports entries that nobody reports again, so a lost report stays lost."""

    REPLICA = "durable"

    def __init__(self, client):
        self.client = client
        # The time at which each acknowledged entry was sent.
        self.acknowledged = {}
        # Held during a repair that discards the latest reports by design, such as the restore of a backup.
        self.pause = asyncio.Lock()

    async def report_continuously(self):
        while True:
            await asyncio.sleep(0.25)
            async with self.pause:
                try:
                    await self.report()
                except UnavailableError:
                    pass

    async def report(self):
        """Reports a new entry, and returns it."""
        block = random.randbytes(HASH_BYTES)
        sent_at = time.monotonic()
        await self.client.report_blocks(self.REPLICA, "durable", [block], BLOCK_TOKENS)
        entry = (self.REPLICA, block)
        self.acknowledged[entry] = sent_at
        return entry

    def unexpired_entries(self):
        oldest = time.monotonic() - GUARANTEED_SECONDS
        return {entry for entry, sent_at in self.acknowledged.items() if sent_at > oldest}

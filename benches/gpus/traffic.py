"""Recorded traffic, scaled down so that a heat of a minute turns the caches over.

The traces have no text, only an id for each block of 512 tokens. Each id becomes random words of one token each.
"""

import asyncio
import functools
import gzip
import json
import random
import re
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from streams import Messages

TRACE_BLOCK_TOKENS = 512
CODING_TOKEN_DIVISOR = 8
CODING_PAUSE_DIVISOR = 16
CODING_MAX_PAUSE_S = 5
CODING_START_S = 10
CONVERSATION_TOKEN_DIVISOR = 4

Send = Callable[[str, Messages, int], Awaitable[None]]
"""Takes a conversation's name, the messages and the answer's tokens, and returns when the answer has ended."""

User = Callable[[Send], Awaitable[None]]
"""Sends requests at the times of its workload."""


class Words:
    """Makes text from the words that are one token."""

    def __init__(self, tokenizer: Path) -> None:
        vocabulary = json.loads((tokenizer / "tokenizer.json").read_bytes())["model"]["vocab"]
        # The tokenizer writes a leading space as U+0120.
        self.words = sorted(token[1:] for token in vocabulary if re.fullmatch("\u0120[a-z]{3,7}", token))
        self.texts: dict[tuple[object, int], str] = {}

    def text(self, name: object, tokens: int) -> str:
        """Returns the same text for the same name."""
        if (name, tokens) not in self.texts:
            self.texts[name, tokens] = " ".join(random.Random(repr(name)).choices(self.words, k=tokens))
        return self.texts[name, tokens]


class Turn(NamedTuple):
    """A recorded request of a coding agent. Its first blocks are tool definitions, which other conversations share."""

    at_s: float
    answer_tokens: int
    blocks: list[int]
    tool_blocks: int


@functools.cache
def read_recordings(path: Path) -> list[list[Turn]]:
    """Reads the file that benches/race/pack_coding.py writes."""
    recordings = []
    for rows in json.loads(gzip.decompress(path.read_bytes())):
        turns, blocks = [], list[int]()
        for at_s, _, answer_tokens, kept, more, tool_blocks in rows:
            blocks = blocks[:kept] + more
            # The last block is partial, so the next turn doesn't have it.
            turns.append(Turn(at_s, answer_tokens, blocks[:-1] or blocks, tool_blocks))
        recordings.append(turns)
    return recordings


def chats(turns: list[Turn], name: str, words: Words) -> Iterator[Messages]:
    """Yields a chat for each turn, which continues the longest earlier chat whose blocks the turn begins with."""

    def text(turn: Turn, start: int, end: int) -> str:
        names = [("tools" if at < turn.tool_blocks else name, turn.blocks[at], at) for at in range(start, end)]
        return " ".join(words.text(block, TRACE_BLOCK_TOKENS // CODING_TOKEN_DIVISOR) for block in names)

    earlier: list[tuple[list[int], Messages]] = []
    for turn in turns:
        parents = [(len(blocks), chat) for blocks, chat in earlier if turn.blocks[: len(blocks)] == blocks]
        done, chat = max(parents, key=lambda parent: (parent[0], len(parent[1])), default=(0, []))
        if not chat:
            done = min(turn.tool_blocks, len(turn.blocks) - 1)
            chat = [{"role": "system", "content": text(turn, 0, done) or "Help."}]
            earlier.append((turn.blocks[:done], chat))
        elif len(chat) > 1:
            chat = [*chat, {"role": "assistant", "content": "I will call a tool."}]
        chat = [*chat, {"role": "user", "content": text(turn, done, len(turn.blocks)) or "Go on."}]
        earlier.append((turn.blocks, chat))
        yield chat


def coding(traces: Path, words: Words, agents: int, seconds: int, seed: int) -> list[User]:
    """Returns a closed loop: each agent plays one recording after another, and pauses after each answer."""
    recordings = read_recordings(traces / "coding-agents.json.gz")

    async def agent(number: int, send: Send) -> None:
        rng = random.Random(f"{seed}-{number}")
        await asyncio.sleep(CODING_START_S * number / agents)
        # The agent starts at a random one of all recorded turns.
        turns = rng.choices(recordings, [len(turns) for turns in recordings])[0]
        turns, plays = turns[rng.randrange(len(turns)) :], 0
        while True:
            name = f"{seed}-{number}-{plays}"
            for turn, following, chat in zip(turns, turns[1:] + turns[-1:], chats(turns, name, words), strict=True):
                await send(name, chat, max(4, min(turn.answer_tokens // CODING_TOKEN_DIVISOR, 400)))
                await asyncio.sleep(min((following.at_s - turn.at_s) / CODING_PAUSE_DIVISOR, CODING_MAX_PAUSE_S))
            turns, plays = rng.choice(recordings), plays + 1

    return [functools.partial(agent, number) for number in range(agents)]


def conversation(traces: Path, words: Words, requests_per_s: int, seconds: int, seed: int) -> list[User]:
    """Returns an open loop: whole conversations of Mooncake's trace, in their order, with Poisson arrivals."""
    requests = [json.loads(line) for line in gzip.decompress((traces / "conversation_trace.jsonl.gz").read_bytes()).splitlines()]
    conversations: dict[str, list[int]] = {}
    for position, request in enumerate(requests):
        # All requests have the same first block.
        request["conversation"] = str(request["hash_ids"][:2])
        conversations.setdefault(request["conversation"], []).append(position)
    rng = random.Random(seed)
    shuffled = rng.sample(list(conversations.values()), len(conversations))
    positions = sorted([position for positions in shuffled for position in positions][: requests_per_s * seconds])

    async def arrive(at_s: float, name: str, chat: Messages, answer_tokens: int, send: Send) -> None:
        await asyncio.sleep(at_s)
        await send(name, chat, answer_tokens)

    users: list[User] = []
    for at_s, position in zip(sorted(rng.uniform(0, seconds) for _ in positions), positions, strict=True):
        request = requests[position]
        text = " ".join(words.text(block, TRACE_BLOCK_TOKENS // CONVERSATION_TOKEN_DIVISOR) for block in request["hash_ids"])
        text = " ".join(text.split()[: max(8, request["input_length"] // CONVERSATION_TOKEN_DIVISOR)])
        answer_tokens = max(2, min(request["output_length"] // CONVERSATION_TOKEN_DIVISOR, 250))
        users.append(functools.partial(arrive, at_s, request["conversation"], [{"role": "user", "content": text}], answer_tokens))
    return users


WORKLOADS = {"coding": coding, "conversation": conversation}

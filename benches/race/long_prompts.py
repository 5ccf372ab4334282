"""Open-loop workloads in which short prefills meet long ones. Each function returns a sorted list of arrivals."""

import functools
import gzip
import json
import random
from os.path import commonprefix
from typing import NamedTuple

import model

# Load 1 is about 85% of the highest load, which capacity.py finds.
MIXED_REQUESTS_PER_SECOND = 12
CODING_CONVERSATIONS = 95

TRACE_BLOCK_TOKENS = 512
MAX_ANSWER_TOKENS = 1024
MAX_PAUSE_SECONDS = 300
SECONDS_BETWEEN_CONVERSATIONS = 10
# The same number of documents arrives in each such period, so that all seeds have the same load.
PERIOD_SECONDS = 20


class Arrival(NamedTuple):
    at: float  # Seconds. A prompt from before the start is only put into a cache.
    number: int
    messages: list
    answer_tokens: int
    conversation: int


class Turn(NamedTuple):
    at: float
    tokens: int
    answer_tokens: int
    blocks: list
    tool_blocks: int


def message(rng, role, words):
    return dict(role=role, content=model.passage(rng, words))


def question(rng, words, number):
    return dict(role="user", content=f"{model.passage(rng, max(1, words))} {model.tag(number)}")


def count_tokens(messages):
    return sum(len(message["content"]) // model.WORD_BYTES + 3 for message in messages)


def mixed(seconds, seed, load, traces):
    """45% of the requests are turns of conversations, 45% are short chats, and 10% are documents that are read once."""
    rng = random.Random(seed)
    systems = [message(rng, "system", rng.randint(2000, 6000)) for _ in range(12)]
    popularity = [1 / rank for rank in range(1, len(systems) + 1)]
    requests = MIXED_REQUESTS_PER_SECOND * load * PERIOD_SECONDS
    arrivals = []

    def add(at, history, words, conversation):
        messages = [*history, question(rng, words, len(arrivals))]
        arrivals.append(Arrival(at, len(arrivals), messages, rng.randint(20, 80), conversation))
        return messages

    # Conversations are under way at the start.
    for period in range(-8 * PERIOD_SECONDS, seconds, PERIOD_SECONDS):
        moment = functools.partial(rng.uniform, period, period + PERIOD_SECONDS)
        documents = round(0.1 * requests)
        for rank in range(documents):
            add(moment(), [], round(16_000 + 44_000 * (rank + rng.random()) / documents), len(arrivals))
        for _ in range(round(0.45 * requests)):
            add(moment(), [], rng.randint(50, 1000), len(arrivals))
        for _ in range(round(0.45 * requests / 6)):
            at = moment()
            conversation = len(arrivals)
            history = rng.choices(systems, popularity)
            for _ in range(rng.randint(3, 9)):
                history = add(at, history, min(int(rng.lognormvariate(6.3, 0.9)), 4000), conversation)
                history = [*history, message(rng, "assistant", arrivals[-1].answer_tokens)]
                at += 10 + rng.expovariate(1 / 5)
    return sorted(arrival for arrival in arrivals if -PERIOD_SECONDS <= arrival.at < seconds)


def coding(seconds, seed, load, traces):
    """Recorded conversations of a coding agent at their own pace. When a conversation ends, another one begins."""
    recordings = json.loads(gzip.decompress((traces / "coding-agents.json.gz").read_bytes()))
    durations = [recording[-1][0] + SECONDS_BETWEEN_CONVERSATIONS for recording in recordings]
    arrivals = []
    for user in range(round(CODING_CONVERSATIONS * load)):
        rng = random.Random(f"{seed} {user}")
        # A long conversation is more likely to be under way.
        recording = rng.choices(recordings, durations)[0]
        start = -MAX_PAUSE_SECONDS - rng.random() * recording[-1][0]
        while start < seconds:
            turns = [turn for turn in read_turns(recording, start) if -MAX_PAUSE_SECONDS <= turn.at < seconds]
            arrivals += play(turns, random.Random(rng.random()), len(arrivals))
            start += recording[-1][0] + SECONDS_BETWEEN_CONVERSATIONS
            recording = rng.choice(recordings)
    return sorted(arrivals)


def read_turns(recording, start):
    blocks = []
    for at, tokens, answer_tokens, kept_blocks, new_blocks, tool_blocks in recording:
        blocks = blocks[:kept_blocks] + new_blocks
        yield Turn(start + at, tokens, answer_tokens, blocks, tool_blocks)


def play(turns, rng, first_number):
    """Makes up messages that have the recorded lengths and common prefixes."""
    branches = []  # Blocks and messages of the prompts that no later prompt has continued, the latest first.
    for number, turn in enumerate(turns, first_number):
        common = [len(commonprefix([blocks, turn.blocks])) for blocks, _ in branches]
        history = []
        if max(common, default=0) > turn.tool_blocks:
            best = common.index(max(common))
            blocks, history = branches[best]
            # The last block is partial, so its id changes when the prompt is continued.
            if common[best] >= len(blocks) - 1:
                del branches[best]
            else:
                history = truncate(history, common[best] * TRACE_BLOCK_TOKENS)
            history = [*history, message(rng, "assistant", 1)]
        elif turn.tool_blocks:
            tools = message(random.Random(turn.blocks[0]), "system", model.CORPUS_WORDS // 4)
            history = truncate([tools], turn.tool_blocks * TRACE_BLOCK_TOKENS)
        messages = [*history, question(rng, turn.tokens - count_tokens(history), number)]
        branches.insert(0, (turn.blocks, messages))
        yield Arrival(turn.at, number, messages, max(2, min(turn.answer_tokens, MAX_ANSWER_TOKENS)), first_number)


def truncate(messages, tokens):
    kept = []
    for whole in messages:
        if tokens <= 0:
            break
        kept.append(whole | dict(content=whole["content"][: tokens * model.WORD_BYTES - 1]))
        tokens -= count_tokens([whole])
    return kept


LONG_PROMPTS = {"coding": coding, "mixed": mixed}

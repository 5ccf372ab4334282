"""Agents that send chats through the client's HTTP adapters to simulated engines, and at times overflow their caches."""

import asyncio
import dataclasses
import itertools
import json
import math
import pathlib
import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import aiohttp
import httpx
import prefixd.aiohttp
from prefixd import AsyncChosenRequest, AsyncClient, AsyncTransport

from deployment import TOKENIZERS, Failure, Process, Sidecar, eventually

CHAT_TENANT = "chat"
MODEL = "simulated"
URL = "http://prefixd/v1/chat/completions"
WORDS = [f"word{number}" for number in range(100)]

# Slow engines with small caches are overloaded by a few requests per second, which take little CPU time.
ENGINES = 3
ENGINE_FLAGS = ["--cache-tokens=56000", "--prefill-rate=6000", "--decode-rate=25"]
# A conversation has about 10,000 tokens, so the steady agents fill a fifth of the caches, and all agents twice the caches.
STEADY_AGENTS = 3
OVERFLOW_AGENTS = 32
CALM_SECONDS = 180
OVERFLOW_SECONDS = 90
# The nodes' caches for prompts hold hundreds of MiB, so new texts would look like a leak for many hours. The agents
# therefore repeat these conversations, each long after the engines have evicted it.
CONVERSATIONS = 120
ANSWER_TOKENS = 8
# Short enough that some requests reach it.
MAX_WAIT_SECONDS = 20
# One engine computes the prompts of all agents in a minute.
TIMEOUT_SECONDS = 120

type Json = dict[str, Any]
type Stream = tuple[AsyncChosenRequest, AsyncIterator[bytes]]
type Gateway = Callable[[Json], AbstractAsyncContextManager[Stream]]


@dataclasses.dataclass(slots=True)
class Chat:
    """One turn of a conversation. The token counts are from the engines' usage."""

    time: float
    adapter: str
    previous_prompt_tokens: int
    prompt_tokens: int = 0
    cached_tokens: int = 0
    is_exact: bool = False
    waited_seconds: float = 0
    wait_reason: str = ""
    error: str | None = None
    # No adapter can retry a response that has begun.
    has_lost_its_engine: bool = False


@dataclasses.dataclass
class Overflow:
    """The time from the start of the additional agents to their last answer."""

    start: float
    end: float = math.inf


class ChatEngine:
    """A process of `prefixd simulated-engine`, and its sidecar."""

    def __init__(self, binary: str, number: int) -> None:
        self.name = f"chat-{number}"
        address = f"127.0.2.{number}:8000"
        self.url = f"http://{address}"
        self.process = Process(self.name, [binary, "simulated-engine", f"--addr={address}", "--no-sidecar", *ENGINE_FLAGS])
        self.sidecar = Sidecar(binary, self.name, CHAT_TENANT, self.url)
        self.stopped_at = -math.inf

    async def start(self) -> None:
        self.process.start()

    async def stop(self) -> None:
        self.stopped_at = time.monotonic()
        await self.process.stop()

    async def export_tokenizer(self) -> None:
        """Writes the model's files for the nodes. The engine has a token for each word, and ends a message with the token 1."""
        words = ["user", "assistant", *WORDS]

        async def tokenize() -> list[int]:
            try:
                async with aiohttp.request("POST", f"{self.url}/tokenize", json={"prompt": " ".join(words)}) as response:
                    return (await response.json())["tokens"]
            except aiohttp.ClientError as error:
                raise Failure(f"{self.name} doesn't tokenize: {error}") from error

        vocabulary = {"<unknown>": 0, "<end>": 1, **dict(zip(words, await eventually(tokenize), strict=True))}
        flags = dict.fromkeys(["single_word", "lstrip", "rstrip", "normalized"], False)
        tokenizer = {
            "added_tokens": [{"id": 1, "content": "<end>", "special": True, **flags}],
            "pre_tokenizer": {"type": "WhitespaceSplit"},
            "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "<unknown>"},
        }
        folder = pathlib.Path(TOKENIZERS, MODEL)
        folder.mkdir(parents=True)
        (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
        (folder / "chat_template.jinja").write_text("{% for m in messages %}{{ m.role }} {{ m.content }}<end>{% endfor %}assistant")


def httpx_gateway(client: AsyncClient) -> Gateway:
    http = httpx.AsyncClient(transport=AsyncTransport(client, max_wait=MAX_WAIT_SECONDS), timeout=None)

    @asynccontextmanager
    async def post(body: Json) -> AsyncIterator[Stream]:
        async with http.stream("POST", URL, json=body) as response:
            if response.is_error:
                raise Failure(f"status {response.status_code}: {await response.aread()!r}")
            yield response.extensions["prefixd"], response.aiter_bytes()

    return post


def aiohttp_gateway(client: AsyncClient, session: aiohttp.ClientSession) -> Gateway:
    middleware = prefixd.aiohttp.Middleware(client, max_wait=MAX_WAIT_SECONDS)

    @asynccontextmanager
    async def post(body: Json) -> AsyncIterator[Stream]:
        async with session.post(URL, json=body, middlewares=[middleware], raise_for_status=True) as response:
            yield prefixd.aiohttp.chosen_request(response), response.content.iter_any()

    return post


async def read_usage(chunks: AsyncIterator[bytes]) -> Json:
    """Reads a streamed answer, checks that it is complete, and returns its usage."""
    *events, last = b"".join([chunk async for chunk in chunks]).removesuffix(b"\n\n").split(b"\n\n")
    parts = [json.loads(event.removeprefix(b"data: ")) for event in events]
    text = "".join(choice["delta"].get("content", "") for part in parts for choice in part["choices"])
    if last != b"data: [DONE]" or len(text.split()) != ANSWER_TOKENS:
        raise Failure(f"the answer {text!r} ends with {last!r}")
    return parts[-1]["usage"]


class Agents:
    """Sends each turn through a random gateway, as a load balancer does."""

    def __init__(self, binary: str, seed: int) -> None:
        self.random = random.Random(seed)
        self.engines = [ChatEngine(binary, number) for number in range(1, ENGINES + 1)]
        self.conversations = itertools.cycle([self.write_conversation() for _ in range(CONVERSATIONS)])
        self.gateways: list[tuple[str, Gateway]] = []
        self.chats: list[Chat] = []
        self.overflows: list[Overflow] = []

    def write_conversation(self) -> list[Json]:
        """Returns a long task, and short answers and questions in turn."""
        lengths = [self.random.randint(6000, 9600), *[ANSWER_TOKENS, 400] * self.random.randint(8, 14)]
        texts = [" ".join(self.random.choices(WORDS, k=length)) for length in lengths]
        return [{"role": role, "content": text} for role, text in zip(itertools.cycle(["user", "assistant"]), texts)]

    async def start_engines(self) -> None:
        for engine in self.engines:
            await engine.start()
        await self.engines[0].export_tokenizer()

    async def connect(self, clients: list[AsyncClient]) -> None:
        """Starts the sidecars, and a gateway for each client. The gateways take the two adapters in turn."""
        for engine in self.engines:
            engine.sidecar.start()

        async def check_fallbacks() -> None:
            for client in clients:
                if len(listed := await client.list_engines(MODEL)) < ENGINES:
                    raise Failure(f"only these engines have registered: {listed}")

        await eventually(check_fallbacks)
        self.session = aiohttp.ClientSession()
        self.gateways += [("httpx", httpx_gateway(client)) for client in clients[0::2]]
        self.gateways += [("aiohttp", aiohttp_gateway(client, self.session)) for client in clients[1::2]]

    async def play(self, agents: int, seconds: float = math.inf) -> None:
        end = time.monotonic() + seconds
        async with asyncio.TaskGroup() as group:
            for _ in range(agents):
                group.create_task(self.play_conversations(end))

    async def overflow_periodically(self) -> None:
        while True:
            await asyncio.sleep(CALM_SECONDS)
            overflow = Overflow(time.monotonic())
            self.overflows.append(overflow)
            await self.play(OVERFLOW_AGENTS, OVERFLOW_SECONDS)
            overflow.end = time.monotonic()

    async def play_conversations(self, end: float) -> None:
        for messages in self.conversations:
            prompt_tokens = 0
            for count in range(1, len(messages) + 1, 2):
                await asyncio.sleep(self.random.uniform(1, 3))
                if time.monotonic() > end:
                    return
                chat = await self.send(messages[:count], prompt_tokens)
                self.chats.append(chat)
                prompt_tokens = chat.prompt_tokens

    async def send(self, messages: list[Json], previous_prompt_tokens: int) -> Chat:
        adapter, post = self.random.choice(self.gateways)
        body = {"model": MODEL, "messages": messages, "max_tokens": ANSWER_TOKENS}
        body |= {"stream": True, "stream_options": {"include_usage": True}}
        chat = Chat(time.monotonic(), adapter, previous_prompt_tokens)
        replica = None
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS), post(body) as (chosen, chunks):
                replica = chosen.engine
                chat.is_exact, chat.waited_seconds, chat.wait_reason = chosen.is_exact, chosen.waited, chosen.wait_reason
                usage = await read_usage(chunks)
            chat.prompt_tokens, chat.cached_tokens = usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"]
        except (Failure, TimeoutError, aiohttp.ClientError, httpx.HTTPError) as error:
            chat.error = f"{type(error).__name__}: {error}"
            chat.has_lost_its_engine = any(engine.name == replica and engine.stopped_at > chat.time for engine in self.engines)
        return chat

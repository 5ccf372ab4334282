"""Sends a request for a streamed answer, and records its times and tokens."""

import json
import time
from dataclasses import dataclass

import aiohttp
from engines import MODEL

Messages = list[dict[str, str]]


@dataclass
class Record:
    """What is known of a request so far. Its times are seconds since it was sent."""

    sent_at_s: float = 0
    conversation: str = ""
    engine: str = ""
    first_token_s: float | None = None
    end_s: float | None = None
    longest_gap_s: float = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    answer_tokens: int = 0
    predicted_tokens: int | None = None
    is_exact: bool = False
    error: str = ""


def session() -> aiohttp.ClientSession:
    # vLLM closes an idle connection after 5 s.
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=2), timeout=aiohttp.ClientTimeout(total=None))


async def ask(http: aiohttp.ClientSession, url: str, prompt: Messages | list[int], answer_tokens: int, record: Record) -> Record:
    """Sends a chat or token ids. Fills in `record` as the answer arrives, so that a cancelled request keeps its figures."""
    path, field = ("/v1/chat/completions", "messages") if isinstance(prompt[0], dict) else ("/v1/completions", "prompt")
    body: dict[str, object] = {"model": MODEL, field: prompt, "max_tokens": answer_tokens, "ignore_eos": True, "temperature": 0}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    began = time.perf_counter()
    try:
        async with http.post(url + path, json=body) as response:
            header = response.headers.get
            record.engine = header("x-engine") or header("x-prefixd-engine") or url
            record.is_exact = header("x-exact") == "true"
            if predicted := header("x-matched-tokens") or header("x-prefixd-matched-tokens"):
                record.predicted_tokens = int(predicted)
            if response.ok:
                await read_stream(response, began, record)
            else:
                record.error = f"status {response.status}: {(await response.text())[:200]}"
    except aiohttp.ClientError as error:
        record.error = repr(error)[:200]
    record.end_s = time.perf_counter() - began
    return record


async def read_stream(response: aiohttp.ClientResponse, began: float, record: Record) -> None:
    last_event, last_s = b"{}", 0.0
    async for line in response.content:
        if line.startswith(b"data: {"):
            now_s = time.perf_counter() - began
            if record.first_token_s is None:
                record.first_token_s = last_s = now_s
            record.longest_gap_s = max(record.longest_gap_s, now_s - last_s)
            last_event, last_s = line.removeprefix(b"data: "), now_s
    if usage := json.loads(last_event).get("usage"):
        record.prompt_tokens, record.answer_tokens = usage["prompt_tokens"], usage["completion_tokens"]
        record.cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
    else:
        record.error = f"the stream ended with {last_event[:200]!r}"

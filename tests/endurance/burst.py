"""A burst of new prompts that fills the nodes' bounded tables of requests, whose slow growth would look like a leak."""

import array
import asyncio
import random

from prefixd import AsyncClient

from deployment import Failure
from engines import MODEL

BURST_TENANT = "burst"
# The number of prompts, and the tokens of each. The short prompts fill the journal, which has an entry for each request.
# The long prompts fill the history of prefixes, which has an entry for each 256 tokens. See routing/src/limits.rs.
PROMPTS = [(25_000, 200), (3_000, 64_000)]
SENDERS = 4
MAX_FAILED_SHARE = 0.01


async def send_burst(client: AsyncClient) -> None:
    """Asks for an engine for each prompt, and reports an answer without calling the engine."""

    async def count_failures(prompts: int, tokens: int) -> int:
        failures = 0
        for _ in range(prompts):
            token_ids = array.array("H", random.randbytes(2 * tokens)).tolist()
            async with client.choose(token_ids=token_ids, model=MODEL) as request:
                request.first_token()
                failures += request.error is not None
        return failures

    for prompts, tokens in PROMPTS:
        failures = sum(await asyncio.gather(*(count_failures(prompts // SENDERS, tokens) for _ in range(SENDERS))))
        if failures > MAX_FAILED_SHARE * prompts:
            raise Failure(f"{failures} of {prompts} choices for {tokens} tokens have failed")

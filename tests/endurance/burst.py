"""A burst of new prompts that fills the nodes' bounded tables of requests, whose slow growth would look like a leak.

It is a program of its own, because each call would otherwise wait for the busy event loop of the other traffic.
"""

import array
import asyncio
import pathlib
import random
import sys

from prefixd import AsyncClient

from deployment import Failure, client_credentials, eventually
from engines import MODEL

BURST_TENANT = "burst"
# The number of prompts, and the tokens of each. The short prompts fill the journal, which has an entry for each request.
# The long prompts fill the history of prefixes, which has an entry for each 256 tokens. See routing/src/limits.rs.
PROMPTS = [(25_000, 200), (3_000, 64_000)]
SENDERS = 4
MAX_FAILED_SHARE = 0.01


async def send_burst(client: AsyncClient) -> None:
    """Asks for an engine for each prompt, and reports an answer without calling the engine."""
    failures = 0

    async def send(tokens: int) -> None:
        nonlocal failures
        token_ids = array.array("H", random.randbytes(2 * tokens)).tolist()
        async with client.choose(token_ids=token_ids, model=MODEL) as request:
            request.first_token()
            if request.error is not None:
                failures += 1
                raise Failure(f"no node has chosen for a prompt of the burst: {request.error}")

    async def send_in_turn(prompts: int, tokens: int) -> None:
        for _ in range(prompts):
            # After a failure the client's fallback answers at once, so the next attempt needs a pause.
            await eventually(lambda: send(tokens))

    for prompts, tokens in PROMPTS:
        failures = 0
        await asyncio.gather(*(send_in_turn(prompts // SENDERS, tokens) for _ in range(SENDERS)))
        if failures > MAX_FAILED_SHARE * prompts:
            raise Failure(f"{failures} choices for {prompts} prompts of {tokens} tokens have failed")


async def main(server: str) -> None:
    token = await asyncio.to_thread(pathlib.Path("lookup.token").read_text)
    async with AsyncClient(server, tenant=BURST_TENANT, token=token, credentials=client_credentials()) as client:
        await send_burst(client)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

"""Prints the client's CPU time for the lookup and the choice of one request. Needs a node at 127.0.0.1:9090."""

import asyncio
import time

from prefixd import AsyncClient, EngineChooser

REQUESTS = 500


async def measure(client: AsyncClient, tokens: int) -> None:
    """Routes a prompt among 8 engines, whose 16 requests in flight share its first half."""
    prompt = [position * 7919 % 50_000 for position in range(tokens)]
    chooser = EngineChooser("abcdefgh")
    for _ in range(16):
        chooser.choose(prompt[: tokens // 2]).first_token()

    started = time.process_time()
    for _ in range(REQUESTS):
        route = await client.lookup_route("llama", prompt, timeout=5)
        if route.error is not None:
            raise route.error
        with chooser.choose(prompt, route) as request:
            request.first_token()
    print(f"{tokens} tokens: {(time.process_time() - started) / REQUESTS * 1000:.2f} ms")


async def main() -> None:
    """Measures each length of prompt."""
    async with AsyncClient(["127.0.0.1:9090"]) as client:
        for tokens in (1024, 32_768, 131_072):
            await measure(client, tokens)


if __name__ == "__main__":
    asyncio.run(main())

"""Prints the client's CPU time and a floor for each of its interfaces, in microseconds. benches/interfaces runs it.

Usage: benchmark.py SERVER TOKENS ENGINES IN_FLIGHT
"""

import array
import asyncio
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable
from statistics import median

from prefixd import AsyncClient, EngineChooser

ROUNDS = 21


async def median_us(work: Callable[[], Awaitable[object]]) -> float:
    """Returns the median CPU time of the process for some work."""
    times = []
    for _ in range(ROUNDS):
        started = time.process_time()
        await work()
        times.append(1e6 * (time.process_time() - started))
    return median(times)


async def main(server: str, tokens: int, engines: int, in_flight: int) -> None:
    """Measures each interface. The floor reads the prompt once, and makes an empty call if the interface makes a call."""
    prompt = [position * 7919 % 50_000 for position in range(tokens)]
    chooser = EngineChooser(f"engine-{number:05}" for number in range(engines))
    async with AsyncClient(server, lookup_timeout=60) as client, client.report_engine("python", "reported", block_tokens=16) as reporter:
        route = await client.lookup_route("m", prompt)
        if len(route.replicas) != engines:
            sys.exit(f"the lookup has found {len(route.replicas)} engines: {route.reason}")
        running = deque([chooser.choose(prompt, route)])
        history = list(prompt)

        async def read_prompt() -> None:
            array.array("I").fromlist(prompt)

        async def choose_locally() -> None:
            prompt[tokens // 2] += 1
            running.append(chooser.choose(prompt, route))
            running[-1].first_token()
            if len(running) > in_flight:
                running.popleft().finish()

        async def choose() -> None:
            async with await client.choose(token_ids=prompt, model="m") as request:
                request.first_token()

        async def report_turn() -> None:
            history.extend(prompt[:256])
            reporter.add_tokens(history)
            await reporter.flush()

        for _ in range(in_flight):
            await choose_locally()
        reading = await median_us(read_prompt)
        calling = reading + await median_us(lambda: client.get_cache_state("unknown"))
        print("EngineChooser", await median_us(choose_locally), reading)
        print("lookup", await median_us(lambda: client.lookup_route("m", prompt)), calling)
        print("choose", await median_us(choose), calling)
        print("reporter", await median_us(report_turn), calling)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4])))

"""Brings engines and routers into the state of a workload that is under way. Real prefills would take minutes."""

import asyncio

from long_prompts import count_tokens

EVENT_SECONDS = 2


def cached_at_start(arrivals):
    """The arrivals before the start, except for those whose prompt the next of them continues."""
    kept = {}
    latest = {}
    for arrival in arrivals:
        if arrival.at < 0:
            before = latest.get(arrival.conversation)
            if before and arrival.messages[: len(before.messages)] == before.messages:
                del kept[before.number]
            kept[arrival.number] = latest[arrival.conversation] = arrival
    return list(kept.values())


def spread(arrivals, engines):
    """Returns the engine of each conversation. All engines get about the same number of tokens."""
    sizes = {arrival.conversation: count_tokens(arrival.messages) for arrival in arrivals}
    tokens = dict.fromkeys(engines, 0)
    homes = {}
    for conversation in reversed(sizes):
        homes[conversation] = min(tokens, key=tokens.get)
        tokens[homes[conversation]] += sizes[conversation]
    return homes


async def preload(heat, arrivals):
    """Puts earlier prompts into the caches. Cached prompts of conversations that go on also pass through a router once."""
    earlier = cached_at_start(arrivals)
    homes = spread(earlier, heat.engines)
    continued = {arrival.conversation for arrival in arrivals if arrival.at >= 0}
    latest = {arrival.conversation: arrival for arrival in earlier}
    for arrival in earlier:
        await heat.tell_engine(homes[arrival.conversation], "/race/preload", arrival.messages)
    await asyncio.sleep(EVENT_SECONDS)
    for engine in heat.engines:
        await heat.tell_engine(engine, "/race/free", True)
    for arrival in latest.values():
        if arrival.conversation not in continued:
            continue
        # An evicted prompt would be answered at once, and a router would learn a speed that no engine has.
        if await heat.tell_engine(homes[arrival.conversation], "/race/is_cached", arrival.messages):
            await heat.send(arrival.number, arrival.messages, 2, arrival.conversation)
    for engine in heat.engines:
        await heat.tell_engine(engine, "/race/free", False)

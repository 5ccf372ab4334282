"""The section `lookups` of scale.py: the CPU time of a node for a lookup, by the length and the form of its prompt."""

import statistics

from engines import BLOCK, MODEL, RANDOM, TENANT, fingerprints, register, tagged
from nodes import Cluster
from wire import field, varint

LENGTHS = (1024, 8192, 32768, 131072)
ENGINES, VOCABULARY = 8, 150_000
ROUNDS, CALLS = 7, 80
CONTRACT = b"/inferencecache.v1alpha1.InferenceCache/"
NAMES = field(1, MODEL) + field(2, TENANT)
UNKNOWN_FIELD = 2047


def text_tokens():
    """Token ids whose frequencies follow Zipf's law. As in real text, they take one to three bytes."""
    return (10 * (VOCABULARY / 10) ** RANDOM.random(max(LENGTHS))).astype(int).tolist()


def packed(tokens):
    return b"".join(map(varint, tokens))


def by_hashes(tokens):
    hashes = fingerprints(tokens)
    return NAMES + field(5, "vllm") + tagged(b"\x3a\x08", hashes).tobytes() + field(8, packed([BLOCK] * len(hashes)))


def by_token_ids(tokens):
    return NAMES + field(5, "vllm") + field(9, packed(tokens))


def only_received(tokens):
    """A lookup of one block, with all token ids in a field that the node skips."""
    return by_hashes(tokens[:BLOCK]) + field(UNKNOWN_FIELD, packed(tokens))


def pd_route(tokens):
    return NAMES + field(101, packed(tokens))


async def cpu_ms(node, engine, method, requests, reason):
    """Mean CPU milliseconds of a call. Each answer must have the given reason."""
    # Sidecars make this call, after which the node also keeps the hashes of each lookup for them.
    subscription = field(1, TENANT) + field(2, MODEL) + field(3, engine.name)
    assert await engine.connection.call(b"/prefixd.engine.v1.EngineReports/FindAncestors", subscription) is not None
    before = node.cpu()
    for number in range(CALLS):
        answer = await engine.connection.call(CONTRACT + method, requests[number % len(requests)])
        assert reason in answer, answer
    return (node.cpu() - before) / CALLS * 1e3


async def measure(binary, match_rule):
    """Yields the name and the median CPU milliseconds of each case. The cases of one length take turns."""
    cached = [text_tokens() for _ in range(ENGINES)]
    uncached = [text_tokens() for _ in range(ENGINES)]
    cases = {
        "token ids, only received": (b"LookupRoute", only_received, uncached, b"AFFINITY_HINT"),
        "hashes, hit": (b"LookupRoute", by_hashes, cached, b"PREFIX_MATCH"),
        "hashes, miss": (b"LookupRoute", by_hashes, uncached, b"AFFINITY_HINT"),
        "token ids, hit": (b"LookupRoute", by_token_ids, cached, b"PREFIX_MATCH"),
        "token ids, miss": (b"LookupRoute", by_token_ids, uncached, b"AFFINITY_HINT"),
        "LookupPDRoute, hit": (b"LookupPDRoute", pd_route, cached, b"PREFIX_MATCH"),
    }
    async with Cluster(binary, 1, f"--match-rule={match_rule}", router=False) as cluster:
        engines = await register(cluster, range(ENGINES))
        for engine, prompt in zip(engines, cached):
            await engine.store(fingerprints(prompt))
        for length in LENGTHS:
            calls = {}
            for name, (method, encode, prompts, reason) in cases.items():
                calls[name] = (method, [encode(prompt[:length]) for prompt in prompts], reason)
            costs = {name: [] for name in cases}
            for _ in range(ROUNDS):
                for name, call in calls.items():
                    costs[name].append(await cpu_ms(cluster.nodes[0], engines[0], *call))
            for name in cases:
                yield f"{length:,} tokens, {name}", statistics.median(costs[name])

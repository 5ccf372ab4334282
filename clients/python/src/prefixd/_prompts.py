"""The prompts in flight of an `EngineChooser`. Sorted, those that share the most with a prompt are its neighbours."""

import struct
from bisect import bisect_left
from collections.abc import Sequence
from itertools import starmap

import xxhash

from prefixd._token_ids import words

BLOCK_TOKENS = 64
"""Prompts are compared in blocks of this size, which is independent of the engines' block size."""
HASH_BYTES = 8
_BLOCK = struct.Struct(f"{4 * BLOCK_TOKENS}s")


def hash_blocks(token_ids: Sequence[int]) -> bytes:
    """Returns the hash of each full block, one after another. No loop runs in Python, which would take most of the time."""
    encoded = words(token_ids)
    return b"".join(starmap(xxhash.xxh3_64_digest, _BLOCK.iter_unpack(encoded[: len(encoded) // _BLOCK.size * _BLOCK.size])))


def leading_tokens(prompt: bytes, prompts: list[bytes], min_count: int) -> int:
    """Returns the number of leading tokens that a prompt shares with at least `min_count` of some sorted prompts."""
    at = bisect_left(prompts, prompt)
    shared = sorted(_shared_blocks(prompt, other) for other in prompts[max(at - min_count, 0) : at + min_count])
    return shared[-min_count] * BLOCK_TOKENS if len(shared) >= min_count else 0


def _shared_blocks(first: bytes, second: bytes) -> int:
    """Returns the number of leading blocks that two prompts share."""
    low, high = 0, min(len(first), len(second)) // HASH_BYTES
    while low < high:
        middle = (low + high + 1) // 2
        if first.startswith(second[low * HASH_BYTES : middle * HASH_BYTES], low * HASH_BYTES):
            low = middle
        else:
            high = middle - 1
    return low

"""Encodes token ids in bulk. For a long prompt, protobuf's conversion of each id would take longer than the call."""

import sys
from array import array
from collections.abc import Sequence, Sized

from prefixd._proto import gateway_pb2 as gateway_pb
from prefixd._proto import inferencecache_pb2 as pb

_CHUNK_IDS = 4_096
"""Ids that are converted to varints together, as one integer."""
_LENGTH_DELIMITED = 2


def _in_each_id(bits: int) -> int:
    return int.from_bytes(bits.to_bytes(4, "little") * _CHUNK_IDS, "little")


_ABOVE_28_BITS, _UPPER_14_BITS, _UPPER_7_OF_HALVES, _CONTINUATIONS = map(_in_each_id, (0xF000_0000, 0x0FFF_C000, 0x3F80_3F80, 0x0080_8080))


def words(token_ids: Sequence[int]) -> memoryview:
    """Returns four little-endian bytes for each id; nothing if one is invalid."""
    ids = array("I")
    try:
        ids.fromlist(token_ids if isinstance(token_ids, list) else list(token_ids))
    except (OverflowError, TypeError):
        return memoryview(b"")
    if sys.byteorder == "big":
        ids.byteswap()
    return memoryview(ids).cast("B")


def add_to_choice(call: gateway_pb.ChooseRequest, token_ids: Sequence[int]) -> None:
    """Sets the ids of a call, unless one is invalid. Prompts come from users, and it is the engine that rejects them."""
    if encoded := words(token_ids):
        call.MergeFromString(_field_header(gateway_pb.ChooseRequest.TOKEN_IDS_FIELD_NUMBER, len(encoded)) + encoded)


def encode_lookup(request: pb.LookupRouteRequest, token_ids: Sequence[int]) -> bytes:
    """Returns the encoding of a lookup with these ids. Raises protobuf's error if one is invalid."""
    if isinstance(token_ids, Sized) and len(token_ids) >= 2 * _CHUNK_IDS and (varints := _varints(words(token_ids))):
        header = _field_header(pb.LookupRouteRequest.TOKEN_IDS_FIELD_NUMBER, sum(map(len, varints)))
        return b"".join([request.SerializeToString(), header, *varints])
    request.token_ids.extend(token_ids)
    return request.SerializeToString()


def _varints(encoded: memoryview) -> list[bytes]:
    """Converts each word to a varint of four bytes, in chunks. Returns nothing if one needs more."""
    chunks = []
    for start in range(0, len(encoded), 4 * _CHUNK_IDS):
        part = encoded[start : start + 4 * _CHUNK_IDS]
        bits = int.from_bytes(part, "little")
        if bits & _ABOVE_28_BITS:
            return []
        # Adding three times some bits moves them up by two places, and adding them once by one place.
        bits += 3 * (bits & _UPPER_14_BITS)
        bits += bits & _UPPER_7_OF_HALVES
        chunks.append((bits | _CONTINUATIONS).to_bytes(4 * _CHUNK_IDS, "little")[: len(part)])
    return chunks


def _field_header(number: int, length: int) -> bytes:
    """Encodes the tag and the length of a packed field whose number is below 16."""
    varint = [length >> shift & 0x7F | (0x80 if shift < 28 else 0) for shift in range(0, 35, 7)]
    return bytes([number << 3 | _LENGTH_DELIMITED, *varint])

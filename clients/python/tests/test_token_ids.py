"""The encoding of token ids, compared with protobuf's own."""

from typing import Any

import pytest

from prefixd._proto import gateway_pb2 as gateway_pb
from prefixd._proto import inferencecache_pb2 as pb
from prefixd._token_ids import add_to_choice, encode_lookup

EDGES = [(1 << bits) + offset for bits in range(28) for offset in (-1, 0)] + [(1 << 28) - 1]


@pytest.mark.parametrize("last", [0, 1 << 28, (1 << 32) - 1])
@pytest.mark.parametrize("count", [0, 1, 8_191, 8_192, 20_001])
def test_protobuf_reads_the_same_ids(count: int, last: int) -> None:
    ids = [EDGES[at % len(EDGES)] if at % 3 else at * 7_919 for at in range(count)] + [last]
    for given in (ids, tuple(ids)):
        lookup = pb.LookupRouteRequest.FromString(encode_lookup(pb.LookupRouteRequest(model_id="m"), given))
        assert lookup == pb.LookupRouteRequest(model_id="m", token_ids=ids)
        call = gateway_pb.ChooseRequest(model="m")
        add_to_choice(call, given)
        assert call == gateway_pb.ChooseRequest(model="m", token_ids=ids)


@pytest.mark.parametrize("count", [3, 10_000])
def test_the_ids_of_a_lookup_need_no_length(count: int) -> None:
    ids: Any = iter(range(count))
    assert pb.LookupRouteRequest.FromString(encode_lookup(pb.LookupRouteRequest(), ids)).token_ids == list(range(count))


@pytest.mark.parametrize("invalid", [-1, 1 << 32, "text", None])
def test_one_invalid_id_in_a_long_prompt_is_noticed(invalid: int) -> None:
    ids = [1] * 10_000 + [invalid]
    with pytest.raises((TypeError, ValueError)):
        encode_lookup(pb.LookupRouteRequest(), ids)
    call = gateway_pb.ChooseRequest()
    add_to_choice(call, ids)
    assert not call.token_ids

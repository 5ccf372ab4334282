"""The results expose every field of the nodes' answers. The clients for Go and Rust return the messages themselves."""

from collections.abc import Iterator
from typing import Any

import pytest

from prefixd import _messages
from prefixd._proto import inferencecache_pb2 as pb

CONVERSIONS = [
    (pb.LookupRouteResponse, lambda message: _messages.route(message, {}, "")),
    (pb.GetCacheStateResponse, _messages.cache_state),
    (pb.CacheEvent, _messages.event),
    (pb.Metric, lambda message: _messages.metric(message, "")),
]


def paths(descriptor: Any) -> Iterator[tuple[Any, ...]]:
    """Yields the path to each field that is no message."""
    for field in descriptor.fields:
        if field.message_type and not field.message_type.GetOptions().map_entry:
            yield from ((field, *rest) for rest in paths(field.message_type))
        else:
            yield (field,)


def message_with(kind: Any, path: tuple[Any, ...], number: int) -> Any:
    """Returns a valid message in which one field has the first or the second of two values."""
    message = inner = kind(type="PREFIX_ADDED") if kind is pb.CacheEvent else kind()
    for field in path[:-1]:
        inner = getattr(inner, field.name).add() if field.is_repeated else getattr(inner, field.name)
    if isinstance(inner, pb.RegisteredReplica):
        inner.state = pb.RegisteredReplica.ACTIVE
    field = path[-1]
    values = {field.TYPE_STRING: str(number), field.TYPE_BYTES: bytes(number), field.TYPE_BOOL: number == 2}
    value = values.get(field.type, number)
    if field.message_type:
        getattr(inner, field.name)["key"] = str(number)
    elif field.is_repeated:
        getattr(inner, field.name).append(value)
    else:
        setattr(inner, field.name, value)
    return message


@pytest.mark.parametrize(("kind", "convert"), CONVERSIONS)
def test_each_field_of_an_answer_changes_the_result(kind: Any, convert: Any) -> None:
    lost = [path for path in paths(kind.DESCRIPTOR) if len({repr(convert(message_with(kind, path, number))) for number in (1, 2)}) == 1]
    assert [path[-1].full_name for path in lost] == []

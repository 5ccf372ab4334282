"""Generated code is current, and both clients have the same methods."""

import inspect
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import descriptor_pool

import prefixd
from prefixd._proto import inferencecache_pb2

PACKAGE = Path(prefixd.__file__).parent


def test_generated_code_is_current(tmp_path: Path) -> None:
    subprocess.run([sys.executable, Path(__file__).parents[1] / "generate.py", tmp_path], check=True)
    made = {path.relative_to(tmp_path): path.read_text() for path in tmp_path.rglob("*.py*") if path.is_file()}
    assert len(made) == 13
    for path, text in made.items():
        assert (PACKAGE / path).read_text() == text, f"run generate.py: {path} is old"


@pytest.mark.parametrize(
    ("sync", "asynchronous"),
    [
        (prefixd.Client, prefixd.AsyncClient),
        (prefixd.ChosenRequest, prefixd.AsyncChosenRequest),
        (prefixd.RouteClient, prefixd.AsyncRouteClient),
        (prefixd.EngineReporter, prefixd.AsyncEngineReporter),
    ],
)
def test_both_clients_have_the_same_methods(sync: type[Any], asynchronous: type[Any]) -> None:
    def methods(kind: type[Any]) -> dict[str, tuple[list[str], str | None]]:
        found = inspect.getmembers(kind, inspect.isfunction)
        return {name: (list(inspect.signature(method).parameters), method.__doc__) for name, method in found if not name.startswith("_")}

    assert methods(sync) == methods(asynchronous)
    assert methods(sync)


def test_the_messages_leave_their_names_free_for_other_stubs() -> None:
    with pytest.raises(KeyError):
        descriptor_pool.Default().FindFileByName(inferencecache_pb2.DESCRIPTOR.name)

"""Runs the configuration for plain gRPC stubs in docs/grpc-api.md."""

import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from prefixd._proto import inferencecache_pb2 as pb
from tests.conftest import ROOT, Node, wait_until

_LOOKUP = "/inferencecache.v1alpha1.InferenceCache/LookupRoute"
_SERVING = b"\x08\x01"
_NOT_SERVING = b"\x08\x02"


class BadNode(grpc.GenericRpcHandler):
    """Reports a fixed health, and fails all other calls."""

    def __init__(self, health: bytes) -> None:
        self.calls = 0
        self._health = health
        self._stopped = threading.Event()
        self._server = grpc.server(ThreadPoolExecutor(4), handlers=[self])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def stop(self) -> None:
        self._stopped.set()
        self._server.stop(None).wait()

    def service(self, details: grpc.HandlerCallDetails) -> "grpc.RpcMethodHandler[Any, Any]":
        if details.method == "/grpc.health.v1.Health/Watch":
            return grpc.unary_stream_rpc_method_handler(self._watch)
        return grpc.unary_unary_rpc_method_handler(self._fail)

    def _watch(self, _request: bytes, _context: grpc.ServicerContext) -> Iterator[bytes]:
        yield self._health
        self._stopped.wait()

    def _fail(self, _request: bytes, context: grpc.ServicerContext) -> None:
        self.calls += 1
        context.abort(grpc.StatusCode.UNAVAILABLE, "set to fail")


def documented_channel(addresses: list[str]) -> Any:
    """Returns the channel of the page's example, with these nodes instead of the Service."""
    page = (ROOT / "docs/grpc-api.md").read_text()
    (example,) = re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    example = example.replace("dns:///prefixd-grpc:9090", "ipv4:" + ",".join(addresses))
    example = example.replace("options=[", 'options=[("grpc.default_authority", "prefixd"),')
    names: dict[str, Any] = {}
    exec(example, names)
    return names["channel"]


@pytest.mark.parametrize("failure", ["unready", "failing"])
def test_a_plain_stub_avoids_bad_nodes(node: Node, unused_address: str, failure: str, request: pytest.FixtureRequest) -> None:
    bad = BadNode(_NOT_SERVING if failure == "unready" else _SERVING)
    request.addfinalizer(bad.stop)
    with documented_channel([bad.address, unused_address, node.grpc]) as channel:
        stub: Callable[..., Any] = channel.unary_unary(_LOOKUP)
        message = pb.LookupRouteRequest(tenant_id="plain", model_id="m").SerializeToString()

        def answers() -> bool:
            try:
                stub(message, timeout=10)
            except grpc.RpcError:
                return False
            return True

        wait_until("the channel is connected to the real node", answers)
        assert all(answers() for _ in range(30))
        if failure == "unready":
            assert bad.calls == 0
        else:
            wait_until("the failing node has had its turns", lambda: not answers() or bad.calls >= 10)
            assert bad.calls >= 10, "a failed call wasn't retried"

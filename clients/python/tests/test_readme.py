"""Runs the examples of the README and of the guides against a node."""

import contextlib
import io
import re
import subprocess
from pathlib import Path

import pytest

import prefixd
from tests.conftest import BINARY, ROOT, Node, wait_until, wait_until_choosable


def run_examples(page: Path, node: Node, engine: str = "") -> dict[str, object]:
    """Runs the Python blocks of a page, compares what they print with their comments, and returns their variables."""
    # A node that routes connects to the registered engines, and tests stay on loopback.
    content = page.read_text().replace("10.0.0.7:8000", "127.0.0.1:1").replace("127.0.0.1:8002", engine)
    blocks = re.findall(r"^```python( no-run)?\n(.*?)^```", content, re.DOTALL | re.MULTILINE)
    assert blocks
    names: dict[str, object] = {}
    for flag, block in blocks:
        text = block.replace("127.0.0.1:9090", node.grpc).replace("127.0.0.1:9004", node.addresses["route"])
        # All tests share the node, so each guide gets a tenant of its own.
        text = re.sub(r'os.environ.get\("PREFIXD_SERVER", (".*?")\)', rf'\1, tenant="{page.stem}"', text)
        text = text.replace('"127.0.0.1:19000"', f'"{node.grpc}", tenant="first-page"')
        code = compile(text, page.name, "exec")
        if flag:
            continue
        if 'body = {"model": "llama", "prompt": prompt' in block:
            wait_until_choosable(node, "default", "llama", ["engine-0"])
        expected = re.findall(r"^ *print\(.*\)  # (.*)$", block, re.MULTILINE)
        with contextlib.redirect_stdout(io.StringIO()) as output:
            exec(code, names)
        assert output.getvalue().splitlines() == expected, block
    return names


def test_examples_print_what_they_say(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("ca.pem").touch()
    names = run_examples(ROOT / "clients/python/README.md", node)
    for name in ("engine", "client", "router", "anthropic"):
        names[name].close()  # type: ignore[attr-defined]


def test_the_examples_for_a_producer_print_what_they_say(node: Node) -> None:
    run_examples(ROOT / "docs/write-a-producer.md", node)


@pytest.mark.parametrize("page", ["write-a-gateway", "choose-reference"])
def test_the_example_for_a_gateway_routes_a_request(node: Node, unused_address: str, page: str) -> None:
    command = [BINARY, "simulated-engine", f"--addr={unused_address}", f"--server={node.grpc}", f"--tenant={page}"]
    with subprocess.Popen(command) as engine, prefixd.Client(node.grpc, tenant=page) as client:
        try:
            wait_until("the engine is registered", lambda: client.list_engines("simulated"))
            wait_until_choosable(node, page, "simulated", [client.list_engines("simulated")[0].replica_id])
            run_examples(ROOT / f"docs/{page}.md", node, unused_address)
        finally:
            engine.kill()


def test_the_gateway_of_the_first_page_chooses_the_engine_with_the_prefix(node: Node) -> None:
    with prefixd.Client(node.grpc, tenant="first-page") as client, client.report_engine("engine-1", "llama", block_tokens=16) as reporter:
        reporter.add_tokens(range(1, 65))
        reporter.flush()
        wait_until_choosable(node, "first-page", "llama", ["engine-1"])
        run_examples(ROOT / "README.md", node)["client"].close()  # type: ignore[attr-defined]

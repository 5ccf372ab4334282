"""Measures the adapters through the example gateways, which add little to them, in front of an engine that answers at once."""

import http.client
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from node import REPORTS, WAIT_S, Node, free_address, process_seconds, registration

ROOT = Path(__file__).resolve().parents[2]
REQUESTS = 40
MODEL = "adapted"
CHAT_PATH = "/v1/chat/completions"
STREAM = b'data: {"choices":[{"index":0,"delta":{"content":"Yes."}}]}\n\n' * 20 + b"data: [DONE]\n\n"


class Engine(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        """Answers the node's probes."""
        page = json.dumps({"data": [{"id": MODEL, "owned_by": "vllm"}]}).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(page), page))

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        if self.path != CHAT_PATH:
            self.wfile.write(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n")
            return
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-length: %d\r\n\r\n%s" % (len(STREAM), STREAM))


def commands(folder: Path, port: str) -> dict[str, list[str | Path]]:
    """Builds the gateways, and returns the command of each."""
    subprocess.run(["go", "build", "-C", ROOT / "clients/go", "-o", folder / "go-gateway", "./examples/gateway"], check=True)
    build = ["cargo", "build", "--quiet", "--release", "--package=prefixd-client", "--example=gateway", "--message-format=json"]
    messages = map(json.loads, subprocess.check_output(build, cwd=ROOT).splitlines())
    return {
        "Python": [sys.executable, ROOT / "examples/gateway.py", f"--model={MODEL}", f"--port={port}"],
        "Go": [folder / "go-gateway"],
        "Rust": [next(message["executable"] for message in messages if message.get("executable"))],
    }


def send(connection: http.client.HTTPConnection, body: bytes) -> bool:
    connection.request("POST", CHAT_PATH, body, {"content-type": "application/json"})
    return connection.getresponse().read() == STREAM


def request_us(address: str, pid: int, body: bytes) -> float:
    """Returns the mean CPU time of a gateway for a request and its reports."""
    connection, deadline = http.client.HTTPConnection(address, timeout=WAIT_S), time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        with suppress(ConnectionRefusedError):
            if send(connection, body):
                break
        connection.close()
        time.sleep(0.1)
    started = process_seconds(pid)
    if not all(send(connection, body) for _ in range(REQUESTS)):
        raise RuntimeError("a request has failed")
    time.sleep(0.02)  # For the last reports.
    return 1e6 * (process_seconds(pid) - started) / REQUESTS


def choices(node: Node) -> float:
    node.connections["http"].close()
    lines = node.http("http", "/metrics").decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("prefixd_route_choices_total"))


def adapter_costs(node: Node) -> Iterator[tuple[str, float, int]]:
    """Yields each language, its microseconds, and the size of the body."""
    address, body = free_address(), json.dumps({"model": MODEL, "messages": [{"role": "user", "content": node.text}]}).encode()
    environment = os.environ | {"PREFIXD_SERVER": node.addresses["grpc"], "GATEWAY_ADDR": address}
    with ThreadingHTTPServer(("127.0.0.1", 0), Engine) as engine:
        threading.Thread(target=engine.serve_forever, daemon=True).start()
        request = registration("adapted-engine", 1)
        request.model_id, request.replica.address = MODEL, f"http://127.0.0.1:{engine.server_port}"
        node.call(REPORTS + "Register", request)
        for language, command in commands(node.folder, address.rpartition(":")[2]).items():
            with ExitStack() as stack:
                process = stack.enter_context(
                    subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
                )
                stack.callback(process.kill)
                before = choices(node)
                cost_us = request_us(address, process.pid, body)
                if choices(node) < before + REQUESTS:
                    raise RuntimeError(f"the {language} client has chosen without the node")
                yield language, cost_us, len(body)
        engine.shutdown()

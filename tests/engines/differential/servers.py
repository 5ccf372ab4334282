"""Starts the engine, a node, and a filter between them."""

import contextlib
import dataclasses
import http.server
import json
import secrets
import threading

import fleet
from cases import CHAT, MODEL
from client import Client, Request

KEY_NAME = "tester"
FLAGS = dict(
    vllm=[
        f"--served-model-name={MODEL}",
        "--enable-auto-tool-choice",
        "--tool-call-parser=hermes",
        "--enable-tokenizer-info-endpoint",
    ],
    sglang=["--enable-metrics", "--enable-cache-report"],
    # llama.cpp answers invalid JSON with status 500. The node then sends a canary, which may evict a cached prompt.
    llamacpp=["--parallel", "1", "--no-cache-prompt"],
    ollama=[],
)
SGLANG_ENVIRONMENT = dict(
    # The interval in seconds at which SGLang looks for disconnected clients.
    SGLANG_REQUEST_STATE_WAIT_TIMEOUT="1",
    SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES="1",
    # Health checks would otherwise count as running requests.
    SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION="0",
)


@dataclasses.dataclass
class Node:
    """Clients for the proxy port and the HTTP port of a node."""

    proxy: Client
    http: Client


@contextlib.contextmanager
def engine(folder, name, has_events):
    """Starts an engine, and yields its URL once it serves the model."""
    if name == "vllm":
        with fleet.engines(folder, [fleet.Settings(FLAGS[name], has_events=has_events)]) as pool:
            yield pool[0].url
        return
    port = fleet.free_port()
    url = f"http://127.0.0.1:{port}"
    command = [fleet.TARGET.parent / "tests/engines/start.sh", name, port, folder / "data", *FLAGS[name]]
    if has_events:
        events = dict(
            publisher="zmq",
            bind=True,
            endpoint=f"tcp://127.0.0.1:{fleet.free_port()}",
            replay_endpoint=f"tcp://127.0.0.1:{fleet.free_port()}",
        )
        command += ["--kv-events-config", json.dumps(events)]
    with fleet.process(folder / "engine.log", command, SGLANG_ENVIRONMENT) as child:
        fleet.wait_until("the model", lambda: fleet.lists_a_model(url), child)
        if name != "ollama":
            fleet.wait_until("the engine", fleet.Engine(url).is_healthy, child)
        yield url


@contextlib.contextmanager
def node(log, binary, engine_url, has_events, has_key=False):
    """Starts a node in front of one engine. If the engine has events, waits until the node follows them."""
    key = None
    flags = []
    if has_key:
        key = secrets.token_hex(24)
        tokens = log.with_suffix(".tokens")
        tokens.touch(mode=0o600)
        tokens.write_text(f"{key} infer:default name={KEY_NAME}\n")
        flags = ["--tenant-token-file", tokens]
    with fleet.prefixd(log, binary, [fleet.Engine(engine_url)], flags, key) as urls:

        def follows_events():
            overview = Client(urls["internal"]).get("/overview").json()
            return any(row["state"] == "active" for row in overview["engines"])

        if has_events:
            fleet.wait_until("the events", follows_events, seconds=60)
        yield Node(Client(urls["proxy"], key), Client(urls["http"]))


@contextlib.contextmanager
def redacting_filter(direct, secret, replacement):
    """Yields the URL of a server that forwards all requests to an engine, and replaces a word in chats."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            if self.path == CHAT:
                body = body.replace(secret.encode(), replacement.encode())
            response = direct.send(Request(self.command, self.path, body or None))
            with contextlib.suppress(ConnectionError):
                self.send_response_only(response.status)
                self.send_header("content-type", response.headers.get_content_type())
                self.end_headers()
                self.wfile.write(response.text.encode())

        do_GET = forward
        do_POST = forward

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()

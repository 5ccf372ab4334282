"""Real vLLM on CPUs, and prefixd in front of it. All ports are free ones, and all processes end with their `with` block."""

import contextlib
import dataclasses
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

import model

HERE = Path(__file__).resolve().parent
TARGET = HERE.parents[1] / "target"
MODEL = "tiny"
# With 16 bits, the composition of a batch can change a greedy answer.
REQUIRED_FLAGS = """--host 127.0.0.1 --dtype float32 --enforce-eager --gpu-memory-utilization 0.02
    --kv-cache-memory-bytes 400000000 --enable-prompt-tokens-details""".split()
USUAL_FLAGS = """--block-size 32 --max-num-seqs 64 --max-model-len 32768 --max-num-batched-tokens 512
    --enable-prefix-caching --enable-scale-out""".split()
ENVIRONMENT = dict(
    # For /reset_prefix_cache and /server_info.
    VLLM_SERVER_DEV_MODE="1",
    VLLM_NO_USAGE_STATS="1",
    VLLM_HOST_IP="127.0.0.1",
    VLLM_CPU_OMP_THREADS_BIND="nobind",
    VLLM_ENABLE_V1_MULTIPROCESSING="0",
    GLOO_SOCKET_IFNAME="lo",
    HF_HUB_OFFLINE="1",
    OMP_NUM_THREADS="1",
    TORCHDYNAMO_DISABLE="1",
    PYTHONDONTWRITEBYTECODE="",
)
# NIXL's build for CUDA runs without a GPU over TCP.
NIXL_ENVIRONMENT = dict(UCX_TLS="tcp", UCX_NET_DEVICES="lo")
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
RESERVED_SOCKETS = []


def free_port():
    """A port that stays reserved for a server that sets SO_REUSEADDR."""
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    RESERVED_SOCKETS.append(reserved)
    return reserved.getsockname()[1]


def new_folder():
    """A folder for the model and the logs of one run."""
    (TARGET / "vllm").mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=time.strftime("%H%M%S-"), dir=TARGET / "vllm"))
    print("logs:", folder, flush=True)
    return folder


def call(url, body=None, headers=None):
    """The status and the text of a response. The status is 0 if there is none."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json"} | (headers or {})
    try:
        response = OPENER.open(urllib.request.Request(url, data, headers), timeout=120)
    except urllib.error.HTTPError as error:
        response = error
    except OSError as error:
        return 0, str(error)
    with response:
        return response.status, response.read().decode()


def lists_a_model(url, key=None):
    """True if an engine or a proxy lists at least one model."""
    headers = {"authorization": f"Bearer {key}"} if key else {}
    status, text = call(url + "/v1/models", headers=headers)
    return status == 200 and bool(json.loads(text)["data"])


def wait_until(what, condition, child=None, seconds=300):
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end or (child and child.poll() is not None):
            raise RuntimeError(f"gave up waiting for {what}: see the logs")
        time.sleep(0.2)


@contextlib.contextmanager
def process(log, command, environment=None):
    # The default action would skip the `finally` below.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with open(log, "w") as file:
        child = subprocess.Popen(
            [str(word) for word in command],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            env=os.environ | (environment or {}),
            start_new_session=True,
        )
    try:
        yield child
    finally:
        child.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(2)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()


@dataclasses.dataclass
class Settings:
    """The settings of one engine. Its flags and variables override the defaults."""

    flags: list = dataclasses.field(default_factory=list)
    environment: dict = dataclasses.field(default_factory=dict)
    has_events: bool = True
    has_usual_flags: bool = True
    # Set to restart an engine at its address.
    port: int = None


@dataclasses.dataclass
class Engine:
    url: str
    # The leader of its process group, if this script has started it.
    process: subprocess.Popen = None

    def is_healthy(self):
        return call(self.url + "/health")[0] == 200

    def reset_cache(self):
        status, text = call(self.url + "/reset_prefix_cache", {})
        if status != 200 or "false" in text:
            raise RuntimeError(f"{self.url} has kept its cache: {status} {text}")

    def prompt_tokens_by_source(self):
        pattern = r'^vllm:prompt_tokens_by_source_total{.*source="(\w+)".*} (\S+)$'
        samples = re.findall(pattern, call(self.url + "/metrics")[1], re.MULTILINE)
        return {source: int(float(value)) for source, value in samples}


@contextlib.contextmanager
def engines(folder, all_settings):
    """Starts one engine for each element of `all_settings`, and waits until all are healthy."""
    model.write(folder / "model")
    with contextlib.ExitStack() as stack:
        started = []
        for number, settings in enumerate(all_settings):
            port = settings.port or free_port()
            command = [sys.executable, HERE / "engine.py", "--model", folder / "model", "--served-model-name", MODEL]
            command += ["--port", port, *REQUIRED_FLAGS]
            if settings.has_usual_flags:
                command += USUAL_FLAGS
            if settings.has_events:
                sockets = dict(endpoint=f"tcp://*:{free_port()}", replay_endpoint=f"tcp://127.0.0.1:{free_port()}")
                command += ["--kv-events-config", json.dumps(dict(enable_kv_cache_events=True, **sockets))]
            log = folder / f"engine-{number}.log"
            child = stack.enter_context(process(log, command + settings.flags, ENVIRONMENT | settings.environment))
            started.append((Engine(f"http://127.0.0.1:{port}", child), child))
        for engine, child in started:
            wait_until(engine.url, engine.is_healthy, child)
        yield [engine for engine, _ in started]


@contextlib.contextmanager
def prefixd(log, binary, pool, flags=(), key=None):
    """Starts a new node in front of some engines. Gives its URLs by the names of their flags, such as `proxy`."""
    addresses = {name: f"127.0.0.1:{free_port()}" for name in ("proxy", "grpc", "http", "internal", "node")}
    urls = {name: f"http://{address}" for name, address in addresses.items()}
    command = [binary, "serve", "--engines", ",".join(engine.url for engine in pool), *flags]
    command += [f"--{name}-addr={address}" for name, address in addresses.items()]
    with tempfile.TemporaryDirectory() as data, process(log, [*command, "--data-dir", data]) as child:
        wait_until("prefixd", lambda: call(urls["http"] + "/readyz")[0] == 200, child)
        wait_until("the model", lambda: lists_a_model(urls["proxy"], key), child)
        yield urls
        log.with_suffix(".metrics").write_text(call(urls["http"] + "/metrics")[1])

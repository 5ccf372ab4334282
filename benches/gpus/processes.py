"""Child processes, ports and blocking HTTP calls on one machine."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any, Self

CHECKOUT = Path(__file__).resolve().parents[2]
FOLDER = CHECKOUT / "target/gpus"
PREFIXD = CHECKOUT / "target/release/prefixd"
HOST = "127.0.0.1"
# Outgoing connections take higher ports, so they can't take one of these before its server has started.
PORTS = iter(range(20_000, 32_000))
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Processes:
    """Child processes that log to one folder. They and their children are killed at the end of the `with` block."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.children: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda *_: sys.exit(1))
        return self

    def __exit__(self, *_: object) -> None:
        for child in self.children.values():
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
        for child in self.children.values():
            child.wait()

    def start(self, name: str, command: Sequence[object], **environment: str) -> None:
        with self.log(name).open("wb") as log:
            words = [str(word) for word in command]
            self.children[name] = subprocess.Popen(words, stdout=log, stderr=log, env=os.environ | environment, start_new_session=True)

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def check(self) -> None:
        """Raises an error with the end of a log if a process has exited."""
        for name, child in self.children.items():
            if child.poll() is not None:
                raise RuntimeError(f"{name} has exited; {self.log(name)} ends with:\n{self.log(name).read_text(errors='replace')[-3000:]}")

    def wait_until(self, what: str, condition: Callable[[], object], seconds: float = 30) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            self.check()
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {seconds} s for {what}; the logs are in {self.folder}")
            time.sleep(0.1)

    def cpu_seconds(self) -> dict[str, float]:
        """Returns the CPU time of each process so far, without that of its children."""

        def of(pid: int) -> float:
            fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

        return {name: of(child.pid) for name, child in self.children.items()}


def free_port() -> int:
    for port in PORTS:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("", port))
            return port
    raise RuntimeError("no port is free")


def call(url: str, body: dict[str, Any] | None = None) -> str:
    """Returns the response's text, or "ok" if it has none. Returns an empty string if the call fails."""
    data = None if body is None else json.dumps(body).encode()
    try:
        with WITHOUT_PROXY.open(urllib.request.Request(url, data, {"content-type": "application/json"}), timeout=30) as response:
            return response.read().decode() or "ok"
    except (OSError, HTTPException):
        return ""

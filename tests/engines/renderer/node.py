"""Starts a node that has the models' tokenizers."""

import contextlib
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from prefixd import Client

# The network namespace is new, so all ports are free.
PORTS = dict(grpc=19000, http=19001, internal=19002, node=19003)


def _is_ready() -> bool:
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{PORTS['http']}/readyz", timeout=5).close()
    except OSError:
        return False
    return True


@contextlib.contextmanager
def start(binary: Path, models: Path, folder: Path) -> Iterator[Client]:
    """Yields a client once the node is ready. The node's data and log are in `folder`."""
    command: list[str | Path] = [binary, "serve", f"--data-dir={folder / 'data'}", f"--tokenizer-models-dir={models}"]
    command += [f"--{name}-addr=127.0.0.1:{port}" for name, port in PORTS.items()]
    log = folder / "node.log"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            deadline = time.monotonic() + 60
            while not _is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"The node didn't start:\n{log.read_text()}")
                time.sleep(0.1)
            with Client(f"127.0.0.1:{PORTS['grpc']}", lookup_timeout=10) as client:
                yield client
        finally:
            process.kill()

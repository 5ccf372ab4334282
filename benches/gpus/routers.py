"""Starts what chooses the engines: three prefixd nodes with example gateways or as proxies, or SMG."""

import argparse
import subprocess
import sys
from pathlib import Path

from engines import MODEL, Engine, tokenizer_folder
from processes import CHECKOUT, FOLDER, HOST, PREFIXD, Processes, call, free_port

NODES = 3


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--prefixd", type=Path, default=PREFIXD)
    parser.add_argument("--gateway-python", default=sys.executable, help="Python 3.13 or later with aiohttp and the client's packages")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="folder for the results and logs")


class Cluster:
    """Three nodes, and a sidecar for each engine. Apart from the tokenizer and the proxy, the nodes have their defaults."""

    def __init__(
        self, processes: Processes, options: argparse.Namespace, engines: list[Engine], has_tokenizer: bool = True, is_proxy: bool = False
    ) -> None:
        self.processes, self.options, self.engines = processes, options, engines
        kinds = ["grpc", "http", "internal", "node", *(["proxy"] if is_proxy else [])]
        self.nodes = [{kind: f"{HOST}:{free_port()}" for kind in kinds} for _ in range(NODES)]
        self.server = ",".join(node["grpc"] for node in self.nodes)
        flags: list[object] = ["--peers", ",".join(f"n{number}={node['node']}" for number, node in enumerate(self.nodes))]
        if has_tokenizer:
            flags += ["--tokenizer-models-dir", tokenizer_folder(options.folder).parent]
        if is_proxy:
            flags += ["--engine-networks", "127.0.0.0/8"]
        for number, node in enumerate(self.nodes):
            own = ["--node-name", f"n{number}", "--data-dir", processes.folder / f"data{number}"]
            own += [f"--{kind}-addr={address}" for kind, address in node.items()]
            processes.start(f"node{number}", [options.prefixd, "serve", *own, *flags])
        processes.wait_until("the nodes", lambda: all(call(f"http://{node['http']}/readyz") for node in self.nodes))
        for number, engine in enumerate(engines):
            own = ["--engine", engine.url, "--state-dir", processes.folder / f"state{number}", *engine.sidecar_flags]
            processes.start(f"sidecar{number}", [options.prefixd, "sidecar", "--server", self.server, *own])

    def proxies(self) -> list[str]:
        """Waits for the nodes' proxies, and returns their URLs."""
        urls = [f"http://{node['proxy']}" for node in self.nodes]
        self.processes.wait_until("the proxies", lambda: all(f'"{MODEL}"' in call(url + "/v1/models") for url in urls))
        return urls

    def start_gateways(self, count: int) -> list[str]:
        """Starts processes of the example gateway, and returns their URLs when they know all engines."""
        ports = [free_port() for _ in range(count)]
        command = [self.options.gateway_python, CHECKOUT / "examples/gateway.py", "--server", self.server, "--model", MODEL]
        for number, port in enumerate(ports):
            self.processes.start(f"gateway{number}", [*command, "--port", port], PYTHONPATH=str(CHECKOUT / "clients/python/src"))
        urls = [f"http://{HOST}:{port}" for port in ports]
        self.processes.wait_until("the gateways", lambda: all(call(url + "/health").count("http://") == len(self.engines) for url in urls))
        return urls

    def save_state(self) -> None:
        """Saves the output of `prefixd top` and the nodes' metrics beside the logs."""
        with (self.processes.folder / "top.txt").open("w") as file:
            subprocess.run([self.options.prefixd, "top", "--once", "--server", self.server], stdout=file, stderr=file, timeout=20)
        for number, node in enumerate(self.nodes):
            (self.processes.folder / f"node{number}.metrics").write_text(call(f"http://{node['http']}/metrics"))


def start_smg(processes: Processes, engines: list[Engine]) -> str:
    """Starts one process of SMG with its policy `cache_aware`, and returns its URL."""
    port = free_port()
    command: list[object] = [sys.executable, "-m", "smg.launch_router", "--host", HOST, "--port", port, "--log-level", "warn"]
    command += ["--prometheus-host", HOST, "--prometheus-port", free_port(), "--worker-urls", *(engine.url for engine in engines)]
    command += ["--policy", "cache_aware", "--load-monitor-interval", 1, "--worker-startup-check-interval", 1]
    processes.start("smg", command)
    url = f"http://{HOST}:{port}"
    processes.wait_until("SMG", lambda: call(url + "/workers").count('"is_healthy":true') == len(engines))
    return url

"""Measures what a router costs when the engines cost nothing. Usage: run.sh overhead [ROUTER...]; see README.md."""

import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time

import psutil

PREFIXD = os.environ.get("PREFIXD", "target/release/prefixd")
PORT = int(os.environ.get("PORT", 17000))
ENGINES = 8
SECONDS = 6
ADDRESSES = [f"127.0.0.1:{PORT + 50 + i}" for i in range(ENGINES)]
URLS = [f"http://{address}" for address in ADDRESSES]
# Connections, bytes of the prompt, tokens of the answer.
SINGLE, SMALL, LARGE, STREAMS = (1, 2000, 1), (32, 2000, 1), (8, 400_000, 1), (300, 2000, 200)


def prefixd(folder, nodes):
    """Yields the command of each node."""
    for node in range(nodes):
        ports = {name: PORT + 10 * node + i for i, name in enumerate(["proxy", "grpc", "http", "internal", "node"])}
        peers = ["--peers", ",".join(f"n{i}=127.0.0.1:{PORT + 10 * i + 4}" for i in range(nodes))] * (nodes > 1)
        yield [PREFIXD, "serve", "--node-name", f"n{node}", "--data-dir", f"{folder}/data-{nodes}-{node}", "--engines", ",".join(URLS),
               *peers, *(f"--{name}-addr=127.0.0.1:{port}" for name, port in ports.items())]


def rival(module):
    return [[sys.executable, "-m", module, "--host", "127.0.0.1", "--port", str(PORT), "--prometheus-host", "127.0.0.1", "--prometheus-port", str(PORT + 1),
             "--policy", "cache_aware", "--log-level", "error", "--worker-urls", *URLS]]


def nginx(folder):
    servers = "".join(f"server {address};" for address in ADDRESSES)
    pathlib.Path(folder, "nginx.conf").write_text(
        f"daemon off; pid {folder}/pid; worker_processes auto; events {{ worker_connections 4096; }} http {{ access_log off; client_body_buffer_size 1m;"
        f"upstream engines {{ {servers} keepalive 512; }} server {{ listen 127.0.0.1:{PORT}; location / {{ proxy_pass http://engines;"
        'proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off; } } }')
    return [["nginx", "-e", "/dev/null", "-c", f"{folder}/nginx.conf"]]


def family(processes):
    return [one for process in processes for one in [psutil.Process(process.pid), *psutil.Process(process.pid).children(True)]]


def play(load, processes, ports, workload, seconds=SECONDS):
    """Spreads the connections over the ports. Returns the clients' counts, and the routers' CPU time in microseconds."""
    cpu = lambda: 1e6 * sum(sum(one.cpu_times()[:2]) for one in family(processes))
    connections, *shape = workload
    before = cpu()
    clients = [subprocess.Popen([load, "clients", f"http://127.0.0.1:{port}", *map(str, [max(1, connections // len(ports)), seconds, *shape])],
                                stdout=subprocess.PIPE) for port in ports]
    counts = [json.loads(client.communicate()[0]) for client in clients]
    total = {name: sum(one[name] for one in counts) for name in counts[0]}
    return {**total, "median_us": total["median_us"] / len(ports), "cpu": cpu() - before}


def build_load(folder):
    """Compiles load.go, and returns the path of the program."""
    load = f"{folder}/load"
    subprocess.run(["go", "build", "-o", load, pathlib.Path(__file__).with_name("load.go")], check=True)
    return load


def main(folder):
    load = build_load(folder)
    routers = {"nginx": nginx(folder), "prefixd": prefixd(folder, 1), "prefixd-3-nodes": prefixd(folder, 3),
               "smg": rival("smg.launch_router"), "vllm-router": rival("vllm_router.launch_router")}
    engines = subprocess.Popen([load, "engines", str(PORT + 50), str(ENGINES)])
    try:
        time.sleep(1)
        direct = play(load, [], [PORT + 50], SINGLE, 3)["median_us"]
        print("| router | added µs, one client | CPU µs, prompt of 2 KB | requests/s | CPU µs, prompt of 400 KB | CPU µs, streamed token | MiB | failed |\n" + "|---" * 8 + "|")
        for name in sys.argv[1:] or ["nginx", "prefixd", "prefixd-3-nodes"]:
            processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for command in routers[name]]
            try:
                ports = [PORT + 10 * i for i in range(len(processes))]
                assert any(not play(load, processes, ports, SINGLE, 1)["failed"] or time.sleep(1) for _ in range(40)), f"{name} doesn't answer"
                time.sleep(4)
                runs = single, small, large, streams = [play(load, processes, ports, one) for one in (SINGLE, SMALL, LARGE, STREAMS)]
                memory = sum(one.memory_info().rss for one in family(processes)) / 2 ** 20
                figures = [single["median_us"] - direct, small["cpu"] / small["answers"], small["answers"] / SECONDS, large["cpu"] / large["answers"]]
                print(f"| {name} |", *(f"{figure:,.0f} |" for figure in figures),
                      f"{streams['cpu'] / streams['tokens']:.1f} | {memory:.0f} | {sum(run['failed'] for run in runs)} |", flush=True)
            finally:
                for one in family(processes):
                    one.kill()
                for process in processes:
                    process.wait()
    finally:
        engines.kill()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(scratch)

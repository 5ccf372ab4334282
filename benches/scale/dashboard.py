#!/usr/bin/env python3
"""Runs every query of deploy/grafana/index.json on a real Prometheus that scrapes three busy nodes without a router.

Exits with 1 if a query returns no data, or if a panel counts the replicated entries more than once. Needs Linux, and
`prometheus` in the PATH.
"""

import argparse
import asyncio
import json
import math
import pathlib
import re
import subprocess
import sys
import time
import urllib.parse
import urllib.request

sys.dont_write_bytecode = True
from nodes import Cluster
from wire import field

DASHBOARD = pathlib.Path(__file__).parents[2] / "deploy/grafana/index.json"
# Values of Grafana's variables. Outside Kubernetes, series have no namespace.
VARIABLES = {"$namespace": "", "$job": "prefixd", "$__rate_interval": "10s"}
SERVICE = b"/inferencecache.v1alpha1.InferenceCache/"
ENTRIES = 20
TIMEOUT_SECONDS = 60


async def send_traffic(cluster):
    """Reports the same prefixes again and again, and looks them up. Counters of failures therefore stay absent."""
    connections = [await cluster.connect(number) for number in range(len(cluster.nodes))]
    while True:
        for number in range(ENTRIES):
            connection = connections[number % len(connections)]
            prefix = f"prefix-{number}"
            entry = field(1, prefix) + field(2, 256)
            update = field(1, "engine") + field(2, "m") + field(3, "default") + field(4, "vllm") + field(6, entry)
            await connection.call(SERVICE + b"ReportCacheState", update)
            lookup = field(1, "m") + field(2, "default") + field(3, prefix) + field(4, 256) + field(5, "vllm")
            await connection.call(SERVICE + b"LookupRoute", lookup)
            await asyncio.sleep(0.02)


class Prometheus:
    def __init__(self, cluster):
        folder = pathlib.Path(cluster.root)
        targets = [f"127.0.0.1:{node.port('http')}" for node in cluster.nodes]
        job = {"job_name": VARIABLES["$job"], "scrape_interval": "1s", "static_configs": [{"targets": targets}]}
        config = folder / "prometheus.json"
        config.write_text(json.dumps({"scrape_configs": [job]}))
        self.log = folder / "prometheus.log"
        flags = [f"--config.file={config}", f"--storage.tsdb.path={folder}/tsdb", "--web.listen-address=127.0.0.1:0"]
        self.process = subprocess.Popen(["prometheus", *flags], stderr=self.log.open("w"))

    def values(self, expression):
        """Returns the value of each series of a query."""
        listening = re.search(r'msg="Listening on".* address=(\S+)', self.log.read_text())
        if not listening:
            raise OSError(f"Prometheus doesn't listen:\n{self.log.read_text()}")
        for name, value in VARIABLES.items():
            expression = expression.replace(name, value)
        url = f"http://{listening[1]}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            return [float(series["value"][1]) for series in json.load(response)["data"]["result"]]


def find_problems(prometheus, queries):
    problems = []
    for title, target in queries:
        name = f"{title}, query {target['refId']}"
        try:
            values = prometheus.values(target["expr"])
        except OSError as error:
            problems.append(f"{name}: {error}")
            continue
        shows_entries = title.startswith("Entries") and target["legendFormat"] == "entries"
        if not values or not all(map(math.isfinite, values)):
            problems.append(f"{name}: no data: {values}")
        elif shows_entries and values != [ENTRIES]:
            problems.append(f"{name}: {values} instead of {ENTRIES}")
    return problems


async def main(binary):
    queries = []
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        queries.extend((panel["title"], target) for target in panel.get("targets", []))
    async with Cluster(binary, 3, router=False) as cluster:
        prometheus = Prometheus(cluster)
        traffic = asyncio.create_task(send_traffic(cluster))
        deadline = time.monotonic() + TIMEOUT_SECONDS
        try:
            # Rates need two scrapes.
            while problems := await asyncio.to_thread(find_problems, prometheus, queries):
                if time.monotonic() > deadline:
                    raise SystemExit("\n".join(problems))
                await asyncio.sleep(1)
        finally:
            traffic.cancel()
            prometheus.process.kill()
            prometheus.process.wait()
    print(f"All {len(queries)} queries return data.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", nargs="?", default="target/release/prefixd")
    asyncio.run(main(parser.parse_args().binary))

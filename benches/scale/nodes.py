"""Nodes as processes on loopback, and their CPU time, memory and disk writes from /proc."""

import asyncio
import collections
import glob
import json
import os
import re
import shutil
import subprocess
import tempfile
import time

from wire import Grpc, Http

ROUTER_FLAGS = ("--route-addr=127.0.0.1:0", "--endpoint-picker-addr=127.0.0.1:0", "--endpoint-picker-tls=false")


class Process:
    """A running server, whose use of the machine is measured."""

    def __init__(self, process):
        self.process = process
        self.written = [0, 0]
        self.disk = 0

    async def settle(self):
        """Waits for work that goes on after the answers, such as a snapshot."""
        for _ in range(600):
            before = self.cpu()
            await asyncio.sleep(0.3)
            if self.cpu() - before < 0.06:
                return

    def cpu(self):
        """CPU seconds of the process."""
        return time.clock_gettime((~self.process.pid << 3) | 2)

    def proc(self, file, name):
        return int(re.search(rf"(?m)^{name}:\s*(\d+)", open(f"/proc/{self.process.pid}/{file}").read())[1])

    def memory(self, name="VmRSS"):
        return self.proc("status", name) * 1024

    def counters(self):
        """CPU seconds of the process and of its apply thread, bytes written to the disk, and the time."""
        # Both figures are upper bounds: write_bytes counts whole folios of the page cache, and wchar includes sockets.
        written = [self.proc("io", name) for name in ("write_bytes", "wchar")]
        self.disk += min(now - before for now, before in zip(written, self.written))
        self.written = written
        counters = collections.Counter(cpu=self.cpu(), disk=self.disk, time=time.monotonic())
        for task in glob.glob(f"/proc/{self.process.pid}/task/*"):
            try:
                if open(f"{task}/comm").read().strip() == "prefixd-index":
                    counters["apply"] = int(open(f"{task}/schedstat").read().split()[0]) / 1e9
            except OSError:
                pass
        return counters


class Node(Process):
    def __init__(self, binary, folder, host, flags):
        super().__init__(None)
        os.mkdir(folder)
        self.log, self.addresses, self.host = f"{folder}/log", f"{folder}/addresses", host
        self.data = f"{folder}/data"
        self.command = [binary, "serve", f"--data-dir={self.data}", f"--addr-file={self.addresses}"]
        self.command += [f"--{name}-addr=127.0.0.1:0" for name in ("grpc", "http", "internal")] + [f"--node-addr={host}", *flags]

    def start(self):
        if os.path.exists(self.addresses):
            os.remove(self.addresses)
        self.written = [0, 0]
        self.process = subprocess.Popen(self.command, stdout=open(self.log, "ab"), stderr=subprocess.STDOUT)

    def stop(self):
        self.process.kill()
        self.process.wait()

    def port(self, name):
        return int(json.load(open(self.addresses))[name.replace("-", "_")].rpartition(":")[2])

    async def get(self, port, path):
        http = Http(self.port(port))
        try:
            return await http.ask(path)
        finally:
            if http.writer:
                http.writer.close()

    async def metrics(self):
        lines = (await self.get("http", "/metrics"))[1].decode().splitlines()
        samples = (line.rpartition(" ") for line in lines if line[0] != "#")
        return collections.defaultdict(float, ((name, float(value)) for name, _, value in samples))

    async def ready(self):
        for _ in range(3000):
            if os.path.exists(self.addresses) and (await self.get("http", "/readyz"))[0] == 200:
                return
            if self.process.poll() is not None:
                break
            await asyncio.sleep(0.1)
        raise SystemExit("a node didn't become ready:\n" + open(self.log).read()[-2000:])

    def data_bytes(self):
        """Disk space that the data directory occupies."""
        # du complains about files that the node deletes meanwhile, but still prints the total.
        usage = subprocess.run(["du", "--summarize", "--block-size=1", self.data], capture_output=True, check=False)
        return int(usage.stdout.split()[0])


class Cluster:
    """Nodes in a temporary folder; `nodes[0]` is the leader. Engines don't time out, since most send no heartbeats."""

    def __init__(self, binary, size, *flags, router=True):
        self.root, self.connections = tempfile.mkdtemp(prefix="prefixd-scale-"), []
        # The nodes must know each other's ports before they start, so each has a loopback address of its own.
        hosts = [f"127.{64 + os.getpid() % 64}.{os.getpid() >> 6 & 255}.{1 + n}:9091" for n in range(size)]
        peers = "--peers=" + ",".join(f"n{n}={host}" for n, host in enumerate(hosts))
        flags = ["--replica-timeout=1h", *([peers] if size > 1 else []), *flags]
        if router:
            flags += ROUTER_FLAGS
        self.nodes = [Node(binary, f"{self.root}/n{n}", host, [f"--node-name=n{n}", *flags]) for n, host in enumerate(hosts)]

    async def __aenter__(self):
        for node in self.nodes:
            node.start()
        try:
            for node in self.nodes:
                await node.ready()
        except BaseException:
            await self.__aexit__()
            raise
        leads = {node: (await node.metrics())['prefixd_raft_role{role="leader"}'] for node in self.nodes}
        self.nodes.sort(key=lambda node: -leads[node])
        return self

    async def __aexit__(self, *_):
        for connection in self.connections:
            connection.transport.abort()
        for node in self.nodes:
            node.stop()
        shutil.rmtree(self.root, ignore_errors=True)

    async def connect(self, number, port="grpc"):
        self.connections.append(await Grpc.open(self.nodes[number % len(self.nodes)].port(port)))
        return self.connections[-1]

    def counters(self):
        return [node.counters() for node in self.nodes]

    def since(self, before):
        return [now - old for now, old in zip(self.counters(), before)]

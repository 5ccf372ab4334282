"""The processes under test: three nodes with mutual TLS and tokens, each in a network namespace, and the sidecars."""

import asyncio
import collections
import json
import os
import pathlib
import secrets
import shutil
import signal
import subprocess
import time

import aiohttp
import grpc
from prefixd import AsyncClient

HOSTS = {"n0": "10.9.0.10", "n1": "10.9.0.11", "n2": "10.9.0.12"}
SERVERS = ",".join(f"{host}:9090" for host in HOSTS.values())
PEERS = ",".join(f"{name}={host}:9091" for name, host in HOSTS.items())
WAIT_SECONDS = 120
TOKENIZERS = "tokenizers"
SHIM_SOURCE = pathlib.Path(__file__).resolve().parents[1] / "harness/src/shim.c"
# Imitates a kernel whose transparent huge pages are set to `always`, on which a process needs the most memory.
HUGE_PAGES = {"LD_PRELOAD": "./shim.so", "PREFIXD_SHIM_HUGE_PAGES": "always"}


class Failure(Exception):
    """A command or a check has failed."""


async def run(*command):
    """Runs a command, and returns its output."""
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    if result.returncode != 0:
        raise Failure(f"{' '.join(command)}: {result.stderr}{result.stdout}")
    return result.stdout


async def ip(arguments):
    await run("ip", *arguments.split())


async def eventually(attempt):
    """Repeats an attempt until it raises no `Failure`, and returns its result."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return await attempt()
        except Failure:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.5)


class Process:
    """A process that keeps its data in the directory NAME, and logs to NAME.log."""

    def __init__(self, name, command):
        self.name = name
        self.command = command
        self.child = None

    def start(self):
        # The container image has the same delay.
        environment = {**os.environ, **HUGE_PAGES}
        with open(f"{self.name}.log", "ab") as log:
            self.child = subprocess.Popen(self.command, stdout=log, stderr=log, env=environment)

    async def stop(self, stop_signal=signal.SIGKILL):
        self.child.send_signal(stop_signal)
        await asyncio.to_thread(self.child.wait, WAIT_SECONDS)

    async def delete_data(self):
        await asyncio.to_thread(shutil.rmtree, self.name)


class Sidecar(Process):
    def __init__(self, binary, replica, tenant, engine_url):
        name = f"sidecar-{replica}"
        command = [binary, "sidecar", f"--engine={engine_url}", f"--replica-id={replica}", f"--tenant={tenant}"]
        command += [f"--address={engine_url}", f"--server={SERVERS}", f"--state-dir={name}", "--token-file=report.token"]
        command += ["--tls-ca=ca.crt", "--tls-cert=client.crt", "--tls-key=client.key"]
        super().__init__(name, command)


class Node(Process):
    def __init__(self, binary, name):
        self.binary = binary
        self.host = HOSTS[name]
        command = ["ip", "netns", "exec", name, binary, "serve", f"--node-name={name}", f"--data-dir={name}"]
        command += [f"--peers={PEERS}", f"--grpc-addr={self.host}:9090", f"--node-addr={self.host}:9091"]
        command += [f"--tls-cert-file={name}.crt", f"--tls-key-file={name}.key", "--tls-client-ca-file=ca.crt"]
        command += [f"--node-tls-cert-file={name}.crt", f"--node-tls-key-file={name}.key", "--node-tls-ca-file=ca.crt"]
        command += ["--tenant-token-file=tokens", "--match-rule=deepest-block"]
        command += [f"--http-addr={self.host}:8080", f"--tokenizer-models-dir={TOKENIZERS}"]
        super().__init__(name, command)

    async def create_namespace(self):
        await ip(f"netns add {self.name}")
        await ip(f"link add {self.name} master switch up type veth peer name eth0 netns {self.name}")
        await ip(f"-netns {self.name} address add {self.host}/24 dev eth0")
        await ip(f"-netns {self.name} link set eth0 up")
        await ip(f"-netns {self.name} link set lo up")

    async def ctl(self, *arguments):
        """Runs `prefixd ctl` against this node, and returns its output."""
        tls_flags = ["--tls-ca=ca.crt", "--tls-cert=client.crt", "--tls-key=client.key"]
        return await run(self.binary, "ctl", f"--server={self.host}:9090", *tls_flags, *arguments)

    async def query(self, *arguments):
        """Like `ctl`, but returns parsed JSON."""
        return json.loads(await self.ctl("--json", *arguments))

    async def check_ready(self):
        # The command fails unless the node is ready.
        await self.ctl("status")

    async def metrics(self) -> dict[str, float]:
        """Returns the sum of the series of each metric."""
        try:
            async with aiohttp.request("GET", f"http://{self.host}:8080/metrics", raise_for_status=True) as response:
                page = await response.text()
        except aiohttp.ClientError as error:
            raise Failure(f"{self.name} has no metrics: {error}") from error
        sums: dict[str, float] = collections.defaultdict(float)
        for line in page.splitlines():
            if line and not line.startswith("#"):
                series, value = line.rsplit(" ", 1)
                sums[series.partition("{")[0]] += float(value)
        return sums


class Cluster:
    """The nodes and their credentials, in the current directory."""

    def __init__(self, binary):
        self.nodes = [Node(binary, name) for name in HOSTS]
        self.tokens = {"lookup": secrets.token_hex(32), "report": secrets.token_hex(32)}

    async def start(self, tenants):
        await run("cc", "-std=gnu23", "-shared", "-fPIC", "-O2", "-U_FORTIFY_SOURCE", "-o", "shim.so", str(SHIM_SOURCE), "-ldl", "-lpthread")
        # `ip netns` keeps its files in /run.
        await run("mount", "--types=tmpfs", "none", "/run")
        await ip("link add switch address 02:00:00:00:00:01 up type bridge")
        await ip("address add 10.9.0.1/24 dev switch")
        await create_certificate("ca")
        await issue_certificate("client", "10.9.0.1")
        self.write_tokens(tenants)
        for node in self.nodes:
            await node.create_namespace()
            await issue_certificate(node.name, node.host)
            node.start()
        await self.wait_until_ready()

    def write_tokens(self, tenants):
        with open("tokens", "w") as file:
            for right, token in self.tokens.items():
                print(token, ",".join(f"{right}:{tenant}" for tenant in tenants), file=file)
        for right, token in self.tokens.items():
            pathlib.Path(f"{right}.token").write_text(token)

    async def wait_until_ready(self):
        for node in self.nodes:
            await eventually(node.check_ready)

    def client(self, right, tenant, servers=SERVERS):
        return AsyncClient(servers, tenant=tenant, token=self.tokens[right], credentials=client_credentials())


def client_credentials():
    with open("ca.crt", "rb") as ca, open("client.key", "rb") as key, open("client.crt", "rb") as certificate:
        return grpc.ssl_channel_credentials(ca.read(), key.read(), certificate.read())


async def create_certificate(name, *flags):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365".split()
    await run(*command, "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt", *flags)


async def issue_certificate(name, host):
    extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName=IP:{host},DNS:prefixd"]
    await create_certificate(name, "-CA", "ca.crt", "-CAkey", "ca.key", *extensions)

"""The faults and repairs. Each returns as soon as its cause has ended, without waiting for the index to heal."""

import asyncio
import random
import signal
import sys

import burst
from checks import check_digests
from deployment import WAIT_SECONDS, eventually, ip, issue_certificate, run
from engines import SidecarEngine


class Faults:
    """A restart would hide a leak, so the first sidecar never restarts, and the first node only in the first two faults."""

    def __init__(self, cluster, gateways, chat_engines, durable_reports, seed):
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.lasting_node = cluster.nodes[0]
        self.restartable_nodes = cluster.nodes[1:]
        self.lasting_engine = gateways[0].engines[0]
        self.gateways = gateways
        self.chat_engines = chat_engines
        self.durable_reports = durable_reports
        self.random = random.Random(seed)

    def schedule(self):
        """Yields faults without end, in rounds that have each fault once."""
        faults = [
            self.kill_the_leader,
            self.kill_a_follower,
            self.restart_a_node,
            self.freeze_a_node,
            self.partition_a_node,
            self.disconnect_a_machine,
            self.replace_a_disk,
            self.upgrade_a_node,
            self.renew_the_certificates,
            self.restore_a_backup,
            self.lose_two_disks,
            self.kill_sidecars,
            self.replace_sidecars,
            self.restart_engines,
            self.lose_events,
        ]
        early_faults = [self.kill_all_nodes, self.lose_all_disks]
        yield from self.random.sample(early_faults, len(early_faults))
        yield self.send_a_burst
        while True:
            yield from self.random.sample(faults, len(faults))

    async def outage(self):
        await asyncio.sleep(self.random.uniform(3, 40))

    async def restart(self, processes, stop_signal=signal.SIGKILL, delete_data=False):
        await asyncio.gather(*(process.stop(stop_signal) for process in processes))
        await self.outage()
        for process in processes:
            if delete_data:
                await process.delete_data()
            process.start()

    async def send_a_burst(self) -> None:
        await run(sys.executable, "-B", burst.__file__, f"{self.lasting_node.host}:9090")

    async def kill_the_leader(self):
        node = self.random.choice(self.restartable_nodes)
        await node.ctl("transfer-leader", f"--to={node.name}")
        await self.restart([node])

    async def kill_a_follower(self):
        await self.lasting_node.ctl("transfer-leader", f"--to={self.lasting_node.name}")
        await self.restart([self.random.choice(self.restartable_nodes)])

    async def kill_all_nodes(self):
        await self.restart(self.nodes)

    async def restart_a_node(self):
        await self.restart([self.random.choice(self.restartable_nodes)], signal.SIGTERM)

    async def freeze_a_node(self):
        node = self.random.choice(self.nodes)
        node.child.send_signal(signal.SIGSTOP)
        await self.outage()
        node.child.send_signal(signal.SIGCONT)

    async def partition_a_node(self):
        """Cuts a node off from its peers, but not from its clients."""
        node = self.random.choice(self.nodes)
        peers = [peer for peer in self.nodes if peer is not node]
        for peer in peers:
            await ip(f"-netns {node.name} route add blackhole {peer.host}")
        await self.outage()
        for peer in peers:
            await ip(f"-netns {node.name} route delete blackhole {peer.host}")

    async def disconnect_a_machine(self):
        node = self.random.choice(self.nodes)
        await ip(f"link set {node.name} nomaster")
        await self.outage()
        await ip(f"link set {node.name} master switch")

    async def replace_a_disk(self):
        await self.restart([self.random.choice(self.restartable_nodes)], delete_data=True)

    async def upgrade_a_node(self):
        node = self.random.choice(self.restartable_nodes)
        predecessor = node.child
        node.start()
        await asyncio.to_thread(predecessor.wait, WAIT_SECONDS)

    async def renew_the_certificates(self):
        for node in self.nodes:
            await issue_certificate(node.name, node.host)

    async def back_up(self):
        await check_digests(self.nodes)
        node = self.random.choice(self.nodes)
        # A node refuses a backup while it writes a snapshot.
        await eventually(lambda: node.ctl("backup", "index.pfbk", "--force"))

    async def restore(self):
        await self.random.choice(self.nodes).ctl("restore", "index.pfbk", "--yes")

    async def restore_a_backup(self):
        async with self.durable_reports.pause:
            await self.back_up()
            await self.restore()

    async def lose_all_disks(self):
        async with self.durable_reports.pause:
            await self.back_up()
            await self.restart(self.nodes, delete_data=True)
            await self.cluster.wait_until_ready()
            await self.restore()

    async def lose_two_disks(self):
        # A report survives the loss of a quorum only if the remaining node has received it.
        async with self.durable_reports.pause:
            await check_digests(self.nodes)
            await self.restart(self.restartable_nodes, delete_data=True)
        # The command is refused until the empty nodes respond.
        await eventually(lambda: self.lasting_node.ctl("recover", "--yes"))

    def choose_engines(self):
        """Returns one engine for each tenant and kind of producer."""
        chosen = []
        for gateway in self.gateways:
            engines = [engine for engine in gateway.engines if engine is not self.lasting_engine]
            for producer in sorted({engine.producer for engine in engines}):
                chosen.append(self.random.choice([engine for engine in engines if engine.producer == producer]))
        return chosen

    def choose_sidecars(self):
        engines = [engine for engine in self.choose_engines() if isinstance(engine, SidecarEngine)]
        return [engine.sidecar for engine in [*engines, self.random.choice(self.chat_engines)]]

    async def kill_sidecars(self):
        await self.restart(self.choose_sidecars())

    async def replace_sidecars(self):
        await self.restart(self.choose_sidecars(), delete_data=True)

    async def restart_engines(self):
        engines = [*self.choose_engines(), self.random.choice(self.chat_engines)]
        for engine in engines:
            await engine.stop()
        await self.outage()
        for engine in engines:
            await engine.start()

    async def lose_events(self):
        engines = self.choose_engines()
        for engine in engines:
            engine.loses_events = True
        await self.outage()
        for engine in engines:
            engine.loses_events = False

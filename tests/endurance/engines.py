"""Imitated engines. Like vLLM, an engine announces a block only once, and evicts a prompt from its end."""

import array
import asyncio
import collections
import json
import random
import time

import grpc
import msgpack
import zmq.asyncio
from aiohttp import web
from prefixd import block_hashes
from prefixd._proto import inferencecache_pb2 as pb

from deployment import SERVERS, Sidecar, client_credentials

MODEL = "llama"
BLOCK_TOKENS = 16
HASH_BYTES = 8
REPLAYABLE_MESSAGES = 200
END_OF_REPLAY = b"\xff" * 8
SERVICE = "inferencecache.v1alpha1.InferenceCache"


class Segment:
    """Random blocks that follow the segment `parent` in a prompt. Engines cache and evict whole segments."""

    def __init__(self, blocks, parent=None):
        self.blocks = blocks
        self.first_block = parent.first_block + parent.blocks if parent else 0
        self.parent = parent
        self.seed = random.getrandbits(64)
        parent_hash = parent.packed_hashes[-HASH_BYTES:] if parent else None
        self.packed_hashes = b"".join(block_hashes(self.tokens(), BLOCK_TOKENS, parent=parent_hash))

    def tokens(self):
        return array.array("H", random.Random(self.seed).randbytes(2 * BLOCK_TOKENS * self.blocks)).tolist()

    def hashes(self):
        return [self.packed_hashes[at : at + HASH_BYTES] for at in range(0, len(self.packed_hashes), HASH_BYTES)]

    def names(self):
        """Returns the engine's own names of the blocks, which differ from the hashes in their byte order."""
        return array.array("Q", self.packed_hashes).tolist()


class Engine:
    """An LRU cache of prompts, which are lists of segments. Subclasses announce the changes."""

    def __init__(self, name, capacity_blocks):
        self.name = name
        self.capacity_blocks = capacity_blocks
        self.segments = collections.OrderedDict()
        self.used_blocks = 0
        self.is_running = False
        self.loses_events = False
        # The segments whose latest event was a lost eviction. Empty with a sidecar, which must notice the loss.
        self.lost_evictions = set()

    def cached_blocks(self, prompt):
        return sum(segment.blocks for segment in prompt if segment in self.segments)

    def compute(self, prompt):
        if not self.is_running:
            return
        stored = [segment for segment in prompt if segment not in self.segments]
        self.used_blocks += sum(segment.blocks for segment in stored)
        for segment in reversed(prompt):
            self.segments[segment] = None
            self.segments.move_to_end(segment)
        while self.used_blocks > self.capacity_blocks:
            segment, _ = self.segments.popitem(last=False)
            self.used_blocks -= segment.blocks
            self.announce_evicted(segment)
        for segment in stored:
            self.announce_stored(segment)

    def compute_unnoticed(self, prompt):
        """Caches a prompt whose announcement no producer will ever see."""
        self.loses_events = True
        self.compute(prompt)
        self.loses_events = False

    async def start(self):
        self.is_running = True

    async def stop(self):
        self.is_running = False
        self.segments.clear()
        self.used_blocks = 0


class SidecarEngine(Engine):
    """An engine with vLLM's ports, and the real sidecar that reads them."""

    producer = "sidecars"

    def __init__(self, name, capacity_blocks, tenant, host, binary):
        super().__init__(name, capacity_blocks)
        self.host = host
        self.sidecar = Sidecar(binary, name, tenant, f"http://{host}:8000")

    async def start(self):
        self.next_sequence = 0
        self.replayable = collections.deque(maxlen=REPLAYABLE_MESSAGES)
        self.events = zmq.Context.instance().socket(zmq.PUB)
        self.events.bind(f"tcp://{self.host}:5557")
        self.replay_task = asyncio.create_task(self.serve_replays())
        self.http = web.ServerRunner(web.Server(self.respond, access_log=None))
        await self.http.setup()
        await web.TCPSite(self.http, self.host, 8000).start()
        await super().start()

    async def stop(self):
        await super().stop()
        self.events.close(linger=0)
        self.replay_task.cancel()
        await self.http.cleanup()

    async def respond(self, request):
        if request.path == "/v1/models":
            return web.json_response({"data": [{"id": MODEL, "owned_by": "vllm"}]})
        if request.path == "/kv_event_sources":
            source = {"enable_kv_cache_events": True, "endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:5657"}
            return web.json_response({"0": source})
        if request.path == "/metrics":
            return web.Response(text='vllm:num_requests_running{engine="0"} 4\nvllm:num_requests_waiting{engine="0"} 0\n')
        return web.Response(status=200 if request.path == "/health" else 404)

    async def serve_replays(self):
        with zmq.asyncio.Context.instance().socket(zmq.ROUTER) as socket:
            socket.linger = 0
            socket.bind(f"tcp://{self.host}:5657")
            while True:
                client, _, first_sequence = await socket.recv_multipart()
                for sequence, payload in [*self.replayable, (END_OF_REPLAY, b"")]:
                    if sequence >= first_sequence:
                        await socket.send_multipart([client, b"", b"", sequence, payload])

    def publish(self, event):
        sequence = self.next_sequence.to_bytes(8, "big")
        self.next_sequence += 1
        if self.loses_events:
            self.replayable.clear()
            return
        payload = msgpack.packb([time.time(), [event], 0])
        self.replayable.append((sequence, payload))
        self.events.send_multipart([b"", sequence, payload])

    def announce_evicted(self, segment):
        self.publish({"type": "BlockRemoved", "block_hashes": segment.names()[::-1]})

    def announce_stored(self, segment):
        event = {
            "type": "BlockStored",
            "block_hashes": segment.names(),
            "parent_block_hash": segment.parent.names()[-1] if segment.parent else None,
            "token_ids": segment.tokens(),
            "block_size": BLOCK_TOKENS,
        }
        self.publish(event)


class ContractEngine(Engine):
    """An engine whose producer only forwards its events with the calls of the contract, and never renews an entry."""

    producer = "producers of the contract"

    def __init__(self, name, capacity_blocks, tenant, token):
        super().__init__(name, capacity_blocks)
        self.ids = {"tenant_id": tenant, "model_id": MODEL, "replica_id": name}
        self.headers = (("authorization", f"Bearer {token}"), ("x-prefixd-ack", "commit"))
        channel = plain_channel()
        # On the wire, a stream of one update is a unary call.
        self.report = channel.unary_unary(f"/{SERVICE}/ReportCacheState", pb.CacheStateUpdate.SerializeToString)
        self.publish = channel.unary_unary(f"/{SERVICE}/PublishEvent", pb.CacheEvent.SerializeToString)
        # Each item is a method, and the requests that may be in flight together.
        self.calls = asyncio.Queue()

    async def stop(self):
        await super().stop()
        self.calls.put_nowait((self.publish, [pb.CacheEvent(type="ALL_CLEARED", **self.ids)]))

    def announce_evicted(self, segment):
        if self.loses_events:
            self.lost_evictions.add(segment)
            return
        events = [pb.CacheEvent(type="PREFIX_EVICTED", prefix_hash=block, **self.ids) for block in segment.hashes()]
        self.calls.put_nowait((self.publish, events))

    def announce_stored(self, segment):
        self.lost_evictions.discard(segment)
        if self.loses_events:
            return
        update = pb.CacheStateUpdate(hash_scheme="vllm", **self.ids)
        for blocks, block in enumerate(segment.hashes(), start=segment.first_block + 1):
            update.prefixes.add(prefix_hash=block, token_count=blocks * BLOCK_TOKENS)
        self.calls.put_nowait((self.report, [update]))

    async def forward_events(self):
        while True:
            method, requests = await self.calls.get()
            await asyncio.gather(*(self.call_until_acknowledged(method, request) for request in requests))

    async def call_until_acknowledged(self, method, request):
        while True:
            try:
                return await method(request, timeout=15, metadata=self.headers)
            except grpc.RpcError:
                await asyncio.sleep(0.5)


def plain_channel():
    """Returns a channel with the balancing and the keepalive of "Configure the client" in docs/grpc-api.md."""
    config = {"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": ""}}
    options = {
        "grpc.service_config": json.dumps(config),
        "grpc.default_authority": "prefixd",
        "grpc.enable_http_proxy": 0,
        "grpc.keepalive_time_ms": 10_000,
        "grpc.keepalive_timeout_ms": 3_000,
        "grpc.http2.ping_timeout_ms": 3_000,
        "grpc.keepalive_permit_without_calls": 1,
        "grpc.http2.max_pings_without_data": 0,
    }
    return grpc.aio.secure_channel(f"ipv4:{SERVERS}", client_credentials(), list(options.items()))

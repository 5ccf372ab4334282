"""A producer: reports the blocks that an engine stores and evicts to the index of prefixd.

    pip install ./clients/python
    python3 examples/producer.py --server 127.0.0.1:9090 --replica engine-0 --model llama

A small LRU cache stands in for the engine. Each line of the standard input is a prompt, as token ids separated by
commas. At the end of the input the engine stops, and lookups no longer return it.
"""

import argparse
import os
import sys
from collections import OrderedDict

from prefixd import Client, EngineReporter, ReplicaStats, block_hashes

BLOCK_TOKENS = 16


class PrefixCache:
    """An engine's prefix cache, which reports each of its changes."""

    def __init__(self, reporter: EngineReporter, capacity_blocks: int) -> None:
        self.reporter = reporter
        self.capacity_blocks = capacity_blocks
        # The least recently used block is first.
        self.blocks: OrderedDict[bytes, None] = OrderedDict()

    def store(self, token_ids: list[int]) -> None:
        """Caches the full blocks of a prompt, and evicts the blocks that exceed the capacity."""
        hashes = block_hashes(token_ids, BLOCK_TOKENS)
        # A block is useless without the blocks before it, so the end of a prompt must be evicted first.
        for block in reversed(hashes):
            self.blocks[block] = None
            self.blocks.move_to_end(block)
        evicted = []
        while len(self.blocks) > self.capacity_blocks:
            block, _ = self.blocks.popitem(last=False)
            evicted.append(block)

        # These calls don't block. The reporter's thread registers the engine, retries, and sends the heartbeats.
        self.reporter.add(hashes)
        self.reporter.remove(evicted)
        self.reporter.set_stats(ReplicaStats(kv_capacity_tokens=self.capacity_blocks * BLOCK_TOKENS))


def main() -> None:
    """Reports the prompts of the standard input."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    server = os.environ.get("PREFIXD_SERVER", "127.0.0.1:9090")
    parser.add_argument("--server", default=server, help="gRPC addresses of the nodes, separated by commas")
    parser.add_argument("--replica", required=True, help="id by which gateways know the engine")
    parser.add_argument("--model", required=True)
    parser.add_argument("--tenant", default="default")
    parser.add_argument("--capacity-blocks", type=int, default=1000)
    options = parser.parse_args()

    with (
        Client(options.server, tenant=options.tenant) as client,
        client.report_engine(options.replica, options.model, block_tokens=BLOCK_TOKENS) as reporter,
    ):
        cache = PrefixCache(reporter, options.capacity_blocks)
        for line in sys.stdin:
            cache.store([int(token_id) for token_id in line.replace(",", " ").split()])
            # A real engine doesn't wait. Here, a lookup after the printed line is sure to see the change.
            reporter.flush()
            print(f"{len(cache.blocks)} blocks are cached", flush=True)


if __name__ == "__main__":
    main()

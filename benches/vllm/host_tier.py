"""A host tier for vLLM on CPUs, which vLLM loads by `spec_module_path`.

Only the copies between the KV cache and the tier are replaced, since vLLM makes them with CUDA. The model must be dense.
"""

import time

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class HostTierSpec(TieringOffloadingSpec):
    def get_worker(self, kv_caches):
        assert self.blocks_per_chunk == 1
        region = SharedOffloadRegion(self._engine_id, self.num_chunks, 0, self.kv_bytes_per_chunk, self.cpu_page_size_per_worker)
        return SynchronousWorker(kv_caches.tensors, region)


class SynchronousWorker(OffloadingWorker):
    def __init__(self, layers, region):
        self.region = region
        self.device = [layer.tensor for layer in layers]
        self.host = [region.create_next_worker_view(layer.page_size_bytes) for layer in layers]
        self.results = []

    def submit_store(self, job_id, src_spec, dst_spec):
        return self.run(job_id, self.device, src_spec.block_ids.tolist(), self.host, dst_spec.block_ids.tolist())

    def submit_load(self, job_id, src_spec, dst_spec):
        return self.run(job_id, self.host, src_spec.block_ids.tolist(), self.device, dst_spec.block_ids.tolist())

    def run(self, job_id, sources, source_blocks, targets, target_blocks):
        start = time.monotonic()
        for source, target in zip(sources, targets):
            target[target_blocks] = source[source_blocks]
        size = len(source_blocks) * sum(source[0].numel() for source in sources)
        self.results.append(TransferResult(job_id, True, size, time.monotonic() - start))
        return True

    def get_finished(self):
        results = self.results
        self.results = []
        return results

    def wait(self, job_ids):
        pass

    def shutdown(self):
        self.host.clear()
        self.region.cleanup()

"""Runs the vLLM engines for race.py until you press Ctrl-C.

The engines have the layers of Llama 3.2 3B, random weights, and the tokenizer of SmolLM2. Only that tokenizer is
downloaded. Flags after `--` are passed to vLLM.
"""

import argparse
import json
import re
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from processes import FOLDER, HOST, PREFIXD, Processes, call, free_port

MODEL = "m"
TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
LAYERS = {
    "3b": {"hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 28, "num_attention_heads": 24},
    "8b": {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32},
}
LLAMA = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "num_key_value_heads": 8,
    "head_dim": 128,
    "hidden_act": "silu",
    "max_position_embeddings": 131_072,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500_000.0,
    "torch_dtype": "bfloat16",
    "vocab_size": 49_152,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
ENVIRONMENT = {
    "VLLM_SERVER_DEV_MODE": "1",  # Enables /reset_prefix_cache.
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_USE_FLASHINFER_SAMPLER": "0",
    "VLLM_USE_DEEP_GEMM": "0",
    "VLLM_HOST_IP": HOST,
    "HF_HUB_OFFLINE": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "2",
}
COUNTERS = {
    "running": "num_requests_running",
    "waiting": "num_requests_waiting",
    "cache_usage": "kv_cache_usage_perc",
    "preemptions": "num_preemptions_total",
    "generated_tokens": "generation_tokens_total",
}
START_SECONDS = 600


@dataclass(frozen=True)
class Engine:
    """A running engine."""

    url: str
    sidecar_flags: list[str]
    is_simulated: bool = False

    def is_healthy(self) -> bool:
        return bool(call(self.url + "/health"))

    def is_idle(self) -> bool:
        now = counters(call(self.url + "/metrics"))
        return now.get("running") == now.get("waiting") == 0

    def empty_cache(self) -> bool:
        """Resets the cache, and returns whether that has worked. vLLM announces a reset only with the next request."""
        if self.is_simulated:
            return True  # It has no call for that, and keeps its cache.
        probe = {"model": MODEL, "prompt": "one two " * 32, "max_tokens": 1}
        call(self.url + "/v1/completions", probe)
        time.sleep(0.05)  # A reset fails while the probe holds blocks.
        call(self.url + "/reset_prefix_cache", {})
        response = call(self.url + "/v1/completions", probe)
        return bool(response) and not (json.loads(response)["usage"].get("prompt_tokens_details") or {}).get("cached_tokens")


def counters(page: str) -> dict[str, float]:
    """Reads `COUNTERS` from an engine's /metrics."""
    matches = {key: re.search(rf"^vllm:{name}(?:{{.*}})? (\S+)$", page, re.MULTILINE) for key, name in COUNTERS.items()}
    return {key: float(match[1]) for key, match in matches.items() if match}


def tokenizer_folder(folder: Path) -> Path:
    """Returns the model's directory, whose parent is the nodes' --tokenizer-models-dir."""
    return folder / "tokenizers" / MODEL


def write_models(folder: Path, tokenizer_name: str) -> None:
    """Writes the tokenizer for the nodes, and a model without weights for each size."""
    from transformers import AutoTokenizer  # The import takes seconds, and race.py doesn't need it.

    tokenizer = AutoTokenizer.from_pretrained(tokenizer_name)
    tokenizer.model_max_length = LLAMA["max_position_embeddings"]
    tokenizer.save_pretrained(tokenizer_folder(folder))
    for size, layers in LAYERS.items():
        tokenizer.save_pretrained(folder / "models" / size)
        (folder / "models" / size / "config.json").write_text(json.dumps(LLAMA | layers))


def start_vllm(processes: Processes, name: str, model: Path, cache_gb: float, flags: Sequence[object], **environment: str) -> Engine:
    """Starts an engine without waiting for it."""
    port, events, replay = free_port(), f"tcp://*:{free_port()}", f"tcp://*:{free_port()}"
    publisher = {"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": events, "replay_endpoint": replay}
    command: list[object] = [sys.executable, "-m", "vllm.entrypoints.cli.main", "serve", model, "--load-format", "dummy"]
    command += ["--served-model-name", MODEL, "--host", HOST, "--port", port, "--kv-events-config", json.dumps(publisher)]
    command += ["--enable-prompt-tokens-details", "--disable-uvicorn-access-log"]
    # With a fixed size of the cache, the utilization is only the share of the GPU's memory that must be free at the start.
    command += ["--kv-cache-memory-bytes", int(cache_gb * 1e9), "--gpu-memory-utilization", 0.05]
    # An engine starts sooner without torch.compile.
    command += ["--compilation-config", json.dumps({"mode": 0, "cudagraph_mode": "FULL_DECODE_ONLY"})]
    processes.start(name, [*command, *flags], **ENVIRONMENT, **environment)
    return Engine(f"http://{HOST}:{port}", ["--events", events, "--replay", replay])


def start_simulated(processes: Processes, name: str, prefixd: Path) -> Engine:
    address = f"{HOST}:{free_port()}"
    processes.start(name, [prefixd, "simulated-engine", "--addr", address, "--no-sidecar", "--model", MODEL])
    return Engine(f"http://{address}", [], is_simulated=True)


def running_engines(folder: Path) -> list[Engine]:
    """Returns the engines that this script runs in another process."""
    listing = folder / "engines.json"
    engines = [Engine(**fields) for fields in json.loads(listing.read_text())] if listing.exists() else []
    if not engines or not all(engine.is_healthy() for engine in engines):
        sys.exit("Start engines.py first, and wait until the engines are ready.")
    return engines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engines", type=int, default=4)
    parser.add_argument("--cache-gb", type=float, default=23, help="size of each engine's KV cache")
    parser.add_argument("--gpus", nargs="+", help="numbers of the GPUs over which to spread the engines; by default, they share one")
    parser.add_argument("--tokenizer", default=TOKENIZER, help="folder with a copy of SmolLM2's tokenizer, to download nothing")
    parser.add_argument("--simulated", action="store_true", help="try the scripts without a GPU, on prefixd's simulated engines")
    parser.add_argument("--prefixd", type=Path, default=PREFIXD)
    parser.add_argument("--folder", type=Path, default=FOLDER)
    parser.add_argument("vllm_flags", nargs="*")
    options = parser.parse_args()
    listing = options.folder / "engines.json"
    listing.unlink(missing_ok=True)
    write_models(options.folder, options.tokenizer)
    with Processes(options.folder / "engines") as processes, suppress(KeyboardInterrupt):

        def start(number: int) -> Engine:
            if options.simulated:
                return start_simulated(processes, f"engine{number}", options.prefixd)
            gpu = {"CUDA_VISIBLE_DEVICES": options.gpus[number % len(options.gpus)]} if options.gpus else {}
            flags = ["--max-model-len", 40_000, *options.vllm_flags]
            return start_vllm(processes, f"engine{number}", options.folder / "models/3b", options.cache_gb, flags, **gpu)

        engines = [start(number) for number in range(options.engines)]
        processes.wait_until("the engines", lambda: all(engine.is_healthy() for engine in engines), START_SECONDS)
        listing.write_text(json.dumps([asdict(engine) for engine in engines]))
        print("The engines are ready.", flush=True)
        while True:
            processes.check()
            time.sleep(1)


if __name__ == "__main__":
    main()

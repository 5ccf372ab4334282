"""Real vLLM with a small pretrained chat model, and the model's tokenizer for the nodes. Downloads 270 MB."""

import json
import random
import sys
from contextlib import ExitStack
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from huggingface_hub import snapshot_download
from transformers import AutoTokenizer

import fleet

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
# Python's manual has prose, code and characters outside ASCII.
WORDS = " ".join(topics[name] for name in sorted(topics)).split()


def passage(rng: random.Random, words: int) -> str:
    start = rng.randrange(len(WORDS) - words)
    return " ".join(WORDS[start : start + words])


def download() -> str:
    return str(snapshot_download(NAME, allow_patterns=["*.json", "*.txt", "model.safetensors"]))


def export_tokenizer(models: Path) -> Any:
    """Writes a directory for --tokenizer-models-dir, and returns the tokenizer."""
    tokenizer = AutoTokenizer.from_pretrained(download())
    tokenizer.save_pretrained(models / fleet.MODEL)
    return tokenizer


def start_engine(stack: ExitStack, folder: Path, context_tokens: int) -> fleet.Engine:
    # The model was trained for 8,192 tokens. Longer prompts are only tokenized.
    overrides = json.dumps({"max_position_embeddings": context_tokens})
    flags = ["--model", download(), "--dtype", "bfloat16", "--hf-overrides", overrides, "--max-model-len", str(context_tokens)]
    flags += ["--kv-cache-memory-bytes", "1000000000", "--enable-auto-tool-choice", "--tool-call-parser", "hermes"]
    engines: list[fleet.Engine] = stack.enter_context(fleet.engines(folder, [fleet.Settings(flags)]))
    return engines[0]


def example_gateway(checkout: Path, server: str) -> list[Any]:
    """Returns the command of a checkout's example gateway, without its port."""
    command = ["env", f"PYTHONPATH={checkout / 'clients/python/src'}", sys.executable, checkout / "examples/gateway.py"]
    return [*command, "--server", server, "--model", fleet.MODEL, "--lookup-timeout=5"]

"""Compares the predictions of `Choose` with the cached tokens of real vLLM, for chats, completions, Responses and Messages.

The node has the model's tokenizer, and doesn't contact the engine. Prints a table, and fails unless each prediction is
exact and equals the engine's count. Needs the packages of the Python client.
"""

import argparse
import json
import random
import sys
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import chat_model
import fleet

CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
CONVERSATIONS = 3
TURNS = 3
ANSWER_TOKENS = 4
# The time that a user takes to reply. The index has to catch up within it.
REPLY_SECONDS = 0.5


def body_of(path: str, system: str, history: list[tuple[str, str]], has_parts: bool) -> dict[str, Any]:
    """Returns a conversation in the format of an API. Its texts are strings, or lists of parts."""
    if path == COMPLETIONS:
        return {"prompt": "\n".join([system, *(text for _, text in history)]), "max_tokens": ANSWER_TOKENS}
    messages = []
    for role, text in history:
        part = {"type": "input_text" if path == RESPONSES else "text", "text": text}
        messages.append({"role": role, "content": [part] if has_parts and role == "user" else text})
    if path == RESPONSES:
        return {"instructions": system, "input": messages, "max_output_tokens": ANSWER_TOKENS}
    if path == MESSAGES:
        return {"system": [{"type": "text", "text": system}] if has_parts else system, "messages": messages, "max_tokens": ANSWER_TOKENS}
    return {"messages": [{"role": "system", "content": system}, *messages], "max_tokens": ANSWER_TOKENS}


def cached_tokens(usage: dict[str, Any]) -> int:
    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or {}
    return int(details.get("cached_tokens") or usage.get("cache_read_input_tokens") or 0)


def send(url: str, body: dict[str, Any]) -> tuple[bool, int]:
    """Returns whether the prediction was exact and correct, and the cached tokens."""
    time.sleep(REPLY_SECONDS)
    data = json.dumps(body | {"model": fleet.MODEL}).encode()
    with fleet.OPENER.open(urllib.request.Request(url, data, {"content-type": "application/json"}), timeout=300) as response:
        usage = json.load(response)["usage"]
    predicted, is_exact = int(response.headers["x-matched-tokens"]), response.headers["x-exact"] == "true"
    is_correct = is_exact and predicted == cached_tokens(usage)
    if not is_correct:
        print(f"{url}: predicted {predicted} (exact: {is_exact}), but the usage is {usage} for {data.decode()}", file=sys.stderr)
    return is_correct, cached_tokens(usage)


def play(gateway: str, path: str, rng: random.Random) -> list[tuple[bool, int]]:
    """Sends conversations that share a system prompt, and repeats the last request of each."""
    system = chat_model.passage(rng, 90)
    results = []
    for conversation in range(CONVERSATIONS):
        history: list[tuple[str, str]] = []
        for _ in range(TURNS):
            history.append(("user", chat_model.passage(rng, rng.randint(20, 50))))
            body = body_of(path, system, history, has_parts=conversation % 2 == 1)
            results.append(send(gateway + path, body))
            history.append(("assistant", chat_model.passage(rng, 10)))
        results.append(send(gateway + path, body))
    return results


def start(stack: ExitStack, folder: Path, binary: Path) -> str:
    """Starts an engine, a node, a sidecar and the example gateway. Returns the gateway's URL."""
    chat_model.export_tokenizer(folder / "models")
    engine = chat_model.start_engine(stack, folder, 4096)
    addresses = {name: f"127.0.0.1:{fleet.free_port()}" for name in ("grpc", "http", "internal", "node")}
    listeners = [f"--{name}-addr={address}" for name, address in addresses.items()]
    port = fleet.free_port()
    commands = {
        "node": [binary, "serve", "--data-dir", folder / "data", "--tokenizer-models-dir", folder / "models", *listeners],
        "sidecar": [binary, "sidecar", "--server", addresses["grpc"], "--engine", engine.url, "--state-dir", folder / "state"],
        "gateway": [*chat_model.example_gateway(fleet.TARGET.parent, addresses["grpc"]), "--port", port],
    }
    for name, command in commands.items():
        stack.enter_context(fleet.process(folder / f"{name}.log", command))
    gateway = f"http://127.0.0.1:{port}"
    fleet.wait_until("the gateway", lambda: fleet.call(gateway + "/health")[0] == 200)
    return gateway


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", type=Path, default=fleet.TARGET / "release/prefixd")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    rng = random.Random(options.seed)
    failed = []
    with ExitStack() as stack:
        gateway = start(stack, fleet.new_folder(), options.prefixd)
        print("| API | Requests | Correct predictions | Cached tokens |\n|---|---|---|---|")
        for path in (CHAT, COMPLETIONS, RESPONSES, MESSAGES):
            correct, cached = zip(*play(gateway, path, rng), strict=True)
            print(f"| `{path}` | {len(correct)} | {sum(correct)} | {sum(cached):,} |", flush=True)
            if not all(correct) or not any(cached):
                failed.append(path)
    if failed:
        sys.exit(f"failed with seed {options.seed}: {', '.join(failed)}")


if __name__ == "__main__":
    main()

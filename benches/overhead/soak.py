"""Checks that a node works after millions of requests as it did at first. Usage: run.sh soak [REQUESTS]; see README.md."""

import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time
import urllib.request

import psutil

from overhead import ENGINES, PORT, build_load, prefixd

URL = f"http://127.0.0.1:{PORT}"
ROUNDS = 10
CONNECTIONS = 32
CONVERSATIONS = 40
# Most other requests between the two turns of a conversation.
MAX_BETWEEN_TURNS = 24_000
# Requests after which the largest table has been filled, and all its entries replaced once.
FULL_AFTER = 1_200_000
# Share by which the memory may grow after that.
MAX_GROWTH = 0.1


def ask(messages):
    """Sends a chat, and returns the reason for the choice of its engine."""
    body = json.dumps({"model": "m", "max_tokens": 1, "stream": True, "messages": messages}).encode()
    request = urllib.request.Request(f"{URL}/v1/chat/completions", body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as response:
        response.read()
        return response.headers["x-prefixd-reason"]


def wait_for_node():
    deadline = time.monotonic() + 60
    while True:
        try:
            return ask([{"role": "user", "content": "Hello"}])
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def send_others(load, count):
    """Sends distinct requests, and returns how many failed."""
    return int(subprocess.check_output([load, "distinct", URL, str(CONNECTIONS), str(count)]))


def play_round(load, requests):
    """Sends requests, some of them between two turns. Returns the recognized conversations and the failed requests."""
    between = min(requests, MAX_BETWEEN_TURNS)
    failed = send_others(load, requests - between)
    chats = [[{"role": "user", "content": os.urandom(2000).hex(" ", 2)}] for _ in range(CONVERSATIONS)]
    for chat in chats:
        ask(chat)
    failed += send_others(load, between)
    next_turn = [{"role": "assistant", "content": "word"}, {"role": "user", "content": "Why?"}]
    return sum(ask(chat + next_turn) == "conversation" for chat in chats), failed


def peak_mib(node):
    """Returns the highest resident memory of a process since its start."""
    status = pathlib.Path(f"/proc/{node.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) / 2**10


def soak(load, node, requests):
    """Prints a row for each round, and returns the problems."""
    per_round = requests // ROUNDS
    at_first, _ = play_round(load, min(per_round, MAX_BETWEEN_TURNS))
    print(f"At first, {at_first} of {CONVERSATIONS} conversations are recognized.\n")
    print("| requests | recognized | failed | MiB | peak MiB |\n|---|---|---|---|---|")
    problems = []
    if at_first < 0.9 * CONVERSATIONS:
        problems.append("conversations aren't recognized at first")
    when_full = None
    for sent in range(per_round, ROUNDS * per_round + 1, per_round):
        recognized, failed = play_round(load, per_round)
        memory = node.memory_info().rss / 2**20
        peak = peak_mib(node)
        print(f"| {sent:,} | {recognized} | {failed} | {memory:.0f} | {peak:.0f} |", flush=True)
        if recognized < at_first - 2:
            problems.append(f"after {sent:,} requests, {recognized} conversations are recognized")
        if failed:
            problems.append(f"{failed} requests failed")
        if when_full is None and sent >= FULL_AFTER:
            when_full = memory
        if when_full is not None and peak > when_full * (1 + MAX_GROWTH):
            problems.append(f"after {sent:,} requests, the memory has grown from {when_full:.0f} to {peak:.0f} MiB")
    if when_full is None:
        print(f"\nThe memory wasn't checked: the tables are full only after {FULL_AFTER:,} requests.")
    return problems


def main(folder, requests):
    load = build_load(folder)
    processes = [subprocess.Popen([load, "engines", str(PORT + 50), str(ENGINES)])]
    try:
        (command,) = prefixd(folder, 1)
        node = psutil.Popen(command)
        processes.append(node)
        wait_for_node()
        return soak(load, node, requests)
    finally:
        for process in processes:
            process.kill()
            process.wait()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        found = main(scratch, int(sys.argv[1]) if sys.argv[1:] else 3_000_000)
    if found:
        sys.exit("\n".join(f"soak: {problem}" for problem in found))

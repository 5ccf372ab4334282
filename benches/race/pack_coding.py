"""Packs the recordings of kv-cache-tester, at its commit 94f6046, for the workload `coding`.

    pack_coding.py FOLDER_WITH_JSON_FILES coding-agents.json.gz

`read_turns` in long_prompts.py reads the result. Tool definitions of equal length are assumed to be the same.
"""

import gzip
import json
import sys
from os.path import commonprefix
from pathlib import Path

from long_prompts import MAX_PAUSE_SECONDS, TRACE_BLOCK_TOKENS, Turn

MAX_PROMPT_TOKENS = 262_144


def turns_of(agent, start, ids_per_block):
    first_blocks = []
    tool_tokens = agent.get("tool_tokens", 0)
    for request in agent["requests"]:
        if request["type"] == "subagent":
            yield from turns_of(request, start + request["t"], ids_per_block)
            continue
        tokens = request["in"]
        ids = request["hash_ids"]
        full = min(tokens // TRACE_BLOCK_TOKENS, len(ids) // ids_per_block)
        if not 0 < tokens <= MAX_PROMPT_TOKENS or full < tokens // TRACE_BLOCK_TOKENS - 1:
            continue
        blocks = [tuple(ids[at * ids_per_block : (at + 1) * ids_per_block]) for at in range(full)]
        first_blocks = first_blocks or blocks
        tools = min(tool_tokens // TRACE_BLOCK_TOKENS, len(commonprefix([first_blocks, blocks])))
        rest = [("rest", tokens)] * (-(-tokens // TRACE_BLOCK_TOKENS) - full)
        yield Turn(start + request["t"], tokens, request["out"], [tool_tokens] * tools + blocks[tools:] + rest, tools)


def pack(turns, tool_ids):
    own_ids = {}
    ids_before = []
    at = 0.0
    for before, turn in zip([turns[0], *turns], turns):
        at += min(turn.at - before.at, MAX_PAUSE_SECONDS)
        ids = [-1 - tool_ids.setdefault(block, len(tool_ids)) for block in turn.blocks[: turn.tool_blocks]]
        ids += [own_ids.setdefault(block, len(own_ids)) for block in turn.blocks[turn.tool_blocks :]]
        kept = len(commonprefix([ids_before, ids]))
        yield [round(at, 3), turn.tokens, turn.answer_tokens, kept, ids[kept:], turn.tool_blocks]
        ids_before = ids


def main(folder, target):
    tool_ids = {}
    recordings = []
    for path in sorted(folder.glob("*.json")):
        try:
            agent = json.loads(path.read_bytes())
        except ValueError:
            print(f"{path} isn't JSON, and is left out", file=sys.stderr)
            continue
        if turns := sorted(turns_of(agent, 0, TRACE_BLOCK_TOKENS // agent["block_size"]), key=lambda turn: turn.at):
            recordings.append(list(pack(turns, tool_ids)))
    target.write_bytes(gzip.compress(json.dumps(recordings).encode()))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))

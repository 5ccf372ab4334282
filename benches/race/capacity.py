"""Shows which loads of a workload with long prompts the engines keep up with, in virtual time.

    capacity.py PREFIXD TRACES WORKLOAD SEED LOAD...

Half an hour of the workload goes through `prefixd replay`, with the same model of the engines. As in that command, the
engines keep up if the mean wait under prefixd's default policy is at most 1% of the time.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from xxhash import xxh3_64_intdigest

import model
from heat import ENGINES
from long_prompts import LONG_PROMPTS, TRACE_BLOCK_TOKENS
from settings import settings_for

SECONDS = 1800


def trace_line(arrival):
    text = " ".join(message["content"] for message in arrival.messages).encode()
    size = TRACE_BLOCK_TOKENS * model.WORD_BYTES
    parent = 0
    blocks = [parent := xxh3_64_intdigest(text[at : at + size], parent) >> 16 for at in range(0, len(text), size)]
    lengths = dict(input_length=len(text) // model.WORD_BYTES + 1, output_length=arrival.answer_tokens)
    return json.dumps(dict(timestamp=round(1000 * arrival.at), hash_ids=blocks, **lengths)) + "\n"


def main(prefixd, traces, workload, seed, *loads):
    for load in loads:
        arrivals = LONG_PROMPTS[workload](SECONDS, int(seed), float(load), Path(traces))
        with tempfile.NamedTemporaryFile("w", suffix=".jsonl") as trace:
            trace.writelines(trace_line(arrival) for arrival in arrivals if arrival.at >= 0)
            trace.flush()
            print(f"\n{workload} at load {load}", flush=True)
            command = [prefixd, "replay", "--trace", trace.name, "--fleet-sizes", str(ENGINES)]
            subprocess.run([*command, "--engine-model", settings_for(workload).name], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Races real routers in front of the same simulated engines. README.md explains the tables."""

import argparse
import asyncio
import itertools
import os
import signal
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import Queue
from pathlib import Path

import model
from contestants import CONTESTANTS
from heat import SCENARIOS, Heat
from long_prompts import LONG_PROMPTS
from processes import end_with_parent
from report import report
from settings import SMALL
from workloads import LONG_ANSWERS, WORKLOADS

PORTS_PER_LANE = 100
BEST = ["prefixd", "dynamo-tuned", "smg-tuned"]
DEFAULT_AND_TUNED = ["prefixd-proxy", "dynamo", "dynamo-tuned", "smg", "smg-tuned", "round-robin"]
# The races without options: scenario, workload and contestants.
PUBLISHED = [
    *[("steady", workload, DEFAULT_AND_TUNED) for workload in LONG_ANSWERS],
    ("steady", "bursts", BEST),
    ("replicas", "synthetic", [*BEST, "prefixd-one-picker"]),
    ("replicas", "conversation", [*BEST, "prefixd-one-picker"]),
    ("crash", "agents", [*BEST, "prefixd-one-picker"]),
    ("crash-no-replay", "agents", ["prefixd-proxy", *BEST[1:], "smg-tuned-no-history"]),
    ("restarts", "agents", ["prefixd"]),
    ("long", "coding", ["prefixd-proxy", "dynamo-wspt"]),
    ("steady", "mixed", ["prefixd-proxy", "dynamo-wspt-0"]),
    ("overload", "large-agents", ["prefixd-proxy", *BEST[1:], "vllm-router-programs"]),
]


def names(known):
    def parse(text):
        if unknown := set(text.split(",")) - set(known):
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)} isn't one of {', '.join(known)}")
        return text.split(",")

    return parse


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    add, path = parser.add_argument, lambda text: Path(text).resolve()
    add("--contestants", type=names(CONTESTANTS), help=", ".join(CONTESTANTS))
    add("--workloads", type=names(WORKLOADS | LONG_PROMPTS), help=", ".join(WORKLOADS | LONG_PROMPTS))
    add("--scenarios", type=names(SCENARIOS), help=", ".join(SCENARIOS))
    add("--seeds", type=lambda text: list(map(int, text.split(","))), default="1", help="one heat for each")
    add("--load", type=float, default=1, help="factor for the number of users, or for the rate")
    add("--step-tokens", type=int, default=SMALL.step_tokens, help="of the engines; vLLM takes 8192 on an H100")
    add("--scheduling-policy", choices=["priority", "fcfs"], default=SMALL.policy, help="of the engines")
    add("--async-scheduling", action=argparse.BooleanOptionalAction, default=True, help="of the engines")
    add("--long-prefill-token-threshold", type=int, default=0, help="of the engines")
    add("--lanes", type=int, default=1, help="heats at the same time; watch the column `lag`")
    add("--base-port", type=int, default=21000, help=f"each lane takes {PORTS_PER_LANE} ports")
    add("--out", type=path, default="target/race", help="folder for results and logs; its finished heats aren't repeated")
    add("--prefixd", type=path, default=os.environ.get("PREFIXD", "target/release/prefixd"))
    add("--flags", default="", help="further flags for the routers, or for prefixd's nodes")
    add("--label", default="", help="added to the contestants' names, to compare two builds in one table")
    add("--envoy-config", type=path, default="examples/envoy/envoy.yaml")
    add("--traces", type=path, default=os.environ.get("TRACES", "."), help="folder with the traces")
    return parser.parse_args()


def take_lane(ports):
    global base_port
    os.setsid()
    end_with_parent()
    base_port = ports.get()


def run_heat(options, scenario, workload, seed, contestant):
    race = f"{scenario}-{workload}-{options.load:g}-{options.step_tokens}"
    folder = options.out / f"{race}-{seed}-{contestant}{options.label}"
    if (folder / "result.json").exists():
        return True
    start = time.monotonic()
    try:
        asyncio.run(Heat(options, folder, base_port, contestant, workload, scenario, seed).run())
    except Exception:
        print(f"{folder.name} failed:\n{traceback.format_exc()}", file=sys.stderr)
        return False
    print(f"{folder.name}: {time.monotonic() - start:.0f} s", file=sys.stderr)
    return True


def main():
    options = parse_options()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # All other processes end with this one.
    if not (options.out / "models").exists():
        model.write_files(options.out / "models" / model.NAME)
    ports = Queue()
    for lane in range(options.lanes):
        ports.put(options.base_port + lane * PORTS_PER_LANE)
    plan = PUBLISHED
    if options.scenarios or options.workloads or options.contestants:
        races = itertools.product(options.scenarios or ["steady"], options.workloads or ["agents"])
        plan = [(*race, options.contestants or CONTESTANTS) for race in races]
    heats = [(*race, seed, name) for seed in options.seeds for *race, names in plan for name in names]
    with ProcessPoolExecutor(options.lanes, initializer=take_lane, initargs=(ports,)) as lanes:
        ends = [lanes.submit(run_heat, options, *heat) for heat in heats]
    report(options.out)
    return not all(end.result() for end in ends)


if __name__ == "__main__":
    sys.exit(main())

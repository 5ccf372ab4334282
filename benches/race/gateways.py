"""Races several gateway processes on three nodes, in virtual time. README.md explains the contestants and the scenarios."""

import argparse
import itertools
import json
import multiprocessing
import os
import shutil
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import gateway_heat
import model
from gateway_heat import CONTESTANTS, RIVALS, SCENARIOS, WITHOUT_NODES, Plan
from workloads import WORKLOADS

PLAN_COLUMNS = ("scenario", "workload", "contestant", "processes")
COLUMNS = (*PLAN_COLUMNS, "within targets", "by seed", "end to end", "TTFT", "longest", "cached", "served", "lost")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--contestants", nargs="+", choices=CONTESTANTS, default=["choose", "choose-no-tokens", *WITHOUT_NODES])
    add("--processes", nargs="+", type=int, default=[8], help="numbers of gateway processes")
    add("--workloads", nargs="+", choices=WORKLOADS, default=["bursts"])
    add("--scenarios", nargs="+", choices=SCENARIOS, default=["steady"])
    add("--seeds", nargs="+", type=int, default=[1, 2, 3], help="one heat for each")
    add("--prefixd", type=Path, default=os.environ.get("PREFIXD", "target/release/prefixd"))
    add("--flags", default="", help="further flags for the nodes")
    add("--gateway-flags", default="", help="further flags for the example gateway")
    add("--out", type=Path, default="target/race-gateways", help="folder for results and logs; its finished heats aren't repeated")
    add("--traces", type=Path, default=os.environ.get("TRACES", "."), help="folder with the traces")
    return parser.parse_args()


def result_of(plan: Plan, options: argparse.Namespace) -> Any:
    logs = options.out / "-".join(map(str, plan))
    result = logs / "result.json"
    if not result.exists():
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir()
        heat = multiprocessing.get_context("fork").Process(target=gateway_heat.run, args=(plan, options, logs))
        heat.start()
        heat.join()
    if not result.exists():
        sys.exit(f"the heat failed: see the logs in {logs}")
    return json.loads(result.read_text())


def figures(results: list[Any]) -> list[str]:
    """Returns the means of the seeds, and their sums of requests."""
    good, end_to_end, ttft, cached = (fmean(result[name] for result in results) for name in ("good", "end_to_end", "ttft", "cached"))
    by_seed = "; ".join(f"{100 * result['good']:.0f}" for result in results)
    lost = sum(result["lost"] for result in results)
    served = sum(result["requests"] for result in results) - lost
    times = (f"{1000 * seconds:,.0f}" for seconds in (end_to_end, ttft, max(result["longest_ttft"] for result in results)))
    return [f"{good:.1%}", by_seed, *times, f"{cached:.1%}", f"{served:,}", str(lost)]


def main() -> None:
    options = parse_options()
    model.write_files(options.out / "models" / model.NAME)
    model.write_files(options.out / "wrong-models" / model.NAME, model.WRONG_TEMPLATE)
    print("|", " | ".join(COLUMNS), "|\n" + "|---" * len(COLUMNS) + "|", flush=True)
    for scenario, workload, contestant in itertools.product(options.scenarios, options.workloads, options.contestants):
        for processes in [0] if contestant in (*WITHOUT_NODES, *RIVALS, "proxy") else options.processes:
            results = [result_of(Plan(scenario, workload, contestant, processes, seed), options) for seed in options.seeds]
            print("|", " | ".join([scenario, workload, contestant, str(processes or ""), *figures(results)]), "|", flush=True)


if __name__ == "__main__":
    main()

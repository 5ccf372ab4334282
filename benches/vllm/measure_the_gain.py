"""Follows docs/measure-the-gain.md with two engines, and checks its figures against those of the load generator AIPerf.

    measure_the_gain.py --aiperf PATH [--prefixd PATH] [--no-events]
"""

import argparse
import json
import os
import random
import subprocess
import sys
import time
from statistics import mean

import fleet
import model

# Requests per second in the recording. The second run has twice as many users.
RATE = 1.5
RUN_SECONDS = 240
COMPARISON_SECONDS = 120
TURNS = 5
CACHE_BLOCKS = 256
# The share of the requests that `replay` leaves out.
WARM_UP = 0.2
MAX_REPORT_ERROR = 0.1
MAX_CACHED_ERROR = 0.05


def write_conversations(path, rng, rate, seconds):
    """Writes a fixed schedule. With --request-rate, AIPerf would also shorten the pauses between turns at a higher rate."""
    interval_s = TURNS / rate
    with open(path, "w") as file:
        for number in range(int(seconds / interval_s)):
            start_ms = int(1000 * interval_s * (number + rng.random()))
            turns = [dict(text=model.text(rng, rng.randrange(500, 1500)), timestamp=start_ms)]
            turns += [dict(text=model.text(rng, 100), delay=rng.randrange(2000, 10000)) for _ in range(TURNS - 1)]
            # AIPerf reads the time from the first turn, but checks that the conversation has one.
            print(json.dumps(dict(turns=turns, timestamp=start_ms)), file=file)


def start_load(options, folder, name, url, rate, seconds):
    conversations = folder / f"{name}.jsonl"
    write_conversations(conversations, random.Random(name), rate, seconds)
    flags = f"""profile --model {fleet.MODEL} --tokenizer {folder / "model"} --url {url} --endpoint-type chat --streaming
        --input-file {conversations} --custom-dataset-type multi_turn --fixed-schedule --benchmark-duration {seconds}
        --extra-inputs max_tokens:16 ignore_eos:true --use-server-token-count --random-seed 1 --workers-max 1
        --record-processors 1 --no-gpu-telemetry --no-server-metrics --ui none --artifact-dir {folder / name}"""
    return fleet.process(folder / f"{name}.log", [options.aiperf, *flags.split()])


def read_requests(folder):
    """AIPerf's requests in order of arrival, with the measures of a comparison."""
    requests = []
    for line in map(json.loads, (folder / "profile_export.jsonl").read_text().splitlines()):
        if line.get("error"):
            raise RuntimeError(line["error"])
        values = {name: metric["value"] for name, metric in line["metrics"].items()}
        request = dict(
            arrival_us=line["metadata"]["request_start_ns"] // 1000,
            first_token=values["time_to_first_token"],
            between_tokens=values["inter_token_latency"],
            end_to_end=values["request_latency"],
            errors=0,
            prompt_tokens=values["usage_prompt_tokens"],
            computed_tokens=values["usage_prompt_tokens"] - values.get("usage_prompt_cache_read_tokens", 0),
        )
        requests.append(request)
    return sorted(requests, key=lambda request: request["arrival_us"])


def mean_of(requests, measure):
    return mean(request[measure] for request in requests)


def check_prediction(options, trace, copies, requests):
    command = [options.prefixd, "replay", "--trace", trace, "--fleet-sizes=2", f"--copies={copies}", "--json"]
    predicted = json.loads(subprocess.check_output(command))["fleets"][0]["policies"][0]
    requests = requests[int(WARM_UP * len(requests)) :]
    cached = 1 - mean_of(requests, "computed_tokens") / mean_of(requests, "prompt_tokens")
    print(f"{copies * RATE} requests/s, predicted and measured:")
    print(f"  cached: {predicted['cached']:.1%} and {cached:.1%}")
    for field, measure in ("mean_s", "first_token"), ("end_to_end_s", "end_to_end"):
        print(f"  {measure}: {1000 * predicted[field]:.0f} and {mean_of(requests, measure):.0f} ms", flush=True)
    return abs(predicted["cached"] - cached) <= MAX_CACHED_ERROR


def check_report(report, requests):
    print(report["conclusion"])
    agrees = True
    for side, is_baseline in ("prefixd", False), ("baseline", True):
        spans = [period["arrivals_us"] for period in report["periods"] if period["is_baseline"] == is_baseline]
        measured = [one for one in requests if any(span["start"] <= one["arrival_us"] < span["end"] for span in spans)]
        for row in report["rows"]:
            if row["measure"] not in requests[0]:
                continue
            seen = mean_of(measured, row["measure"])
            print(f"  {side}, {row['label']}: {row[side]:.1f} in the report, {seen:.1f} in AIPerf")
            agrees &= abs(row[side] - seen) <= MAX_REPORT_ERROR * seen
    return agrees


def run(options, folder, urls, trace):
    with start_load(options, folder, "slow", urls["proxy"], RATE, RUN_SECONDS) as load:
        load.wait()
    recorded = folder / "recorded.jsonl"
    recorded.write_text(trace.read_text())
    check_prediction(options, recorded, 1, read_requests(folder / "slow"))

    with start_load(options, folder, "fast", urls["proxy"], 2 * RATE, RUN_SECONDS + COMPARISON_SECONDS + 5) as load:
        fleet.wait_until("the load", lambda: os.path.getsize(trace) > os.path.getsize(recorded), load)
        time.sleep(RUN_SECONDS)
        flags = f"--with round-robin --duration {COMPARISON_SECONDS}s --period {COMPARISON_SECONDS // 10}s --json"
        command = [options.prefixd, "ctl", "--server", urls["grpc"], "compare", *flags.split()]
        report = json.loads(subprocess.run(command, stdout=subprocess.PIPE).stdout)
        load.wait()
    requests = read_requests(folder / "fast")
    before = [request for request in requests if request["arrival_us"] < report["start_us"]]
    return all([check_prediction(options, recorded, 2, before), check_report(report, requests)])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--aiperf", required=True, help="from `pip install aiperf==0.13.0`")
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd")
    parser.add_argument("--no-events", action="store_true")
    options = parser.parse_args()
    folder = fleet.new_folder()
    trace = folder / "trace.jsonl"
    flags = ["--num-gpu-blocks-override", CACHE_BLOCKS, "--max-model-len", 4096]
    with fleet.engines(folder, [fleet.Settings(flags, has_events=not options.no_events)] * 2) as pool:
        with fleet.prefixd(folder / "prefixd.log", options.prefixd, pool, ["--record-trace", trace]) as urls:
            return run(options, folder, urls, trace)


if __name__ == "__main__":
    sys.exit(not main())

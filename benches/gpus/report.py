"""Prints the tables of the heats that race.py has saved."""

import argparse
import json
import math
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import fmean

from processes import FOLDER
from streams import Record


class Result:
    """The figures of one heat. A request without an answer counts with the time that it had waited at the heat's end."""

    def __init__(self, path: Path) -> None:
        heat = json.loads(path.read_text())
        self.row = (f"`{heat['workload']}` {heat['load']}", f"`{heat['contestant']}`")
        records = [Record(**fields) for fields in heat["records"]]
        start_s, end_s = heat["warm_up_s"], heat["seconds"]
        ends_s = [record.sent_at_s + record.end_s for record in records if record.end_s and not record.error]
        self.answers_per_s = sum(start_s <= at_s < end_s for at_s in ends_s) / (end_s - start_s)
        measured = [record for record in records if record.sent_at_s >= start_s]
        self.answered = [record for record in measured if record.prompt_tokens]
        self.cached = share(sum(record.cached_tokens for record in self.answered), sum(record.prompt_tokens for record in self.answered))

        def waited_s(record: Record, seconds: float | None) -> float:
            return seconds if seconds is not None else heat["ended_s"] - record.sent_at_s

        self.first_tokens_s = sorted(waited_s(record, record.first_token_s) for record in measured if not record.error) or [math.nan]
        self.end_to_end_s = mean(waited_s(record, record.end_s) for record in measured if not record.error)
        self.longest_wait_s = max((waited_s(record, record.first_token_s) for record in records if not record.error), default=math.nan)
        self.unfinished = sum(record.end_s is None for record in records)
        self.errors = [record.error for record in records if record.error] + heat["failures"]
        self.lag_s = mean(heat["lags_s"])


def share(part: float, whole: float) -> float:
    return part / whole if whole else math.nan


def mean(values: Iterable[float]) -> float:
    return fmean(list(values) or [math.nan])


COLUMNS: dict[str, Callable[[Result], str]] = {
    "answers/s": lambda result: f"{result.answers_per_s:.1f}",
    "cached, %": lambda result: f"{100 * result.cached:.0f}",
    "TTFT, s": lambda result: f"{mean(result.first_tokens_s):.2f}",
    "p99": lambda result: f"{result.first_tokens_s[len(result.first_tokens_s) * 99 // 100]:.1f}",
    "longest": lambda result: f"{result.longest_wait_s:.1f}",
    "end to end, s": lambda result: f"{result.end_to_end_s:.2f}",
    "unfinished": lambda result: str(result.unfinished),
    "failed": lambda result: str(len(result.errors)),
}
ACCURACY_COLUMNS = ["requests", "marked exact", "equal", "found", "excess"]


def accuracy(records: list[Record]) -> list[str]:
    """Returns the cells that compare the predictions for answered requests with their cached tokens."""
    pairs = [(record.predicted_tokens or 0, record.cached_tokens) for record in records]
    both = sum(min(pair) for pair in pairs)
    shares = [
        share(sum(record.is_exact for record in records), len(records)),
        share(sum(predicted == cached for predicted, cached in pairs), len(pairs)),
        share(both, sum(cached for _, cached in pairs)),
        1 - share(both, sum(predicted for predicted, _ in pairs)),
    ]
    return [f"{len(records):,}", *(f"{value:.1%}" for value in shares)]


def summary(path: Path) -> str:
    """Returns one line about a heat."""
    result = Result(path)
    figures = [f"{name} {cell(result)}" for name, cell in COLUMNS.items()]
    return " | ".join([path.parent.name, *figures, f"client's lag {1000 * result.lag_s:.0f} ms", *result.errors[:1]])


def print_table(columns: list[str], rows: Iterable[list[str]]) -> None:
    print(f"\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for row in rows:
        print(f"| {' | '.join(row)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, default=FOLDER)
    rows: dict[tuple[str, str], list[Result]] = {}
    for path in sorted(parser.parse_args().folder.glob("heats/*/heat.json")):
        result = Result(path)
        rows.setdefault(result.row, []).append(result)
    figures = [[*row, *("; ".join(map(cell, results)) for cell in COLUMNS.values())] for row, results in rows.items()]
    print_table(["workload", "contestant", *COLUMNS], figures)
    chosen = {workload: results for (workload, contestant), results in rows.items() if contestant == "`choose`"}
    answered = {workload: [record for result in results for record in result.answered] for workload, results in chosen.items()}
    print_table(["workload", *ACCURACY_COLUMNS], [[workload, *accuracy(records)] for workload, records in answered.items()])


if __name__ == "__main__":
    main()

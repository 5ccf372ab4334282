"""Compares the prompts that a node renders for `Choose` with those of vLLM, for real chat templates and many shapes of requests.

Fails if the node calls a wrong answer exact, or if it finds no prompt at all.
"""

import argparse
import collections
import re
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import chat_shapes
import engine
import messages_shapes
import models
import node
import responses_shapes
from compare import Outcome, Verdict, judge_cases, render_cases
from shape import Shape

SHAPES = [*chat_shapes.SHAPES, *messages_shapes.SHAPES, *responses_shapes.SHAPES]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__)
    parser.add_argument("binary", type=Path, help="the program prefixd")
    parser.add_argument("--templates", default="", metavar="REGEX", help="selects names of templates.txt, such as 'gemma-4|Qwen3'")
    parser.add_argument("--shapes", default="", metavar="REGEX", help="selects shapes, such as 'messages/|custom'")
    parser.add_argument("--verbose", action="store_true", help="also prints each estimate and each refusal")
    arguments = parser.parse_args()
    arguments.templates = [name for name in models.template_names() if re.search(arguments.templates, name, re.IGNORECASE)]
    arguments.shapes = [shape for shape in SHAPES if re.search(arguments.shapes, shape.name)]
    if not arguments.templates or not arguments.shapes:
        parser.error("the options select no case")
    if not arguments.binary.is_file():
        parser.error(f"no such file: {arguments.binary}")
    return arguments


def print_counts(shapes: list[str], outcomes: list[Outcome]) -> None:
    counts = collections.Counter((row, outcome.verdict) for outcome in outcomes for row in (outcome.shape, "total"))
    width = max(map(len, shapes))
    print(f"\n{'shape':{width}}", *(f"{verdict:>8}" for verdict in Verdict))
    for row in [*shapes, "total"]:
        print(f"{row:{width}}", *(f"{counts[row, verdict]:8}" for verdict in Verdict))


def compare(binary: Path, templates: list[str], shapes: list[Shape]) -> list[Outcome]:
    outcomes, judgements = [], []
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for template in templates:
            models.write(folder / "models" / template)
        # vLLM renders the next template while the node answers.
        with node.start(binary, folder / "models", folder) as client, ThreadPoolExecutor(1) as background:
            for template in templates:
                with engine.start(folder / "models" / template) as renderer:
                    cases, refusals = render_cases(renderer, template, shapes)
                outcomes += refusals
                judgements.append(background.submit(judge_cases, client, template, cases))
            for judgement in judgements:
                outcomes += judgement.result()
    return outcomes


def main() -> None:
    arguments = parse_arguments()
    outcomes = compare(arguments.binary.resolve(), arguments.templates, arguments.shapes)
    for outcome in outcomes:
        if outcome.verdict == Verdict.WRONG or (arguments.verbose and outcome.verdict != Verdict.FOUND):
            print(f"{outcome.verdict}: {outcome.template} {outcome.shape} {outcome.detail}".rstrip())
    print_counts([shape.name for shape in arguments.shapes], outcomes)
    verdicts = [outcome.verdict for outcome in outcomes]
    if Verdict.WRONG in verdicts:
        sys.exit(f"{verdicts.count(Verdict.WRONG)} wrong answers are called exact.")
    if Verdict.FOUND not in verdicts:
        sys.exit("The node found no prompt.")


if __name__ == "__main__":
    main()

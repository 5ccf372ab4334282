"""Compares the newest vLLM and SGLang with what prefixd assumes about them, without installing or running them.

Usage: check.py [ENGINE[==VERSION]...] [--source FOLDER]. Needs pip.
README.md explains what is compared, and what to do about a failure.
"""

import argparse
import sys
from pathlib import Path

import compare
import download
from python_source import Package
from rust_source import ROOT, Prefixd

ENGINES = ["vllm", "sglang"]
PACKAGES = ROOT / "target/engines/packages"


def check(engine, folder):
    """Prints the differences between the package in a folder and prefixd. Returns true if there are none."""
    classification = compare.load_classification(engine)
    print(f"{engine}: comparing {folder} with {engine}.toml, which describes {classification['version']}")
    problems = list(compare.problems(Package(folder), Prefixd(engine), classification))
    for problem in problems:
        print(f"\n  {problem.change}\n    To do: {problem.remedy}")
    print(f"\n{engine}: FAILED, differences: {len(problems)}" if problems else f"{engine}: ok", flush=True)
    return not problems


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("engines", nargs="*", default=ENGINES, metavar="ENGINE[==VERSION]")
    parser.add_argument("--source", type=Path, metavar="FOLDER", help="read FOLDER/ENGINE instead of a download")
    arguments = parser.parse_args()
    has_passed = True
    for requirement in arguments.engines:
        engine, _, version = requirement.partition("==")
        if engine not in ENGINES:
            parser.error(f"the engine must be one of {ENGINES}")
        folder = arguments.source or download.sources(engine, version or download.newest_version(engine), PACKAGES)
        has_passed &= check(engine, folder)
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Prints the licenses and notices of the third-party code in the binary. Usage: deploy/licenses.py TARGET_TRIPLE"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
NOTICE_NAME = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
RULE = "=" * 80


def cargo(*arguments):
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT, encoding="utf-8")


def linked_crates(triple):
    """Yields the metadata of the third-party crates, except those that only builds and tests use."""
    tree = cargo("tree", "--package=prefixd", "--edges=normal,no-proc-macro", "--prefix=none", "--target", triple)
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    for crate in json.loads(cargo("metadata", "--format-version=1", "--filter-platform", triple))["packages"]:
        if crate["source"] and (crate["name"], "v" + crate["version"]) in linked:
            yield crate


def notices(directory):
    """Yields the texts in a directory and its subdirectories, where crates keep the C libraries that they bundle."""
    for path in sorted(directory.rglob("*")):
        if path.is_file() and NOTICE_NAME.match(path.name) and path.suffix != ".rs":
            yield path.read_text(encoding="utf-8", errors="replace").strip()


def main(triple):
    print(f"{RULE}\nprefixd contains the following third-party code. The source of each crate is on crates.io.\n")
    print("The Rust standard library: MIT OR Apache-2.0")
    print("uPlot: MIT")
    names_by_text = defaultdict(list)
    for text in notices(ROOT / "server/src/http/page/uplot"):
        names_by_text[text].append("uPlot")
    for crate in linked_crates(triple):
        name = f"{crate['name']} {crate['version']}"
        print(f"{name}: {crate['license']}")
        texts = dict.fromkeys(notices(Path(crate["manifest_path"]).parent))
        if not texts:
            authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
            print(f"    By {authors}. The crate has no license file, so the standard text applies.")
        for text in texts:
            names_by_text[text].append(name)
    for text, names in names_by_text.items():
        print("", RULE, *names, RULE, text, sep="\n")


if __name__ == "__main__":
    main(sys.argv[1])

#!/usr/bin/env bash
# Lints the Python, JavaScript and shell files, except for those in .ci/unlinted.txt. Don't add a file to that list.
# clients/python/check.sh covers the Python client.
set -euo pipefail
cd "$(dirname "$0")/.."
PATH=$PWD/target/ci-tools/bin:$PATH
venv=target/script-lints
[ -x $venv/bin/python ] || python3 -m venv $venv
$venv/bin/pip install --quiet --disable-pip-version-check ruff==0.17.8 mypy==2.5.0

# files PATTERN...: prints the files that match and aren't excluded.
files() {
    git ls-files --cached --others --exclude-standard -- "$@" | sed '\#^clients/python/.*\.py$#d' |
        sort | comm -23 - <(sort .ci/unlinted.txt)
}

files '*.py' | xargs --no-run-if-empty $venv/bin/ruff check --no-cache --isolated --line-length=140 --select=B,E,F,SIM,UP,W
files '*.js' '*.mjs' | xargs --no-run-if-empty oxlint --deny-warnings
files '*.sh' | xargs --no-run-if-empty shellcheck

# The scripts of a folder import each other, and different folders have modules of the same name.
for folder in $(files '*.py' | sed -E '\#(^|/)tests/#d' | xargs --no-run-if-empty dirname | sort --unique); do
    files ":(glob)$folder/*.py" | MYPYPATH=clients/python/src xargs --no-run-if-empty $venv/bin/mypy --cache-dir=$venv/cache \
        --disallow-untyped-defs --ignore-missing-imports --follow-imports=silent
done

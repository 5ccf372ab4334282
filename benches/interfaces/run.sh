#!/usr/bin/env bash
# Runs interfaces.py with the release build, or with the program in PREFIXD_BINARY. Needs Linux, Go, and Python with venv.
set -euo pipefail
cd "$(dirname "$0")/../.."
venv=target/interfaces-venv
[ -x $venv/bin/python ] || python3 -m venv $venv
$venv/bin/pip install --quiet --disable-pip-version-check --editable clients/python
[ -n "${PREFIXD_BINARY:-}" ] || cargo build --release
PYTHONDONTWRITEBYTECODE=1 exec $venv/bin/python benches/interfaces/interfaces.py "${PREFIXD_BINARY:-target/release/prefixd}" "$@"

#!/usr/bin/env bash
# Runs scale.py with the release build, or with the program in PREFIXD_BINARY. Needs Linux, and Python with venv.
set -euo pipefail
cd "$(dirname "$0")/../.."
venv=target/scale-venv
[ -x $venv/bin/python ] || python3 -m venv $venv
$venv/bin/pip install --quiet --disable-pip-version-check msgpack numpy pyzmq xxhash
[ -n "${PREFIXD_BINARY:-}" ] || cargo build --release
PYTHONDONTWRITEBYTECODE=1 exec $venv/bin/python benches/scale/scale.py "${PREFIXD_BINARY:-target/release/prefixd}" "$@"

#!/usr/bin/env bash
# Runs main.py with the release build, or with the program in PREFIXD_BINARY. Needs binutils, a C compiler, iproute2,
# openssl, and Python with venv. The run has its own network and process namespaces, so no port conflicts and no process
# outlives it.
set -euo pipefail
cd "$(dirname "$0")/../.."
venv=target/endurance-venv
[ -x $venv/bin/python ] || python3 -m venv $venv
$venv/bin/pip install --quiet --disable-pip-version-check ./clients/python aiohttp httpx matplotlib msgpack psutil pyzmq
[ -n "${PREFIXD_BINARY:-}" ] || cargo build --release
exec unshare --map-root-user --net --pid --mount-proc --kill-child \
    $venv/bin/python -B tests/endurance/main.py "${PREFIXD_BINARY:-target/release/prefixd}" "$@"

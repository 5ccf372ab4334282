#!/usr/bin/env bash
# Runs interfaces.py, or choices.py if the first argument is `choices`, with the release build or with the program in
# PREFIXD_BINARY. Needs Linux, Go, and Python with venv.
set -euo pipefail
cd "$(dirname "$0")/../.."
venv=target/interfaces-venv
[ -x $venv/bin/python ] || python3 -m venv $venv
$venv/bin/pip install --quiet --disable-pip-version-check --editable 'clients/python[aiohttp]'
[ -n "${PREFIXD_BINARY:-}" ] || cargo build --release
script=interfaces
if [ "${1:-}" = choices ]; then
    script=$1
    shift
fi
PYTHONDONTWRITEBYTECODE=1 exec $venv/bin/python "benches/interfaces/$script.py" "${PREFIXD_BINARY:-target/release/prefixd}" "$@"

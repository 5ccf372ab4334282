#!/usr/bin/env bash
# Runs a script of this folder with the release build, or with the program in PREFIXD. Needs Go, and Python with venv.
#   run.sh overhead [ROUTER...]     CPU time of a request and of a streamed token; needs NGINX
#   run.sh soak [REQUESTS]          3,000,000 requests through one node
set -euo pipefail
cd "$(dirname "$0")/../.."
script=benches/overhead/${1:?usage: run.sh overhead|soak [ARGUMENT...]}.py
venv=${OVERHEAD_VENV:-target/overhead-venv}
[ -d "$venv" ] || python3 -m venv "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check psutil
[ -n "${PREFIXD:-}" ] || cargo build --release
PYTHONDONTWRITEBYTECODE=1 exec "$venv/bin/python" "$script" "${@:2}"

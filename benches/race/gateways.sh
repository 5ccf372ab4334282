#!/usr/bin/env bash
# Runs gateways.py with its Python packages. Run it in the root of the repository; --help lists the options.
set -euo pipefail
venv=target/race-gateways-venv
[ -x $venv/bin/python ] || python3 -m venv $venv
$venv/bin/pip install --quiet --disable-pip-version-check --requirement "$(dirname "$0")/requirements.txt"
PYTHONDONTWRITEBYTECODE=1 exec $venv/bin/python "$(dirname "$0")/gateways.py" "$@"

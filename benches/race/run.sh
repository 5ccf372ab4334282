#!/usr/bin/env bash
# Installs the contestants from PyPI (once), and races them. Run it in the root of the repository.
#   run.sh                   the published races with one seed: about an hour
#   run.sh --help            other races
set -euo pipefail
here=$(dirname "$0")
venv=${RACE_VENV:-target/race-venv}
if ! cmp --silent "$here/requirements.txt" "$venv/requirements.txt"; then
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --requirement "$here/requirements.txt"
    "$venv/bin/pip" install --quiet --no-deps ai-dynamo==1.6.1
    cp "$here/requirements.txt" "$venv"
fi
export PYTHONDONTWRITEBYTECODE=1
exec "$venv/bin/python" "$here/race.py" "$@"

#!/usr/bin/env bash
# Compares a node's prompts with those of vLLM's renderer. Usage: run.sh BINARY [OPTION...]; --help lists the options.
# The first run installs vLLM and the chat templates into target/engines/renderer (6 GB).
set -euo pipefail
sources=$(realpath "$(dirname "$0")")
root=$(realpath "$sources/../../..")
folder=$root/target/engines/renderer

# installed.txt is a copy of what was installed, written last.
if ! cmp -s "$sources/requirements.txt" "$folder/installed.txt"; then
    rm -rf "$folder"
    # vLLM has no build for later versions of Python.
    python3.14 -m venv "$folder"
    # uv unpacks the packages in a fraction of pip's time.
    "$folder/bin/pip" install --quiet --disable-pip-version-check uv==0.14.1
    "$folder/bin/uv" pip install --quiet --python "$folder/bin/python" --no-deps --requirement "$sources/requirements.txt"
    cp "$sources/requirements.txt" "$folder/installed.txt"
fi

# Without cached bytecode, the import of vLLM takes half a minute longer.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPATH=$root/clients/python/src PYTHONPYCACHEPREFIX=$folder/cache/python VLLM_CACHE_ROOT=$folder/cache/vllm
exec unshare --map-root-user --net sh -c 'ip link set lo up && exec "$@"' sh "$folder/bin/python" "$sources/main.py" "$@"

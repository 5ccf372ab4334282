#!/usr/bin/env bash
# Installs the package into target/clients/NAME, unless it is there. Usage: install.sh NAME '.[EXTRA]' [REQUIREMENT...]
# PYTHON_VERSION is a release such as 3.13, which comes from the PATH, pyenv or micromamba.
set -euo pipefail
cd "$(dirname "$0")"
folder=$(cd ../.. && pwd)/target/clients
target=$folder/$1
export PYENV_VERSION=$PYTHON_VERSION
python=python$PYTHON_VERSION
if ! "$python" --version >/dev/null 2>&1; then
    conda=$folder/conda-$PYTHON_VERSION
    [ -d "$conda" ] || micromamba create --yes --quiet --prefix "$conda" --channel conda-forge "python=$PYTHON_VERSION"
    python=$conda/bin/python
fi

wanted="$("$python" --version) ${*:2} $(cat pyproject.toml)"
# What was installed is written last.
if [ "$wanted" != "$(cat "$target/installed.txt" 2>/dev/null)" ]; then
    "$python" -m venv --clear "$target"
    "$target/bin/python" -m pip install --quiet --disable-pip-version-check --no-compile --editable "${@:2}"
    echo "$wanted" >"$target/installed.txt"
fi

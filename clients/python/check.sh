#!/usr/bin/env bash
# Checks types and style, runs the tests against the node PREFIXD_BINARY (default: target/debug/prefixd), and builds the package.
# Needs Python 3.14 or later with venv; PYTHON names another one than python3.
set -euo pipefail
cd "$(dirname "$0")"
PREFIXD_BINARY=$(realpath "${PREFIXD_BINARY:-../../target/debug/prefixd}")
export PREFIXD_BINARY

# The environment is also that of tests/clients.
target=$(cd ../.. && pwd)/target/clients/python
python=$target/bin/python
wanted="$("${PYTHON:-python3}" --version) $(cat pyproject.toml)"
# What was installed is written last.
if [ "$wanted" != "$(cat "$target/installed.txt" 2>/dev/null)" ]; then
    "${PYTHON:-python3}" -m venv --clear "$target"
    "$python" -m pip install --quiet --disable-pip-version-check --editable '.[test]'
    echo "$wanted" >"$target/installed.txt"
fi

"$python" -m ruff format --check
"$python" -m ruff check
"$python" -m mypy
"$python" -m pytest --strict-config -W error -p no:cacheprovider

rm -rf "$target/dist" "$target/installed"
"$python" -m build --no-isolation --outdir "$target/dist" >"$target/build.log" 2>&1 || { cat "$target/build.log"; exit 1; }
# The wheel has all that it needs.
"$python" -m pip install --quiet --disable-pip-version-check --no-deps --target "$target/installed" "$target"/dist/*.whl
PYTHONPATH=$target/installed "$python" -c "import prefixd; prefixd.Client().close(); assert prefixd.__file__.startswith('$target')"

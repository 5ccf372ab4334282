#!/usr/bin/env bash
# Checks types and style, builds the package, and runs the tests against the node PREFIXD_BINARY (default: target/debug/prefixd).
# The tests run at the same time on the oldest and the newest Python that the package supports.
# PREFIXD_GO_GATEWAY and PREFIXD_RUST_GATEWAY name the example gateways of the other clients, which then get the adapters' cases too.
set -euo pipefail
cd "$(dirname "$0")"
PREFIXD_BINARY=$(realpath "${PREFIXD_BINARY:-../../target/debug/prefixd}")
export PREFIXD_BINARY
folder=$(cd ../.. && pwd)/target/clients
pytest=(-m pytest --strict-config -W error -p no:cacheprovider)

# This environment is also that of tests/clients.
PYTHON_VERSION=3.15 ./install.sh python '.[test]'
target=$folder/python
python=$target/bin/python

(
    unset PREFIXD_GO_GATEWAY PREFIXD_RUST_GATEWAY
    PYTHON_VERSION=3.13 ./install.sh oldest-python '.[test]'
    "$folder/oldest-python/bin/python" "${pytest[@]}"
) >"$folder/oldest-python.log" 2>&1 &
oldest=$!
trap 'wait' EXIT

"$python" -m ruff format --check
"$python" -m ruff check
"$python" -m mypy
"$python" "${pytest[@]}"
status=0
wait "$oldest" || status=$?
cat "$folder/oldest-python.log"
[ "$status" -eq 0 ] || exit "$status"

rm -rf "$target/dist" "$target/installed"
"$python" -m build --no-isolation --outdir "$target/dist" >"$target/build.log" 2>&1 || { cat "$target/build.log"; exit 1; }
# The wheel has all that it needs.
"$python" -m pip install --quiet --disable-pip-version-check --no-deps --target "$target/installed" "$target"/dist/*.whl
PYTHONPATH=$target/installed "$python" -c "import prefixd; prefixd.Client().close(); assert prefixd.__file__.startswith('$target')"

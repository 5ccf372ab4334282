#!/usr/bin/env bash
# Builds a wheel that contains the binary, installs it into a new virtual environment, and runs the demo from there.
#
#   deploy/wheel/build.sh [MATURIN FLAGS]      such as --target; default: a build with the profile `dist` for this machine
#
# The wheel is written to target/wheel, and its path is printed.
set -euo pipefail
cd "$(dirname "$0")"
target=$PWD/../../target
install=(-m pip install --quiet --disable-pip-version-check)

python3 -m venv "$target/maturin"
"$target/maturin/bin/python" "${install[@]}" "$(grep --only-matching 'maturin==[0-9.]*' pyproject.toml)"
rm -rf "$target/wheel"
"$target/maturin/bin/maturin" build --profile dist --strip --out "$target/wheel" "$@" >&2

trial=$(mktemp -d)
trap 'rm -rf "$trial"' EXIT
python3 -m venv "$trial"
"$trial/bin/python" "${install[@]}" --no-index "$target"/wheel/*.whl
"$trial/bin/prefixd" demo --once >&2
realpath "$target"/wheel/*.whl

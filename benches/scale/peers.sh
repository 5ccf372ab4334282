#!/usr/bin/env bash
# Runs peers.py with the release build, or with the program in PREFIXD_BINARY. Installs etcd and Valkey into target/,
# unless they are in the PATH, which needs Debian and root. Takes under five minutes after the setup.
set -euo pipefail
cd "$(dirname "$0")/../.."
.ci/install python3-venv etcd valkey-server
PATH=$PWD/target/ci-tools/bin:$PATH
venv=target/scale-venv
[ -x $venv/bin/python ] || python3 -m venv $venv
$venv/bin/pip install --quiet --disable-pip-version-check numpy xxhash
[ -n "${PREFIXD_BINARY:-}" ] || cargo build --release
PYTHONDONTWRITEBYTECODE=1 exec $venv/bin/python benches/scale/peers.py "${PREFIXD_BINARY:-target/release/prefixd}" "$@"

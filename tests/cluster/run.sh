#!/usr/bin/env bash
# Runs story.py, with these arguments, on a cluster that it starts on this machine and removes afterwards. See README.md.
set -euo pipefail
cd "$(dirname "$0")/../.."
cluster=tests/cluster/cluster.sh
.ci/install python3-yaml binutils
PATH=$PWD/target/ci-tools/bin:$PATH
[ -n "${PREFIXD_BINARY:-}" ] || cargo build

$cluster up
trap '$cluster down' EXIT
mkdir -p target/cluster
strip -o target/cluster/prefixd "${PREFIXD_BINARY:-target/debug/prefixd}"
$cluster load-image prefixd:0.1.0 target/cluster/prefixd --user 65532:65532
if [[ " $* " == *" --all "* ]]; then
    tests/engines/install-envoy.sh
    $cluster load-image prefixd:next target/cluster/prefixd --user 65532:65532
    $cluster load-image localhost/envoy:1 "$(realpath target/gateways/envoy)"
fi
$cluster run /usr/bin/python3 -B tests/cluster/story.py --power "$cluster" --next-tag next "$@"

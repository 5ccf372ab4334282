#!/usr/bin/env bash
# Writes docs/images/overview.webp: the overview of three nodes, while the example gateway sends chats to four simulated
# engines, which also tokenize them. Uses the release build, or the program in PREFIXD_BINARY. Needs chromium, curl, iproute2,
# and `pip install ./clients/python aiohttp`.
set -euo pipefail

# In new namespaces, all ports are free, and no process outlives the script.
[ $$ = 1 ] || exec unshare --map-root-user --net --pid --mount-proc --kill-child "$0"
ip link set lo up

cd "$(dirname "$0")/.."
prefixd=${PREFIXD_BINARY:-target/release/prefixd}
folder=$(mktemp --directory)
trap 'rm -rf "$folder"' EXIT
export PREFIXD_SERVER=127.0.0.1:19000,127.0.0.1:19010,127.0.0.1:19020

"$prefixd" dev --data-dir "$folder/nodes" -- --engine-networks=127.0.0.1/32 &
curl --fail --silent --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:19001/readyz
for port in 8001 8002 8003 8004; do
    # The caches are too small for all chats, so the engines keep reporting changes.
    "$prefixd" simulated-engine --addr 127.0.0.1:$port --cache-tokens 2048 &
done
python3 -B examples/gateway.py --model simulated &
for _ in $(seq 8); do
    sleep 3
    while true; do python3 examples/chats.py http://127.0.0.1:8100 || sleep 1; done &
done

# The rates on the page cover up to a minute.
sleep 45
chromium --headless --no-sandbox --user-data-dir="$folder/browser" --hide-scrollbars --virtual-time-budget=1500 \
    --window-size=1200,1568 --force-device-scale-factor=1.25 --screenshot=docs/images/overview.webp http://127.0.0.1:19002/

#!/usr/bin/env bash
# Measures how much longer a request takes through Envoy with the endpoint picker than without it. Each prompt has 1,024
# token ids, so nothing is tokenized. Use an otherwise idle machine and a release build:
#   PREFIXD=target/release/prefixd benches/picker-latency.sh
source "$(dirname "$0")/../examples/common.sh"
envoy=${ENVOY:-target/gateways/envoy}
[ -x "$envoy" ] || tests/engines/install-envoy.sh
start_prefixd 19100

endpoint() { printf '{ endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: %d } } } }' "$1"; }
# start_envoy PORT SCRIPT: the sed script changes the configuration.
start_envoy() {
    sed -e "s/ADMIN_PORT/$(($1 + 10))/" -e "s/LISTENER_PORT/$1/" -e "s/ENGINES/$(endpoint 19110), $(endpoint 19120)/" \
        -e "s/PICKERS/$(endpoint 19105)/" examples/envoy/envoy.yaml | sed "$2" >"$folder/$1.yaml"
    start "envoy-$1" "$envoy" --concurrency 1 --use-dynamic-base-id --log-level error --config-path "$folder/$1.yaml"
    wait_until curl --fail "http://127.0.0.1:$1/v1/models"
}
start_envoy 19180 '/envoy.filters.http.ext_proc$/,/metadata_options/d'
start_envoy 19181 ''
start_envoy 19182 's/BUFFERED/FULL_DUPLEX_STREAMED, request_trailer_mode: SEND/'

python3 - <<'EOF'
import http.client, json, random, socket, time, urllib.request

RATE, ROUNDS, PROMPTS = 100, 15, 20
modes = {19180: "without the picker", 19181: "buffered", 19182: "full duplex"}


def new_request():
    # Without output tokens, the engine answers before the next request is due.
    body = json.dumps({"model": "simulated", "max_tokens": 0, "prompt": random.choices(range(100, 30000), k=1024)})
    head = f"POST /v1/completions HTTP/1.1\r\nhost: engines\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
    return (head + body).encode()


def measure_one_second(connection):
    """Sends requests at the rate, and yields the milliseconds of each."""
    start = time.perf_counter()
    for at in range(RATE):
        # The engine's timers end on whole milliseconds. A random offset keeps that from rounding the result.
        time.sleep(max(0, start + at / RATE + random.uniform(0, 0.001) - time.perf_counter()))
        began = time.perf_counter()
        connection.sendall(requests[at % PROMPTS])
        answer = http.client.HTTPResponse(connection)
        answer.begin()
        answer.read()
        assert answer.status == 200, answer.status
        yield (time.perf_counter() - began) * 1000


def count_picks():
    page = urllib.request.urlopen("http://127.0.0.1:19101/metrics").read().decode()
    return sum(float(line.split()[-1]) for line in page.splitlines() if line.startswith("prefixd_replica_route_requests_total{"))


requests = [new_request() for _ in range(PROMPTS)]
connections = {port: socket.create_connection(("127.0.0.1", port)) for port in modes}
# Brings the prompts into the caches of both engines.
for port in (19110, 19120):
    list(measure_one_second(socket.create_connection(("127.0.0.1", port))))
times = {port: [] for port in modes}
for _ in range(ROUNDS):
    for port, connection in connections.items():
        times[port].extend(measure_one_second(connection))
# With failure_mode_allow, status 200 doesn't show that the picker worked.
assert count_picks() >= 2 * ROUNDS * RATE, "the picker didn't choose the engine of every request"
first = None
for port, mode in modes.items():
    taken = sorted(times[port])
    p50, p99 = taken[len(taken) // 2], taken[len(taken) * 99 // 100]
    first = first or (p50, p99)
    print(f"{mode}: p50 {p50:.2f} ms (+{p50 - first[0]:.2f}), p99 {p99:.2f} ms (+{p99 - first[1]:.2f})")
EOF

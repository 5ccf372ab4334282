# Every script of the project. `just` lists them; each also runs without it.

[private]
default:
    @{{ just_executable() }} --list --unsorted

# Show the index and the router, with three nodes and simulated engines
[group('run')]
demo:
    cargo run -- demo

# Run a single node on 127.0.0.1
[group('run')]
serve *FLAGS:
    cargo run -- serve {{ FLAGS }}

# Run an installed SGLang, llama.cpp or Ollama with the tiny model of the tests
[group('run')]
start-engine KIND PORT DATA_FOLDER *FLAGS:
    tests/engines/start.sh {{ KIND }} {{ PORT }} {{ DATA_FOLDER }} {{ FLAGS }}

# Run a local cluster; with `--engines 2` also simulated engines
[group('run')]
dev *FLAGS:
    cargo run -- dev {{ FLAGS }}

# Route chats through Envoy
[group('run')]
example-envoy:
    examples/envoy/run.sh

# Route chats through LiteLLM
[group('run')]
example-litellm:
    examples/litellm/run.sh

# Route chats through NGINX
[group('run')]
example-nginx:
    examples/nginx/run.sh

# Write a trace for `prefixd replay`
[group('run')]
example-trace *ARGS:
    python3 examples/make_trace.py {{ ARGS }}

# Run the quick tests; with `--test NAME` another suite
[group('check')]
test *ARGS:
    cargo test --workspace {{ ARGS }}

# Run everything that must pass before a change lands
[group('check')]
ci *PARTS:
    .ci/run {{ PARTS }}

# Lint the Python, JavaScript and shell files
[group('check')]
lint-scripts:
    .ci/lint-scripts.sh

# Run tests, and fail if a filter matches none
[group('check')]
suite *ARGS:
    .ci/suite {{ ARGS }}

# Run a program without privileges, as CI runs the quick tests
[group('check')]
unprivileged +COMMAND:
    .ci/unprivileged {{ COMMAND }}

# Run the long checks: new seeds, chaos, cluster, drift, loom, miri, fuzz, advisories, race, soak
[group('check')]
nightly *PARTS:
    .ci/nightly {{ PARTS }}

# Run a deployment like production for two hours, with random faults
[group('check')]
endurance *FLAGS:
    tests/endurance/run.sh {{ FLAGS }}

# Compare the chats that a binary renders with those of vLLM
[group('check')]
compare-renderer BINARY *ARGS:
    tests/engines/renderer/run.sh {{ BINARY }} {{ ARGS }}

# Check the Go client
[group('check')]
check-go:
    clients/go/check.sh

# Check the Python client
[group('check')]
check-python:
    clients/python/check.sh

# Check the plugin in LiteLLM and the SDKs, with real vLLM
[group('check')]
check-litellm *ARGS:
    clients/python/check-real.sh {{ ARGS }}

# Build the container image around a binary, and run it
[group('check')]
check-image *ARGS:
    deploy/check-image.sh {{ ARGS }}

# Follow the runbook under load, on a Kubernetes cluster that is started on this machine
[group('check')]
check-runbook *ARGS:
    tests/cluster/run.sh {{ ARGS }}

# Do the same on the cluster of your kubeconfig
[group('check')]
check-cluster *ARGS:
    tests/cluster/story.py {{ ARGS }}

# Start, use or remove a Kubernetes cluster on this machine
[group('check')]
cluster *ARGS:
    tests/cluster/cluster.sh {{ ARGS }}

# Install tools of the checks, such as helm, promtool or cargo-deny
[group('install')]
install +TOOLS:
    .ci/install {{ TOOLS }}

# Install the mock engine; with `--vllm`, `--sglang`, `--llamacpp` or `--ollama` a real one
[group('install')]
install-engine *ARGS:
    tests/engines/install.sh {{ ARGS }}

# Install the Python client into target/clients/NAME
[group('install')]
install-python VERSION NAME:
    PYTHON_VERSION={{ VERSION }} clients/python/install.sh {{ NAME }} '.[test]'

# Install Envoy
[group('install')]
install-gateways:
    tests/engines/install-envoy.sh

# Download the tokenizers that the tests compare with
[group('install')]
install-tokenizers:
    tokenizer/tests/tokenizers/install.sh

# Write the Go packages from the .proto files
[group('generate')]
generate-go:
    clients/go/generate.sh

# Write the Python modules from the .proto files
[group('generate')]
generate-python:
    clients/python/generate.py

# Render the Kubernetes manifests
[group('generate')]
generate-manifests:
    PREFIXD_WRITE_MANIFESTS=1 cargo test --test tidy manifests

# Write docs/configuration.md, and the tables of metrics and findings
[group('generate')]
generate-references:
    PREFIXD_WRITE_DOCS=1 cargo test --workspace --test tidy references

# Build the book
[group('generate')]
book:
    docs/build.sh

# Take the README's picture of the overview
[group('generate')]
screenshot:
    docs/screenshot.sh

# Compare the index with Valkey and etcd
[group('measure')]
peers *ARGS:
    benches/scale/peers.sh {{ ARGS }}

# Compare prefixd with the released routers of other projects
[group('measure')]
race *ARGS:
    benches/race/run.sh {{ ARGS }}

# Race several gateway processes on three nodes
[group('measure')]
race-gateways *ARGS:
    benches/race/gateways.sh {{ ARGS }}

# Measure the CPU time that the proxy takes for a request and for a streamed token
[group('measure')]
overhead *ROUTERS:
    benches/overhead/run.sh overhead {{ ROUTERS }}

# Send millions of requests through one node, and check its memory and its conversations
[group('measure')]
soak *REQUESTS:
    benches/overhead/run.sh soak {{ REQUESTS }}

# Measure what a fleet of a thousand engines and more costs
[group('measure')]
scale *ARGS:
    benches/scale/run.sh {{ ARGS }}

# Measure the CPU time of every client, call, endpoint and command
[group('measure')]
interfaces *ARGS:
    benches/interfaces/run.sh {{ ARGS }}

# Compare the index's CPU time for a block with that of Dynamo's and SMG's indexers
[group('measure')]
indexers *ARGS:
    cargo run --release --manifest-path benches/indexers/Cargo.toml -- {{ ARGS }}

# Run the queries of the index's dashboard on a real Prometheus
[group('measure')]
dashboard *ARGS:
    benches/scale/dashboard.py {{ ARGS }}

# Compare elections with those of etcd: `failover` or `stability`
[group('measure')]
elections +ARGS:
    benches/scale/elections.py {{ ARGS }}

# Measure the time that the picker adds to a request through Envoy
[group('measure')]
picker-latency:
    benches/picker-latency.sh

# Show the CPU time of a running node by layer
[group('measure')]
profile +ARGS:
    benches/profile.sh {{ ARGS }}

# Build a Debian package around a binary
[group('release')]
debian BINARY:
    deploy/debian/build.sh {{ BINARY }}

# Start, reload and upgrade a Debian package under systemd
[group('release')]
check-debian PACKAGE:
    deploy/debian/check.sh {{ PACKAGE }}

# Print the licenses of the third-party code in the binary
[group('release')]
licenses TARGET_TRIPLE:
    deploy/licenses.py {{ TARGET_TRIPLE }}

# Install and run the files of a release in a clean system
[group('release')]
check-release *DIRECTORY:
    deploy/check-release.sh {{ DIRECTORY }}

# Record the files and messages that later versions must read
[group('release')]
record-fixtures BINARY:
    tests/fixtures/record.py {{ BINARY }}

# Build the files of a release
[group('release')]
release:
    deploy/release.sh

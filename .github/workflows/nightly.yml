name: nightly

# These jobs have never run on GitHub. Add a schedule once a run that was started by hand has passed.
on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-latest
    container:
      image: rust:1-trixie
      # The tests create namespaces and mount file systems, and wait until orphaned processes are gone.
      options: --privileged --init
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        part:
          - seeds
          - rustdoc
          - chaos
          - failover
          - hostile_tenant
          - round_robin
          - endurance
          - losses
          - elections
          - cluster
          - dashboard
          - drift
          - renderer
          - vllm
          - gateway
          - litellm
          - offloading
          - sglang
          - llamacpp
          - ollama
          - loom
          - miri
          - fuzz
          - mutants
          - advisories
          - race
          - peers
          - soak
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0 }
      - name: Trust the checkout, which belongs to the user of the runner
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
        with: { shared-key: ci, save-if: false }
      # For the tests of the Python client. The version of the next step becomes the default.
      - uses: actions/setup-python@v6
        with: { python-version: "3.13\n3.15" }
      - uses: actions/setup-python@v6
        with: { python-version-file: .python-version }
      - uses: actions/setup-go@v6
        with: { go-version-file: clients/go/go.mod, cache: false }
      - uses: actions/setup-node@v6
        with: { node-version: 26 }
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/nightly ${{ matrix.part }}

name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    container:
      image: rust:1-trixie
      # The tests create namespaces and mount file systems, and wait until orphaned processes are gone.
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - name: Trust the checkout, which belongs to the user of the runner
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
        with: { shared-key: ci, cache-on-failure: true }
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
      - run: .ci/run

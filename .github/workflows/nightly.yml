name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-latest
    container:
      image: rust:1-trixie
      # The tests create namespaces and mount file systems.
      options: --privileged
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
          - vllm
          - gateway
          - offloading
          - sglang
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
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/nightly ${{ matrix.part }}

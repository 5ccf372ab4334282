#!/bin/sh
# Measures this machine and writes all figures to docs/index/results.md. Use an otherwise idle machine. A round takes about
# ten minutes after the build. PREFIXD_BENCH_ROUNDS sets the number of rounds (3), PREFIXD_BENCH_PARTS the parts (engine,nodes,backup).
cd "$(dirname "$0")/../.." || exit 1
exec cargo bench -p prefixd --bench report

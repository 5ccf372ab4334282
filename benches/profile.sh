#!/bin/sh
# Prints the CPU time of a running node by layer: benches/profile.sh PID [SECONDS]. It needs perf, and load on the node,
# for instance from `prefixd bench`. An inlined function counts for its caller.
pid=${1:?the process id of a node}
seconds=${2:-10}
data=$(mktemp) || exit 1
trap 'rm -f "$data"' EXIT
perf record -q -F 997 -p "$pid" -o "$data" -- sleep "$seconds" || exit 1
perf report -i "$data" --stdio -g none --sort dso,sym -F overhead,dso,sym 2>/dev/null | awk '
    /^ *[0-9.]+%/ {
        share = $1 + 0; name = $0
        if (name ~ /\[k\]/) layer = "system"
        else if (name ~ /prefixd_(index|fingerprint)::/) layer = "index"
        else if (name ~ /prost|prefixd_(proto|api)::|tonic::codec|tonic_prost/) layer = "protobuf and gRPC frames"
        else if (name ~ /h2::|hyper|http::|http_body|tonic::|tower|httpdate|bytes::/) layer = "HTTP/2"
        else if (name ~ /tokio::|mio::|futures|parking_lot/) layer = "runtime"
        else if (name ~ /malloc|free|calloc|realloc|mi_|unlink_chunk|arena/) layer = "allocator"
        else if (name ~ /mem(move|cpy|cmp|set)/) layer = "memcpy and memcmp"
        else if (name ~ /prefixd::|prefixd_raft::/) layer = "prefixd"
        else layer = "other"
        sum[layer] += share
    }
    END { for (layer in sum) printf "%-34s | %6.1f | %%\n", layer, sum[layer] }' | sort -t'|' -k2 -rn

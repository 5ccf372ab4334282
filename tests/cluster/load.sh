#!/bin/sh
# Sends conversations of five turns to $URL for ever. Prints a line before each request, and one after it with the turn,
# the status, the engine, the reason and the cached tokens.
exec 2>/dev/null
while :; do
    prompt="$(cat /proc/sys/kernel/random/uuid) $(seq -s ' ' 200)"
    for turn in 1 2 3 4 5; do
        prompt="$prompt $(seq -s ' ' 20)"
        echo start
        timeout 20 wget -S -q -O - --header "x-prefixd-pool: $POOL" --header "Content-Type: application/json" \
            --post-data "{\"model\": \"llama\", \"prompt\": \"$prompt\", \"max_tokens\": 4}" "$URL/v1/completions" 2>&1 |
            awk -v turn=$turn '
                BEGIN { status = engine = reason = "-"; cached = 0 }
                /^ *HTTP\// { status = $2 }
                /x-prefixd-engine:/ { engine = $2 }
                /x-prefixd-reason:/ { reason = $2 }
                /^wget:/ { error = $0 }
                match($0, /"cached_tokens": *[0-9]+/) { cached = substr($0, RSTART + 16, RLENGTH - 16) + 0 }
                END { print turn, error ? "failed" : status, engine, reason, cached, error }'
        sleep 0.4
    done
done

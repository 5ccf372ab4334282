#!/bin/sh
# For `helm test`: sends a new prompt twice to each of the POOLS, and fails unless the engine finds it in its cache.

ask() {
    timeout 60 wget -S -q -O - --header "Authorization: Bearer ${KEY:-none}" --header "x-prefixd-pool: $pool" "$@" 2>&1
}
complete() {
    ask --header "Content-Type: application/json" \
        --post-data "{\"model\": \"$1\", \"prompt\": \"$prompt\", \"max_tokens\": 1}" "$PROXY/v1/completions"
}
# The engine's own count of cached tokens, for one that doesn't tell it in its responses.
hits() {
    timeout 10 wget -q -O - "http://$engine/metrics" |
        awk '/^[a-z]+:(prefix_cache_hits|cached_tokens)_total/ { sum += $NF } END { printf "%.0f", sum }'
}
has_hit() {
    prompt="$(cat /proc/sys/kernel/random/uuid) $(seq -s ' ' 200)"
    answer=$(ask "$PROXY/v1/models")
    for model in $(echo "$answer" | grep -o '"id": *"[^"]*"' | cut -d '"' -f 4); do
        answer=$(complete "$model") || continue
        engine=$(echo "$answer" | awk 'tolower($1) == "x-prefixd-engine:" { print $2 }')
        before=$(hits)
        answer=$(complete "$model") || return 1
        cached=$(echo "$answer" | sed -n 's/.*"cached_tokens": *\([0-9]*\).*/\1/p')
        cached=${cached:-$(($(hits) - before))}
        [ "$cached" -gt 0 ] && echo "$answer" | grep -q -i "x-prefixd-engine: $engine" || return 1
        echo "pool $pool: the engine $engine had $cached tokens of the second request in its cache"
        return 0
    done
    return 1
}

for pool in $POOLS; do
    attempts=30
    until has_hit; do
        attempts=$((attempts - 1))
        [ $attempts -gt 0 ] || { printf 'pool %s: no cache hit. The last answer:\n%s\n' "$pool" "$answer"; exit 1; }
        sleep 2
    done
done

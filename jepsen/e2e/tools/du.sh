#!/usr/bin/env bash
# `mainstayctl du` must report the same exact byte counts for Mainstay and for etcd, before and
# after a compaction.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
groups() {
    c du -w json "$@" |
        jq -r '[.groups[] | "\(.name) \(.keys) \(.live_bytes) \(.old_versions) \(.history_bytes)"] | join(", ")'
}

for server in "$server" "$etcd"; do
    name=${server##*/}
    start "$name"
    like "$name: an empty store" $'\ntotal +0 +0 B' "$(c du)"
    # Each key has 10 bytes.
    for put in /app/a/one:12345 /app/a/one:1234567890 /app/a/two:1 /app/b/one:123; do c put "${put%:*}" "${put#*:}" >/dev/null; done
    c del /app/b/one >/dev/null
    same "$name: live data and history" "/app/a/* 2 31 1 15, /app/b/* 0 0 2 23" "$(groups)"
    same "$name: --depth" "/app/* 2 31 3 38" "$(groups --depth 1)"
    same "$name: a prefix" "/app/b/* 0 0 2 23" "$(groups /app/b)"
    like "$name: --top" \
        $'\n\\(1 more\\) +0 .*LARGEST[^\n]*\n/app/a/one +20 B[^\n]*\n\nMOST HISTORY[^\n]*\n/app/b/one' "$(c du --top 1)"
    c compaction 4 >/dev/null
    same "$name: after a compaction" "/app/a/* 2 31 0 0, /app/b/* 0 0 2 23" "$(groups)"
    c put '/registry/pods/shop/a' $'k8s:enc:aescbc:v1:key:' >/dev/null
    same "$name: --by namespace" "shop 1 43 0 0" "$(groups --by namespace --namespace shop)"
    stop
done
like "a wrong grouping" 'resource, namespace or prefix' "$(c du --by size 2>&1)"
verdict

#!/usr/bin/env bash
# Runs etcdctl (3.4 to 3.7) against one server, and checks that it prints what it would against
# etcd. Output that varies between etcdctl versions is matched with a pattern.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
start single --serving-threads 8

rejected() { # WHAT REGEX ARGUMENT…: etcdctl must fail with a matching message
    local what=$1 regex=$2 out
    shift 2
    if out=$(e "$@" 2>&1); then
        fail "$what" "a rejection" "$out"
    else like "$what" "$regex" "$out"; fi
}
b64() { printf %s "$1" | base64 -w0; }
revision() { e get / -w json | grep -o '"revision":[0-9]*' | cut -d: -f2; }

p=smoke/$$-$RANDOM
same "put" OK "$(e put $p/a 1)"
first=$(revision)
same "put --prev-kv" "$(lines OK $p/a 1)" "$(e put $p/a 2 --prev-kv)"
e put $p/b 22 >/dev/null
e put $p/c 111 >/dev/null
printf 'from stdin' | e put $p/d >/dev/null
same "get" "$(lines $p/a 2)" "$(e get $p/a)"
same "get --print-value-only" 22 "$(e get $p/b --print-value-only)"
same "get of nothing" "" "$(e get $p/none)"
same "get --rev" "$(lines $p/a 1)" "$(e get $p/a --rev "$first")"
same "get --prefix --keys-only" "$(lines $p/a "" $p/b "" $p/c "" $p/d)" \
    "$(e get $p/ --prefix --keys-only)"
same "get --limit" "$(lines $p/a 2 $p/b 22)" "$(e get $p/ --prefix --limit 2)"
same "get --sort-by VALUE --order DESCEND" "$(lines "from stdin" 22 2 111)" \
    "$(e get $p/ --prefix --sort-by VALUE --order DESCEND --print-value-only)"
same "get --sort-by CREATE --limit" "$(lines $p/a 2)" \
    "$(e get $p/ --prefix --sort-by CREATE --order ASCEND --limit 1)"
same "get of a range" "$(lines $p/b 22 $p/c 111)" "$(e get $p/b $p/d)"
same "get --from-key" "$(lines $p/c 111 $p/d)" "$(e get $p/c --from-key | head -3)"
if "$etcdctl" get --help | grep -q count-only; then
    same "get --count-only" '"Count" : 4' "$(e get $p/ --prefix --count-only -w fields |
        grep Count)"
fi
like "get -w json" \
    "^\{\"header\":\{\"cluster_id\":[0-9]+,\"member_id\":[0-9]+,\"revision\":$((first + 4)),\"raft_term\":[0-9]+\},\"kvs\":\[\{\"key\":\"$(b64 $p/a)\",\"create_revision\":$first,\"mod_revision\":$((first + 1)),\"version\":2,\"value\":\"$(b64 2)\"\}\],\"count\":1\}$" \
    "$(e get $p/a -w json)"
rejected "get of a future revision" "required revision is a future revision" get $p/a \
    --rev 999999999
rejected "put without a key" "key is not provided" put "" x
rejected "put --ignore-value on nothing" "key not found" put $p/none --ignore-value
rejected "put with an unknown lease" "requested lease not found" put $p/a 1 --lease=1234567

same "del" 1 "$(e del $p/d)"
same "del of nothing" 0 "$(e del $p/d)"
same "del --prev-kv" "$(lines 1 $p/c 111)" "$(e del $p/c --prev-kv)"
same "del of a range" 2 "$(e del $p/a $p/z)"

e put $p/t 1 >/dev/null
same "txn, then" "$(lines SUCCESS "" OK "" $p/t 2)" "$(e txn <<<"value(\"$p/t\") = \"1\"

put $p/t 2
get $p/t

put $p/t 3
")"
same "txn, else" "$(lines FAILURE "" $p/t 2)" "$(e txn <<<"version(\"$p/t\") > \"7\"

del $p/t

get $p/t
")"
rejected "txn with a key twice" "duplicate key given in txn request" txn <<<"

put $p/t 2
put $p/t 3

"

# Watches: first from a past revision with --prev-kv, then a live watch on a prefix.
from=$(($(revision) + 1))
e put $p/w/a 1 >/dev/null
e put $p/w/a 2 >/dev/null
e del $p/w/a >/dev/null
# watched N ARGUMENT…: prints the first N lines of a watch, or what it has printed after 30 s.
watched() {
    local n=$1 out pid
    shift
    out=$(mktemp -p "$dir")
    "$etcdctl" --endpoints "$client" watch "$@" >"$out" 2>/dev/null &
    pid=$!
    has_lines() { [ "$(wc -l <"$out")" -ge "$n" ]; }
    until_true 30 has_lines
    kill $pid
    wait $pid 2>/dev/null
    head -n "$n" "$out"
    rm "$out"
}
same "watch --rev --prev-kv" \
    "$(lines PUT $p/w/a 1 PUT $p/w/a 1 $p/w/a 2 DELETE $p/w/a 2 $p/w/a "")" \
    "$(watched 13 $p/w/ --prefix --rev "$from" --prev-kv)"
# etcdctl doesn't report when a watch is established, so repeat the writes until it has seen a put
# and a delete.
(while sleep 0.3; do
    e put $p/live/b 1
    e put $p/other 1
    e del $p/live/b
done >/dev/null 2>&1) &
writer=$!
same "watch --prefix" "$(lines PUT $p/live/b 1 DELETE $p/live/b)" "$(watched 7 $p/live/ --prefix |
    sed -n '/^PUT$/,$p' | head -5)"
kill $writer
wait $writer 2>/dev/null

granted=$(e lease grant 300)
like "lease grant" '^lease [0-9a-f]+ granted with TTL\(300s\)$' "$granted"
lease=$(cut -d' ' -f2 <<<"$granted")
e put $p/leased 1 --lease="$lease" >/dev/null
like "lease timetolive --keys" \
    "^lease $lease granted with TTL\(300s\), remaining\((300|29[0-9])s\), attached keys\(\[$p/leased\]\)$" \
    "$(e lease timetolive "$lease" --keys)"
same "lease keep-alive --once" "lease $lease keepalived with TTL(300)" \
    "$(e lease keep-alive --once "$lease")"
like "lease list" "$lease" "$(e lease list)"
same "lease revoke" "lease $lease revoked" "$(e lease revoke "$lease")"
same "leased keys go with the lease" "" "$(e get $p/leased)"
same "lease timetolive of none" "lease $lease already expired" "$(e lease timetolive "$lease")"
rejected "lease revoke of none" "requested lease not found" lease revoke "$lease"

compacted=$(revision)
same "compaction" "compacted revision $compacted" "$(e compaction "$compacted")"
rejected "compaction again" "required revision has been compacted" compaction "$compacted"
rejected "get below the compaction" "required revision has been compacted" get $p/t \
    --rev "$((compacted - 1))"
e put $p/t 4 >/dev/null
same "physical compaction" "compacted revision $((compacted + 1))" \
    "$(e compaction --physical $((compacted + 1)))"

like "endpoint health" "is healthy: successfully committed proposal" "$(e endpoint health 2>&1)"
like "endpoint status" "^${client#http*://}|^$client" "$(e endpoint status)"
like "endpoint status -w json" \
    '"version":"3\.[0-9]+\.[0-9]+".*"leader":[0-9]+,"raftIndex":[0-9]+,"raftTerm":[0-9]+' \
    "$(e endpoint status -w json)"
like "endpoint status -w table" 'ENDPOINT.*ID.*VERSION' "$(e endpoint status -w table)"
like "endpoint hashkv" ", [0-9]+" "$(e endpoint hashkv)"
like "endpoint hashkv -w json" "\"hash\":[0-9]+,\"compact_revision\":$((compacted + 1))" \
    "$(e endpoint hashkv -w json)"
like "member list" "^[0-9a-f]+, started, " "$(e member list)"
like "member list -w table" 'ID.*STATUS.*NAME.*PEER ADDRS.*started' "$(e member list -w table)"
like "member list -w json" '"members":\[\{"ID":[0-9]+,"name":"[^"]+","peerURLs":\[' \
    "$(e member list -w json)"
like "alarm list" '^$' "$(e alarm list)"

if "$etcdctl" downgrade --help 2>/dev/null | grep -q validate; then
    status() { e endpoint status -w json | grep -o '"downgradeInfo":.*'; }
    cluster_version() { curl -sf "$client/version" | grep -o '"etcdcluster":"[0-9.]*"'; }
    same "downgrade validate" "Downgrade validate success, cluster version 3.7" \
        "$(e downgrade validate 3.6)"
    rejected "downgrade by two versions" "invalid downgrade target version" downgrade enable 3.5
    rejected "downgrade to the same version" "invalid downgrade target version" downgrade enable 3.7
    rejected "downgrade to a word" "wrong downgrade target version format" downgrade enable v3.6
    same "downgrade cancel without one" "Downgrade cancel success, cluster version 3.7" \
        "$(e downgrade cancel)"
    same "downgrade enable" "Downgrade enable success, cluster version 3.7" \
        "$(e downgrade enable 3.6.0)"
    is_version() { [ "$(cluster_version)" = "\"etcdcluster\":\"$1\"" ]; }
    until_true 20 is_version 3.6.0
    same "the cluster's version during a downgrade" '"etcdcluster":"3.6.0"' "$(cluster_version)"
    like "the status during a downgrade" '"enabled":true,"targetVersion":"3.6.0"' "$(status)"
    rejected "downgrade enable again" "cluster has a downgrade job in progress" downgrade enable 3.5
    same "downgrade cancel" "Downgrade cancel success, cluster version 3.6" "$(e downgrade cancel)"
    until_true 20 is_version 3.7.0
    same "the cluster's version after a downgrade" '"etcdcluster":"3.7.0"' "$(cluster_version)"
fi

same "/health" '{"health":"true","reason":""}' "$(curl -sf "$client/health" |
    sed 's/{"health":"true"}/{"health":"true","reason":""}/')"
like "/version" '^\{"etcdserver":"3\.[0-9]+\.[0-9]+","etcdcluster":"3\.[0-9]+\.0"' \
    "$(curl -sf "$client/version")"
like "/metrics" '(^|'$'\n'')etcd_server_has_leader 1' "$(curl -sf "$client/metrics")"
verdict "$("$etcdctl" version | head -1)"

#!/usr/bin/env bash
# Tests routine maintenance with etcdctl, mainstayctl and mainstayutl: online and offline
# defragmentation, `check datascale`, a clean shutdown that flushes the store, and replacing a dead
# member.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
metric() { curl -sf "$client/metrics" | sed -n "s/^$1 //p"; }
size() { metric etcd_mvcc_db_total_size_in_bytes; }
hashed() { e endpoint hashkv -w json | sed -E 's/.*"hash":([0-9]+).*/\1/'; }

start one
for i in {1..150}; do head -c 60000 /dev/urandom | e put "big$i" >/dev/null; done
e del --prefix big >/dev/null
e put left over >/dev/null
revision=$(e get left -w json | sed -E 's/.*"revision":([0-9]+).*/\1/')
e compaction --physical "$revision" >/dev/null
before=$(size)
(for i in {1..40}; do e put "during$i" x || echo failed; done) >"$dir/puts" &
puts=$!
like "etcdctl defrag" "^Finished defragmenting etcd member\[$client\]" "$(e defrag 2>&1)"
wait $puts
same "puts during the defragmentation" 40 "$(grep -c '^OK$' "$dir/puts")"
same "the file has shrunk" 1 "$(($(size) < before / 4))"
like "defragmentations are counted" '^[1-9]' \
    "$(metric etcd_disk_backend_defrag_duration_seconds_count)"
same "none is running" 0 "$(metric etcd_disk_defrag_inflight)"
like "mainstayctl defrag" "^Finished defragmenting" "$(c defrag --cluster 2>&1)"
same "the gateway's response" '{}' "$(curl -s -XPOST "$client/v3/maintenance/defragment" -d '{}')"
like "the hash of the store" '"hash":[0-9]+' \
    "$(curl -s -XPOST "$client/v3/maintenance/hash" -d '{}')"
like "a directory in use" "in use: stop the member first" \
    "$("$mainstayutl" defrag --data-dir "$dir/one.etcd" 2>&1)"

scale() { c check datascale "$@" 2>&1; }
like "an unknown load" "unknown load option huge" "$(scale --load huge)"
e put /etcdctl-check-datascale/mine x >/dev/null
like "check datascale does not delete others' keys" "has keys. Delete with" "$(scale)"
said=$(scale --load small --prefix /check/ --auto-compact --auto-defrag)
like "check datascale" "PASS: Approximate system memory used : [-0-9.]+ MB" "$said"
like "check datascale --auto-compact" "Compacted with revision [0-9]+" "$said"
like "check datascale --auto-defrag" "Finished defragmenting" "$said"
same "check datascale leaves nothing" "" "$(e get --prefix /check/ --keys-only)"

e put last write >/dev/null
hash=$(hashed)
stop
like "the store has the last write after a stop" "^$hash, " \
    "$("$mainstayutl" hashkv "$dir/one.etcd")"
like "an offline defragmentation reports it like etcdutl" 'finished defragmenting directory' \
    "$("$mainstayutl" defrag --data-dir "$dir/one.etcd" 2>&1 >/dev/null)"
like "and changes no key" "^$hash, " "$("$mainstayutl" hashkv "$dir/one.etcd")"
like "nothing to migrate" "^Nothing to migrate" \
    "$("$mainstayutl" migrate --data-dir "$dir/one.etcd" --target-version 3.6)"

# Three members, one of which dies.
cluster 3
client=${clients[1]},${clients[2]}
replace() { c --command-timeout 3s member replace "$@" 2>&1; }
e put a b >/dev/null
like "a member that responds is not replaced" "it is not dead" "$(replace m3)"
crash 3
like "a dry run" "^The next step removes member" "$(replace m3 --dry-run)"
same "changes nothing" 3 "$(e member list | wc -l)"
# Restart m2 first. The replacement must cope with the cluster counting as unhealthy for five
# seconds after a member connects.
crash 2
start 2
client=${clients[1]},${clients[2]}
said=$(replace m3)
like "the dead member is replaced" "is removed. Its replacement" "$said"
like "the settings for its successor" 'ETCD_INITIAL_CLUSTER_STATE="existing"' "$said"
old=$(sed -n 's/^mainstayctl member replace \([0-9a-f]*\) .*/\1/p' <<<"$said")
like "the next step is to start it" "was never started" \
    "$(replace "$old" --peer-urls="${peers[3]}")"
rm -rf "$dir/m3.etcd"
launch 3 --initial-cluster-state existing
client=${clients[1]},${clients[2]}
promoted() { replace "$old" --peer-urls="${peers[3]}" | grep -E "votes (now|already)"; }
until_true 30 promoted
like "the replacement is complete" "is already a voting member" \
    "$(replace "$old" --peer-urls="${peers[3]}")"
same "the successor has the data" "b" "$(at=3 e get a --print-value-only)"
same "three members vote" 3 "$(e member list | grep -c ' false$')"
same "all members are defragmented" 3 "$(c defrag --cluster | grep -c '^Finished')"
crash 1 2
use 3
like "without a quorum, nobody is replaced" "only while a quorum of the others serves" \
    "$(replace m1)"
verdict

#!/usr/bin/env bash
# Takes over the data directory of a real etcd member and starts with the same flags. All keys,
# revisions, leases, users and alarms must survive, and etcd must then refuse to start on the old
# files.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
import() { "$mainstayutl" import --data-dir "$dir/data" "$@" 2>&1; }
initial_cluster 1
cluster_flags=(--data-dir "$dir/data" --bcrypt-cost 4)
# facts FLAG…: prints everything that a client can see, except remaining TTLs and Raft terms.
facts() {
    e "$@" get "" --prefix -w json | sed 's/"raft_term":[0-9]*//'
    e "$@" get "" --prefix --rev=$old -w json | sed 's/"raft_term":[0-9]*//; s/"revision":[0-9]*//'
    e "$@" lease list | sort
    e "$@" lease timetolive 1234 --keys | sed 's/remaining([0-9]*s)//'
    e "$@" member list
    e "$@" alarm list
    e "$@" endpoint hashkv | sed 's/^[^,]*, //'
    e "$@" user list
    e "$@" role get reader
}

echo "== a member with everything"
server=$etcd start 1
for i in {1..40}; do e put "key/$((i % 15))" "value $i"; done >/dev/null
e del key/3 >/dev/null
e del key/4 >/dev/null
e compaction 20 >/dev/null
e put key/3 again >/dev/null
e lease grant 600 >/dev/null
lease=$(e lease list | tail -1)
e put --lease="$lease" leased x >/dev/null
old=30
e user add root:secret >/dev/null
e role add root >/dev/null
e user grant-role root root >/dev/null
e role add reader >/dev/null
e role grant-permission reader read key/ --prefix >/dev/null
e user add anna:pw >/dev/null
e user grant-role anna reader >/dev/null
e auth enable >/dev/null
root=(--user root:secret)
before=$(facts "${root[@]}")
like "a running etcd is rejected" 'stop etcd first' "$(import)"
stop
(cd "$dir/data" && find . -type f -exec sha256sum {} +) >"$dir/sums"
like "the import" 'the data is converted' "$(import)"
same "it changes no file of etcd" "" "$(env -C "$dir/data" sha256sum --quiet -c "$dir/sums" 2>&1)"
start 1
stop
like "the log names the way back" 'return-to-etcd' "$(cat "$dir/m1.log")"
like "a second import has nothing to do" 'belongs to Mainstay already' "$(import)"
for flag in --force-new-cluster=false --force-new-cluster; do
    server=$etcd launch 1 "$flag"
    ended
    like "etcd $flag does not start" '^(1|2)$' "$code"
done
start 1
same "everything is there" "$before" "$(facts "${root[@]}")"
like "a user without the right is rejected" 'permission denied' \
    "$(e --user anna:pw put key/1 x 2>&1)"
like "and reads with it" 'value' "$(e --user anna:pw get key/1 2>&1)"
revision=$(e "${root[@]}" get x -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
e "${root[@]}" put new x >/dev/null
same "the revision continues" $((revision + 1)) "$(e "${root[@]}" get x -w json |
    sed 's/.*"revision":\([0-9]*\).*/\1/')"
like "a watch from an old revision" 'PUT.*value 39' "$(timeout 3 "$etcdctl" --endpoints "$client" \
    "${root[@]}" watch key/ --prefix --rev=$old 2>&1 | tr '\n' ' ')"
crash
start 1
like "a write outlives kill -9" 'new' "$(e "${root[@]}" get new)"

echo "== the barrier"
stop
rm "$dir/data/member/snap/db"
server=$etcd launch 1
ended
like "etcd does not start without the file db either" '^(1|2)$' "$code"

echo "== a killed etcd, with --wal-dir"
rm -rf "$dir/data"
server=$etcd start 1 --wal-dir "$dir/wal"
for i in {1..30}; do e put "k$i" "$i"; done >/dev/null
crash
like "the import" 'the data is converted' "$(import --wal-dir "$dir/wal")"
start 1 --wal-dir "$dir/wal"
same "every acknowledged write is there" 30 "$(e get k --prefix --keys-only | grep -c k)"
identity() { e get k -w json | jq .header.cluster_id; }
before=$(identity)
restore=$(c return-to-etcd final.db --etcd-version=3.7 2>&1 | grep etcdutl)
crash
rm -r "$dir"/{data,wal}
DIR=$dir/data WAL_DIR=$dir/wal PATH=$reference:$PATH sh -c "$restore" >restore.log 2>&1
server=$etcd start 1 --wal-dir "$dir/wal"
same "etcd has them after the return" 30 "$(e get k --prefix --keys-only | grep -c k)"
same "no old member could join that cluster" new "$([ "$(identity)" = "$before" ] || echo new)"
stop

echo "== an etcd 3.5 whose database lists removed members"
old=$("$repository/scripts/etcd" 3.5)/etcd
server=$old cluster 3
e put k v >/dev/null
sleep 0.5
crash 1 2 3
server=$old start 1 --force-new-cluster
stop
start 1
same "it serves alone" "v 1" "$(e get k --print-value-only) $(e member list | wc -l)"
stop
like "a new member does not ignore the v2 discovery" 'no v2 discovery' "$(timeout 20 "$server" \
    --discovery http://x --{listen,advertise}-client-urls="$client" --listen-peer-urls "$peer" \
    2>&1)"
verdict "$("$etcd" --version | head -1)"

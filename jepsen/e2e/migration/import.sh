#!/usr/bin/env bash
# Takes over the data directory of a real etcd member and starts with the same flags. All keys,
# revisions, leases, users and alarms must survive, and etcd must then refuse to start on the old
# files.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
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
rejects "a running etcd is rejected" 1 'stop etcd first' --data-dir "$dir/data"
stop
start 1
stop
like "the log names the way back" 'switch --back' "$(cat "$dir/m1.log")"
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
spawn watch "$etcdctl" --endpoints "$client" "${root[@]}" watch key/ --prefix --rev=$old
soon "a watch from an old revision" 'PUT.*value 39' cat watch.log
stop watch
use 1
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
start 1 --wal-dir "$dir/wal"
same "every acknowledged write is there" 30 "$(e get k --prefix --keys-only | grep -c k)"
e put k31 31 >/dev/null
crash
save() { "$mainstayutl" snapshot export final.db --data-dir data "$@" 2>&1; }
like "an export without the log" 'Give --wal-dir' "$(save)"
like "an export" 'Saved the state' "$(save --wal-dir wal)"
rm -r "$dir"/{data,wal}
"$etcdutl" snapshot restore final.db --data-dir data --wal-dir wal >restore.log 2>&1
server=$etcd start 1 --wal-dir "$dir/wal"
same "etcd has them after the export" 31 "$(e get k --prefix --keys-only | grep -c k)"
stop

echo "== an etcd 3.5 whose database lists removed members"
old=$("$repository/scripts/etcd" 3.5)/etcd
server=$old cluster 3
e put k v >/dev/null
# etcd commits its database lazily. The read makes a member apply the put, and a backup commits it.
for at in 1 2 3; do
    { e get k && e snapshot save "m$at.db"; } >commit.log 2>&1 || die "m$at commits the put"
done
unset at
crash 1 2 3
rejects "a cluster needs its etcd" 1 'etcd 3.5.*--etcd-programs.*etcd can start again' \
    --data-dir m2.etcd --etcd-programs "$server"
server=$old start 1 --force-new-cluster
stop
start 1
same "it serves alone" "v 1" "$(e get k --print-value-only) $(e member list | wc -l)"
stop
like "a new member does not ignore the v2 discovery" 'no v2 discovery' "$(timeout 20 "$server" \
    --discovery http://x --{listen,advertise}-client-urls="$client" --listen-peer-urls "$peer" \
    2>&1)"
verdict "$("$etcd" --version | head -1)"
